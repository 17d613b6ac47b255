package jobcmd

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"

	nomad "github.com/hashicorp/nomad/api"
	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/attach"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/explain"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
)

// taskLine is the JSON form of a line in the output of `job logs`.
type taskLine struct{ AllocID, Task, Stream, Text string }

func newJobLogs() *cobra.Command {
	var (
		c                      connect.Flags
		namespace, alloc, task string
		options                client.TaskLog
		run                    uint
	)
	cmd := &cobra.Command{
		Use:   "logs JOB",
		Short: "Print the output of a job's tasks",
		Long: `Prints the standard output and standard error of the job's tasks. Of allocations that replaced each
other, it reads the newest. It needs no log store; to search one, use "rxvision logs".
The output comes from the nodes. Once they have lost it, its end comes from the history of batch jobs.

Colors are removed, and other control characters are shown as escape sequences.

With --follow, it goes on across queues and replacements until the job ends, and exits with the job's code.`,
		Example: "  rxvision job logs train --follow\n  rxvision job logs train --alloc 5f1c --task main --bytes 0",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if options.Last < 0 {
				return fmt.Errorf("--bytes %d: use a positive number, or 0 for the whole log", options.Last)
			}
			api, err := c.ClientIn(namespace)
			if err != nil {
				return err
			}
			format := lineFormat(c.JSON)
			if options.Follow && run == 0 && alloc == "" {
				return followLogs(cmd, api, args[0], task, options.Last, c.JSON)
			}
			job, err := FindJob(cmd.Context(), api, args[0], run)
			if err != nil {
				return err
			}
			logs := selectLogs(job.Allocations, alloc, task, options)
			if len(logs) == 0 {
				return fmt.Errorf("job %q has no matching task that has started: see `rxvision job status`", args[0])
			}
			if len(logs) > client.MaxFollowedTasks {
				fmt.Fprintf(cmd.ErrOrStderr(), "showing %d of %d tasks; choose others with --alloc or --task\n",
					client.MaxFollowedTasks, len(logs))
				logs = logs[:client.MaxFollowedTasks]
			}
			return printTaskLogs(cmd, api, logs, format)
		},
	}
	c.Add(cmd)
	connect.AddNamespace(cmd, &namespace)
	addRun(cmd, &run)
	f := cmd.Flags()
	f.StringVar(&alloc, "alloc", "", "ID or ID prefix of the allocation (default: the newest ones)")
	f.StringVar(&task, "task", "", "name of the task (default: all)")
	f.Int64Var(&options.Last, "bytes", earlierOutput, "amount to print from the end of each log, in bytes; 0 means all")
	f.BoolVarP(&options.Follow, "follow", "f", false, "keep printing new lines until the job ends")
	return cmd
}

type formatLine = func(s client.LogSource, line string) (text string, toErr bool)

func lineFormat(asJSON bool) formatLine {
	return func(s client.LogSource, line string) (string, bool) {
		if asJSON {
			text, _ := json.Marshal(taskLine{s.AllocID, s.Task, s.Stream, line}) // cannot fail for strings
			return string(text), false
		}
		return fmt.Sprintf("%s[%s] %s | %s", cli.Escape(s.Task), show.ShortID(s.AllocID), s.Stream, attach.Clean(line)), false
	}
}

// followLogs prints the output of a job until it ends. The task may be "" for all.
func followLogs(cmd *cobra.Command, api *client.Client, id, task string, last int64, asJSON bool) error {
	p := &attach.Printer{Out: cmd.OutOrStdout(), Err: cmd.ErrOrStderr(), Format: lineFormat(asJSON), WholeLines: asJSON}
	job, err := api.FindJob(cmd.Context(), id)
	if err != nil {
		return err
	}
	hasTask := func(g *nomad.TaskGroup) bool {
		return slices.ContainsFunc(g.Tasks, func(t *nomad.Task) bool { return t.Name == task })
	}
	if task != "" && !slices.ContainsFunc(job.TaskGroups, hasTask) {
		return fmt.Errorf("job %q has no task %q", id, task)
	}
	o := printing(p)
	o.Last = last
	o.Task = task
	result, err := api.Follow(cmd.Context(), job, o)
	if cmd.Context().Err() != nil { // the normal way to stop
		return nil
	}
	if err != nil {
		return err
	}
	p.Notice("%s %s", id, ResultText(result))
	return resultCode(result)
}

// selectLogs returns a copy of options for each task that has started and matches the filters, newest first.
func selectLogs(allocs []*client.AllocationStub, alloc, task string, options client.TaskLog) (logs []client.TaskLog) {
	newest := map[string]*client.AllocationStub{}
	for _, a := range slices.SortedFunc(slices.Values(allocs), explain.NewestFirst) {
		replaced := alloc == "" && newest[a.Name] != nil && a.ClientStatus != cluster.AllocClientRunning
		if replaced || !strings.HasPrefix(a.ID, alloc) {
			continue
		}
		for _, name := range slices.Sorted(maps.Keys(a.TaskStates)) {
			if s := a.TaskStates[name]; s != nil && !s.StartedAt.IsZero() && (task == "" || task == name) {
				newest[a.Name] = a
				options.JobID = a.JobID
				options.AllocID = a.ID
				options.Task = name
				logs = append(logs, options)
			}
		}
	}
	return logs
}

// printTaskLogs prints both streams of each task. A node that does not answer does not hide the logs of the others.
func printTaskLogs(cmd *cobra.Command, api *client.Client, logs []client.TaskLog, format formatLine) error {
	var (
		wg   sync.WaitGroup
		mu   sync.Mutex // guards errs and the output
		errs []error
	)
	out := cmd.OutOrStdout()
	copyLog := func(log client.TaskLog) {
		err := attach.ReadLines(cmd.Context(), api, log, func(line string) error {
			mu.Lock()
			defer mu.Unlock()
			text, _ := format(client.LogSource{AllocID: log.AllocID, Task: log.Task, Stream: log.Stream}, line)
			_, err := fmt.Fprintln(out, text)
			return err
		})
		interrupted := log.Follow && cmd.Context().Err() != nil // the normal way to stop
		if err != nil && !interrupted {
			mu.Lock()
			defer mu.Unlock()
			errs = append(errs, fmt.Errorf("%s of task %q in allocation %s: %s",
				log.Stream, log.Task, show.ShortID(log.AllocID), cli.Escape(err.Error())))
		}
	}
	for _, log := range logs {
		for _, log.Stream = range []string{"stdout", "stderr"} {
			if one := log; log.Follow {
				wg.Go(func() { copyLog(one) })
			} else {
				copyLog(one)
			}
		}
	}
	wg.Wait()
	return errors.Join(errs...)
}
