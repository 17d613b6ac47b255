package jobcmd

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"

	nomad "github.com/hashicorp/nomad/api"
	"github.com/kballard/go-shellquote"
	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/attach"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/shell"
	"github.com/rxvision/rxvision/internal/sleep"
)

// gangFiles is where a shell finds the files of a run on several nodes, which one node cannot resume.
const gangFiles = "../run-files"

// shellFlags holds the flags of `rxvision job shell`.
type shellFlags struct {
	connect.Flags
	namespace string
	target    taskSelector
}

func newJobShell() *cobra.Command {
	s := new(shellFlags)
	cmd := &cobra.Command{
		Use:   "shell RUN[/ITEM] [-- COMMAND [ARG...]]",
		Short: "Open a shell with a run's folder, packages and GPUs",
		Long: `Enters a run while it is running. RUN/ITEM selects an item of a sweep, and RUN/RANK one of several nodes.
The exit code is the shell's. The token needs the capability alloc-exec.

If the run has ended, a new one starts from its last files, with the same resources. That run counts toward
the quota, and ends with the shell. The files of the first run do not change.`,
		Example: "  rxvision job shell train\n  rxvision job shell sweep/item-2 -- nvidia-smi",
		Args:    cobra.MinimumNArgs(1),
		RunE:    s.run,
	}
	s.Add(cmd)
	connect.AddNamespace(cmd, &s.namespace)
	s.target.addFlags(cmd)
	return cmd
}

func (s *shellFlags) run(cmd *cobra.Command, args []string) error {
	ctx := cmd.Context()
	api, err := s.ClientIn(s.namespace)
	if err != nil {
		return err
	}
	job, part, err := findRun(ctx, api, args[0])
	if err != nil {
		return err
	}
	if err := s.target.choosePart(job, part, "/"); err != nil {
		return err
	}
	var shellArgs []string
	if len(args) > 1 {
		shellArgs = []string{"-c", shellquote.Join(args[1:]...)}
	}
	user := attach.NewUser(cmd.InOrStdin(), s.Progress(cmd), cmd.ErrOrStderr())
	p := &attach.Printer{Err: cmd.ErrOrStderr()}

	announce := sync.OnceFunc(func() { p.Notice("waiting for %s to start; see `rxvision job status`", args[0]) })
	for ok := true; ok; ok = sleep.For(ctx, startPoll) {
		alloc, task, err := s.target.find(ctx, api, *job.ID)
		if err == nil {
			return s.printExit(cmd, *job.ID, enter(ctx, api, alloc, task, user, shellArgs))
		}
		if !errors.Is(err, errNotRunning) || s.target.alloc != "" {
			return err
		}

		item, err := endedItem(ctx, api, job, s.target.group)
		if err != nil {
			return err
		}
		if item == nil {
			announce()
			continue
		}
		next, err := shellJob(job, item, shellArgs, p)
		if err != nil {
			return err
		}
		if _, err := api.RegisterJob(ctx, next, nil); err != nil {
			return fmt.Errorf("start a run from the files of %s: %w", args[0], err)
		}
		p.Notice("%s has ended, so %s starts from its files, and ends with the shell", args[0], *next.ID)
		w := Waiter{isShell: true}
		return s.printExit(cmd, *next.ID, w.Interact(cmd, api, *next.ID, user))
	}
	return SignalCode(context.Cause(ctx))
}

// printExit prints the result for --json, if the outcome of the shell in a job is an exit. It returns the outcome.
func (s *shellFlags) printExit(cmd *cobra.Command, id string, outcome error) error {
	code, exited := errors.AsType[cli.ExitCode](outcome)
	if !s.JSON || (outcome != nil && !exited) {
		return outcome
	}
	return cmp.Or(cli.PrintJSON(cmd.OutOrStdout(), map[string]any{"ID": id, "ExitCode": code}), outcome)
}

// findRun returns the job of a name in the form JOB or JOB/PART. The ID of a job may have slashes itself.
func findRun(ctx context.Context, api *client.Client, name string) (job *nomad.Job, part string, err error) {
	job, err = api.FindJob(ctx, name)
	if i := strings.LastIndex(name, "/"); i > 0 && cluster.CodeOf(err) == cluster.CodeNotFound {
		part = name[i+1:]
		job, err = api.FindJob(ctx, name[:i])
	}
	return job, part, err
}

// choosePart selects a group of a job by its name, or a rank of its only group. The separator is for messages.
func (t *taskSelector) choosePart(job *nomad.Job, part, separator string) error {
	if job.IsPeriodic() || job.IsParameterized() {
		return fmt.Errorf("job %q only starts other jobs: name one of those", *job.ID)
	}
	if part == "" && t.alloc != "" {
		return nil
	}
	g := job.LookupTaskGroup(part)
	if g == nil {
		g = job.TaskGroups[0]
		if len(job.TaskGroups) > 1 {
			return fmt.Errorf("job %q has %d items: name one, such as %q", *job.ID, len(job.TaskGroups),
				*job.ID+separator+*g.Name)
		}
		rank, err := strconv.ParseUint(cmp.Or(part, "0"), 10, 16)
		if err != nil || int(rank) >= max(*g.Count, 1) {
			return fmt.Errorf("job %q has no item or rank %q: see `rxvision job status`", *job.ID, part)
		}
		if part != "" {
			t.rank = fmt.Sprintf("[%d]", rank)
		}
	}
	if t.task != "" && !slices.ContainsFunc(g.Tasks, func(task *nomad.Task) bool { return task.Name == t.task }) {
		return fmt.Errorf("--task: group %q has no task %q", *g.Name, t.task)
	}
	t.group = *g.Name
	return nil
}

// enter runs a shell beside a task's own command.
func enter(ctx context.Context, api *client.Client, alloc, task string, user *attach.User, args []string) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	restore, err := user.MakeRaw()
	if err != nil {
		return err
	}
	defer restore()

	code, err := api.Exec(ctx, alloc, task, client.Command{
		Args: shell.Login(user.Terminal(), args...), Stdin: user.In, Stdout: user.Out, Stderr: user.Err,
		Terminal: user.WantsTerminal, Resize: user.Sizes(ctx),
	})
	return cmp.Or(err, exitCode(code))
}

// exitCode returns the error for a command's exit code, or nil for 0.
func exitCode(code int) error {
	switch {
	case code == 0:
		return nil
	case code < 0 || code > 255:
		return cli.ExitCode(cli.ExitError)
	}
	return cli.ExitCode(code)
}

// endedItem returns a group of a job if it has ended, and nil if it may still run.
func endedItem(ctx context.Context, api *client.Client, job *nomad.Job, group string) (*apitype.JobItem, error) {
	if *job.Type != cluster.JobTypeBatch {
		return nil, fmt.Errorf("job %q: %w; see `rxvision job status`", *job.ID, errNotRunning)
	}
	items, err := api.JobItems(ctx, *job.ID, false)
	if err != nil {
		return nil, err
	}
	i := slices.IndexFunc(items.Items, func(item apitype.JobItem) bool { return item.Group == group })
	if i < 0 {
		return nil, fmt.Errorf("job %q has just been changed: try again", *job.ID)
	}
	if status := items.Items[i].Status; status == apitype.StatusWaiting || status == apitype.StatusRunning {
		return nil, nil
	}
	return &items.Items[i], nil
}

// shellJob returns a job that runs a shell in place of the command of an ended item. It reuses parts of old.
func shellJob(old *nomad.Job, item *apitype.JobItem, args []string, p *attach.Printer) (*nomad.Job, error) {
	g := old.LookupTaskGroup(item.Group)
	isRun := g.Meta[cluster.MetaCode] != "" && len(g.Tasks) == 1 && g.Tasks[0].Config["command"] != nil
	if !isRun {
		return nil, fmt.Errorf("job %q has ended, and only a job from `rxvision run` can be entered after that", *old.ID)
	}

	for _, key := range []string{
		cluster.MetaAfter, cluster.MetaMaxParallel, cluster.MetaResumeArgs, cluster.MetaResumeIf,
		cluster.MetaStuckAfter, cluster.MetaStuckRestart, apitype.MetaSucceeded,
		cluster.MetaPreemptible, cluster.MetaRelease,
	} {
		delete(old.Meta, key)
		delete(g.Meta, key)
	}
	if *g.Count > 1 {
		delete(g.Meta, cluster.MetaResume)
	}
	if len(item.Files) == 0 {
		p.Notice("%s has no stored files, so the shell gets what it started with", *old.ID)
	} else if files := cluster.JobPrefix + *old.ID + "@" + item.Files[0].Checkpoint; *g.Count > 1 {
		g.Meta[cluster.MetaData] = strings.TrimSpace(g.Meta[cluster.MetaData] + " " + gangFiles + "=" + files)
		p.Notice("%s ran on %d nodes; the shell gets one, with the stored files in %s", *old.ID, *g.Count, gangFiles)
	} else {
		g.Meta[cluster.MetaResume] = files
	}
	g.Count = new(1)
	for _, network := range g.Networks {
		if network.Mode == cluster.NetworkHost {
			network.Mode = "" // the namespace's default, which may have changed since the run
		}
	}
	g.ReschedulePolicy = &nomad.ReschedulePolicy{Attempts: new(0), Unlimited: new(false)}

	task := g.Tasks[0]
	task.RestartPolicy = &nomad.RestartPolicy{Attempts: new(0), Mode: new("fail")}
	command := shell.Guest(shell.VerbShell, shell.Login(shell.Terminal{}, args...)...)
	literal := strings.NewReplacer("${", "$${", "%{", "%%{") // the node evaluates a config block
	for i := range command {
		command[i] = literal.Replace(command[i])
	}
	task.Config["command"] = command[0]
	task.Config["args"] = command[1:]

	own := `nomadVar "nomad/jobs/` + *old.ID
	task.Templates = slices.DeleteFunc(task.Templates, func(t *nomad.Template) bool {
		text := *cmp.Or(t.EmbeddedTmpl, new(""))
		private := strings.Contains(text, own+`"`) || strings.Contains(text, own+"/")
		if private {
			p.Notice("the shell lacks the secrets in nomad/jobs/%s, which only that job may read", *old.ID)
		}
		return private
	})

	id := fmt.Sprintf("%.80s-shell-%s", strings.ReplaceAll(*old.ID, "/", "-"), strings.ToLower(rand.Text()[:8]))
	return &nomad.Job{
		ID: &id, Name: &id, Namespace: old.Namespace, Type: old.Type, Priority: old.Priority, Meta: old.Meta,
		Datacenters: old.Datacenters, NodePool: old.NodePool, Constraints: old.Constraints, Affinities: old.Affinities,
		TaskGroups: []*nomad.TaskGroup{g},
	}, nil
}
