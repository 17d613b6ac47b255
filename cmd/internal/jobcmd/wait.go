package jobcmd

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"strings"
	"syscall"

	nomad "github.com/hashicorp/nomad/api"
	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/attach"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/explain"
	"github.com/rxvision/rxvision/internal/cli"
)

// earlierOutput is the default amount of a log's end that is printed, in bytes.
const earlierOutput = 64 << 10

func newJobWait() *cobra.Command {
	var (
		w         Waiter
		namespace string
	)
	cmd := &cobra.Command{
		Use:   "wait JOB",
		Short: "Follow a job to its end, and exit with its code",
		Long: `Prints why the job waits, and then its output, also across preemptions and lost connections.
Ctrl-C asks whether to stop the job or to detach. A job that was stopped has the exit code 1.`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			api, err := w.ClientIn(namespace)
			if err != nil {
				return err
			}
			w.last = earlierOutput
			return w.Wait(cmd, api, args[0])
		},
	}
	w.Add(cmd)
	connect.AddNamespace(cmd, &namespace)
	return cmd
}

// A Waiter holds the settings of the commands that follow a job to its end.
type Waiter struct {
	connect.Flags
	quiet bool
	last  int64  // see client.FollowOptions
	Ports []Port // to forward meanwhile

	OwnsFiles bool // the command fetches the job's files, and is the way to run it again
	isShell   bool // the job only hosts a shell, so it succeeds whatever the shell's exit code is
}

// Add adds the flags for the connection, and --quiet.
func (w *Waiter) Add(cmd *cobra.Command) {
	w.Flags.Add(cmd)
	cmd.Flags().BoolVarP(&w.quiet, "quiet", "q", false, "do not print the output of the tasks")
}

// printing returns the options with which a printer shows all of a job.
func printing(p *attach.Printer) client.FollowOptions {
	return client.FollowOptions{
		Output:  p.Output,
		Notice:  func(line string) { p.Notice("%s", line) },
		Explain: func(x *cluster.Explanation) []string { return explain.WhyWaiting(x, false) },
	}
}

// Wait follows a job, and prints how it has ended.
func (w *Waiter) Wait(cmd *cobra.Command, api *client.Client, id string) error {
	p := &attach.Printer{Out: w.Progress(cmd), Err: cmd.ErrOrStderr(), Format: attach.Plain}
	p.Verbatim = !w.JSON && !cli.IsTerminal(p.Out)
	job, err := api.FindJob(cmd.Context(), id)
	if err != nil {
		return err
	}
	o := printing(p)
	o.Last = w.last
	if w.quiet {
		o.Output = nil
	}

	// A signal does not end the following by itself, because a job that is stopped still saves its work.
	ctx, detach := context.WithCancelCause(context.WithoutCancel(cmd.Context()))
	defer detach(nil)
	defer context.AfterFunc(cmd.Context(), func() {
		cause := context.Cause(cmd.Context())
		offerStop(ctx, cause, api, id, p)
		detach(cause)
	})()
	stopForwarding := forwardPorts(ctx, api, id, taskSelector{}, w.Ports, p)
	result, err := api.Follow(ctx, job, o)
	stopForwarding()

	if cause := context.Cause(ctx); cause != nil {
		p.Notice("detached; the job goes on. Follow it again with: rxvision job wait %s", jobArguments(job))
		return SignalCode(cause)
	}
	if err != nil {
		return err
	}
	if err := w.printEnd(ctx, cmd, api, job, result); err != nil {
		return err
	}
	return resultCode(result)
}

// offerStop handles the first signal. At a terminal, Ctrl-C lets the user stop the job. Anything else detaches.
func offerStop(ctx context.Context, cause error, api *client.Client, id string, p *attach.Printer) {
	first, _ := errors.AsType[cli.StopSignal](cause)
	if first.Signal != os.Interrupt || !cli.IsTerminal(os.Stdin) || !cli.IsTerminal(p.Err) {
		return
	}
	ctx, stop := signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	defer stop()

	answer := make(chan string, 1)
	go func() {
		line, _ := bufio.NewReader(os.Stdin).ReadString('\n') // at the end of the input, the default applies
		answer <- strings.ToLower(strings.TrimSpace(line))
	}()
	var choice string
	p.Pause(func() {
		fmt.Fprintf(p.Err, "\nStop job %s, or detach and let it go on? [s/D] ", cli.Escape(id))
		select {
		case choice = <-answer:
		case <-ctx.Done():
			fmt.Fprintln(p.Err)
		}
	})
	if choice != "s" && choice != "stop" {
		return
	}
	if _, err := api.StopJob(ctx, id, false); err != nil {
		p.Notice("the job cannot be stopped: %v", err)
		return
	}
	<-ctx.Done()
}

// SignalCode returns the exit code that a shell reports for a command that a signal has ended.
func SignalCode(cause error) error {
	stop, _ := errors.AsType[cli.StopSignal](cause)
	if number, ok := stop.Signal.(syscall.Signal); ok {
		return cli.ExitCode(128 + int(number))
	}
	return cause
}

// resultCode returns the exit code for a job's result. Only a success, or the end of a service, has none.
func resultCode(r *apitype.JobResult) error {
	switch {
	case r.Result == apitype.ResultSucceeded || r.Result == "":
		return nil
	case r.ExitCode != nil && *r.ExitCode > 0 && *r.ExitCode < 256:
		return cli.ExitCode(*r.ExitCode)
	}
	return cli.ExitCode(cli.ExitError)
}

// jobArguments returns the words that name a job in a command.
func jobArguments(job *nomad.Job) string {
	if *job.Namespace != cluster.DefaultNamespace {
		return "--namespace " + *job.Namespace + " " + *job.ID
	}
	return *job.ID
}

func (w *Waiter) printEnd(
	ctx context.Context, cmd *cobra.Command, api *client.Client, job *nomad.Job, r *apitype.JobResult,
) error {
	p := &attach.Printer{Err: cmd.ErrOrStderr()}
	items, err := api.JobItems(ctx, *job.ID, w.JSON || len(job.TaskGroups) > 1)
	if err != nil {
		items = &apitype.JobItems{Warning: err.Error()} // the result is known, and must decide the exit code
	}
	if len(items.Items) > 1 && !w.JSON {
		fmt.Fprintln(cmd.ErrOrStderr())
		if err := printItems(cmd.ErrOrStderr(), items); err != nil {
			return err
		}
	}
	if !w.isShell || r.Result != apitype.ResultSucceeded {
		p.Notice("%s %s", *job.ID, ResultText(r))
	}
	if !w.OwnsFiles && slices.ContainsFunc(items.Items, hasFiles) {
		p.Notice("to get its files: rxvision job download %s", jobArguments(job))
	}
	if !w.OwnsFiles && len(items.Items) > 1 && r.Result == apitype.ResultFailed {
		p.Notice("to run the failed items again: rxvision job retry %s", jobArguments(job))
	}
	if !w.JSON {
		return nil
	}
	return cli.PrintJSON(cmd.OutOrStdout(), struct {
		*apitype.JobResult
		*apitype.JobItems
	}{r, items})
}

func hasFiles(item apitype.JobItem) bool { return len(item.Files) > 0 }

// ResultText describes how a job has ended, in words that follow its name.
func ResultText(r *apitype.JobResult) string {
	switch {
	case r.Result == apitype.ResultSucceeded:
		return "has succeeded"
	case r.Result != apitype.ResultFailed:
		return "was stopped"
	case r.Reason != "":
		return "was " + r.Reason
	case r.Cause.Party() == cluster.PartyPlatform:
		return "has failed, because " + r.Cause.Reason()
	case r.ExitCode != nil:
		return fmt.Sprintf("has failed with exit code %d", *r.ExitCode)
	case r.Cause == cluster.CauseLimit:
		return "has failed, because " + r.Cause.Reason()
	}
	return "has failed"
}
