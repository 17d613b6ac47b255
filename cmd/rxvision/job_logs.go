package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
)

const (
	maxLogTasks = 8        // tasks whose logs are read at once
	maxLogLine  = 64 << 10 // bytes; a longer line is split
)

// taskLine is the JSON form of a line in the output of `job logs`.
type taskLine struct{ AllocID, Task, Stream, Text string }

func newJobLogs() *cobra.Command {
	var (
		c                      clientFlags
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

Colors are removed, and other control characters are shown as escape sequences.`,
		Example: "  rxvision job logs train --follow\n  rxvision job logs train --alloc 5f1c --task main --bytes 0",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if options.Last < 0 {
				return fmt.Errorf("--bytes %d: use a positive number, or 0 for the whole log", options.Last)
			}
			api, err := c.clientIn(namespace)
			if err != nil {
				return err
			}
			job, err := findJob(cmd.Context(), api, args[0], run)
			if err != nil {
				return err
			}
			logs := selectLogs(job.Allocations, alloc, task, options)
			if len(logs) == 0 {
				return fmt.Errorf("job %q has no matching task that has started: see `rxvision job status`", args[0])
			}
			if len(logs) > maxLogTasks {
				fmt.Fprintf(cmd.ErrOrStderr(), "showing %d of %d tasks; choose others with --alloc or --task\n",
					maxLogTasks, len(logs))
				logs = logs[:maxLogTasks]
			}
			return printTaskLogs(cmd, api, logs, c.json)
		},
	}
	c.add(cmd)
	addNamespace(cmd, &namespace)
	addRun(cmd, &run)
	f := cmd.Flags()
	f.StringVar(&alloc, "alloc", "", "ID or ID prefix of the allocation (default: the newest ones)")
	f.StringVar(&task, "task", "", "name of the task (default: all)")
	f.Int64Var(&options.Last, "bytes", 64<<10, "amount to print from the end of each log, in bytes; 0 means all")
	f.BoolVarP(&options.Follow, "follow", "f", false, "keep printing new lines until the tasks end")
	return cmd
}

// selectLogs returns a copy of options for each task that has started and matches the filters, newest first.
func selectLogs(allocs []*client.AllocationStub, alloc, task string, options client.TaskLog) (logs []client.TaskLog) {
	newest := map[string]*client.AllocationStub{}
	for _, a := range slices.SortedFunc(slices.Values(allocs), newestFirst) {
		replaced := alloc == "" && newest[a.Name] != nil && a.ClientStatus != cluster.AllocClientRunning
		if replaced || !strings.HasPrefix(a.ID, alloc) {
			continue
		}
		for _, name := range sortedKeys(a.TaskStates) {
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
func printTaskLogs(cmd *cobra.Command, api *client.Client, logs []client.TaskLog, asJSON bool) error {
	var (
		wg   sync.WaitGroup
		mu   sync.Mutex // guards errs and the output
		errs []error
	)
	out := cmd.OutOrStdout()
	copyLog := func(log client.TaskLog) {
		err := readLines(cmd.Context(), api, log, func(line string) error {
			mu.Lock()
			defer mu.Unlock()
			if asJSON {
				return json.NewEncoder(out).Encode(taskLine{log.AllocID, log.Task, log.Stream, line})
			}
			_, err := fmt.Fprintf(out, "%s[%s] %s | %s\n",
				escapeLog(log.Task), short(log.AllocID), log.Stream, escapeTaskLine(line))
			return err
		})
		interrupted := log.Follow && cmd.Context().Err() != nil // the normal way to stop
		if err != nil && !interrupted {
			mu.Lock()
			defer mu.Unlock()
			errs = append(errs, fmt.Errorf("%s of task %q in allocation %s: %s",
				log.Stream, log.Task, short(log.AllocID), escapeLog(err.Error())))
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

// readLines passes each line of a task's log to handle. If the node cannot provide the log, it tries the history.
func readLines(ctx context.Context, api *client.Client, log client.TaskLog, handle func(string) error) error {
	body, err := api.TaskLog(ctx, log)
	if err != nil {
		stored, storedErr := api.StoredTaskLog(ctx, log)
		if storedErr != nil {
			return err
		}
		body = stored
	}
	defer body.Close()
	lines := bufio.NewScanner(body)
	lines.Buffer(nil, 2*maxLogLine)
	lines.Split(splitTaskLines)
	for lines.Scan() {
		if err := handle(lines.Text()); err != nil {
			return err
		}
	}
	return lines.Err()
}

// splitTaskLines is a bufio.SplitFunc. A carriage return also ends a line, because progress bars use nothing else.
func splitTaskLines(data []byte, atEOF bool) (advance int, line []byte, err error) {
	switch i := bytes.IndexAny(data, "\r\n"); {
	case i >= 0 && bytes.HasPrefix(data[i:], []byte("\r\n")):
		return i + 2, data[:i], nil
	case i >= 0:
		return i + 1, data[:i], nil
	case len(data) >= maxLogLine || atEOF && len(data) > 0:
		return len(data), data, nil
	}
	return 0, nil, nil
}

// escapeTaskLine makes a line of a task's output safe to print.
func escapeTaskLine(line string) string { return escapeLog(colorSequence.ReplaceAllString(line, "")) }
