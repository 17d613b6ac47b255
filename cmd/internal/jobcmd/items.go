package jobcmd

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"time"

	nomad "github.com/hashicorp/nomad/api"
	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/jobfiles"
	"github.com/rxvision/rxvision/cmd/internal/project"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/errtext"
)

// maxMetricColumns limits the metrics in a table. The output of --json has all.
const maxMetricColumns = 6

// printItems prints a table of a job's groups, with their values, results and metrics.
func printItems(w io.Writer, list *apitype.JobItems) error {
	allValues, allMetrics := map[string]string{}, map[string]string{}
	for _, item := range list.Items {
		maps.Copy(allValues, item.Values)
		maps.Copy(allMetrics, item.Metrics)
	}
	values, metrics := slices.Sorted(maps.Keys(allValues)), slices.Sorted(maps.Keys(allMetrics))
	metrics = metrics[:min(len(metrics), maxMetricColumns)]

	var rows [][]string
	for _, item := range list.Items {
		row := []string{item.Group}
		for _, name := range values {
			row = append(row, cmp.Or(item.Values[name], "-"))
		}
		row = append(row, item.Status)
		if item.ExitCode != nil && *item.ExitCode != 0 {
			row[len(row)-1] += fmt.Sprintf(" (%d)", *item.ExitCode)
		}
		for _, name := range metrics {
			row = append(row, cmp.Or(item.Metrics[name], "-"))
		}
		rows = append(rows, row)
	}
	heading := slices.Concat([]string{"GROUP"}, values, []string{"STATUS"}, metrics)
	for i, name := range heading {
		heading[i] = strings.ReplaceAll(cluster.Printable(name), "|", "/")
	}
	err := show.Table(w, strings.Join(heading, "|"), rows)
	if list.Warning != "" {
		fmt.Fprintln(w, "warning:", cli.Escape(list.Warning))
	}
	return err
}

func newJobRetry() *cobra.Command {
	var (
		w         Waiter
		namespace string
		detach    bool
		priority  int
		limit     time.Duration
	)
	cmd := &cobra.Command{
		Use:   "retry JOB",
		Short: "Run the groups of a batch job again that have not succeeded",
		Long: `Each of them, such as an item of a sweep, continues from its last good files, with the same code.
The command then follows the job as "rxvision job wait" does.`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			ctx, id := cmd.Context(), args[0]
			api, err := w.ClientIn(namespace)
			if err != nil {
				return err
			}
			ended, err := api.JobHistory(ctx, id, 0)
			if err != nil {
				return fmt.Errorf("job %q must be a batch job that has ended or was stopped: %w", id, err)
			}
			if output, _ := api.JobOutput(ctx, id); output != nil { // the history has none
				return fmt.Errorf("job %q would register no version of %s: repeat the command that started it", id, output.Model)
			}
			items, err := api.JobItems(ctx, id, false)
			if err != nil {
				return err
			}
			again := 0
			for _, item := range items.Items {
				switch g := ended.Job.LookupTaskGroup(item.Group); {
				case g == nil:
					return fmt.Errorf("job %q has just been changed: try again", id)
				case item.Status == apitype.ResultSucceeded:
					g.Count = new(0)
					g.SetMeta(apitype.MetaSucceeded, "true")
				case *g.Count > 0:
					again++
				}
			}
			if again == 0 {
				return fmt.Errorf("job %q has succeeded, so there is nothing to run again", id)
			}

			if priority != 0 {
				ended.Job.Priority = &priority
			}
			if limit != 0 {
				for _, g := range ended.Job.TaskGroups {
					g.SetMeta(cluster.MetaMaxRunDuration, limit.String())
				}
			}

			// A job that has ended runs again only after a stop.
			ended.Job.Stop = new(false)
			if _, err := api.WhatIf(ctx, "", ended.Job); err != nil {
				return err
			}
			if _, err := api.StopJob(ctx, id, false); err != nil {
				return err
			}
			registered, err := api.RegisterJob(ctx, ended.Job, nil)
			if err != nil {
				return err
			}
			if detach {
				return w.Print(cmd, registered, "running %s again", errtext.Count(again, "group"))
			}
			return w.Wait(cmd, api, id)
		},
	}
	w.Add(cmd)
	connect.AddNamespace(cmd, &namespace)
	cmd.Flags().BoolVar(&detach, "detach", false, "return as soon as the job is registered")
	cmd.Flags().IntVar(&priority, "priority", 0, "priority from 1 to 100 (default: unchanged)")
	cmd.Flags().DurationVar(&limit, "time", 0, "time limit of each task from its new start (default: as submitted)")
	return cmd
}

func newJobDownload() *cobra.Command {
	var (
		flags         checkpointFlags
		output, group string
	)
	cmd := &cobra.Command{
		Use:   "download JOB [PATTERN...]",
		Short: "Download the files that a run has written",
		Long: `Gets the newest stored state of the working directory, without the unchanged code. Each item of a sweep
gets a folder of its own. The token needs read-job and read-fs. For earlier states, see "rxvision checkpoint".

A PATTERN picks files or folders, such as plots/loss.png or '*.pt'. Without a slash, it matches at any depth.
Repeat the command to refresh the folder. It fetches only what has changed, and deletes nothing. It fails rather than
replace a file that you have changed.`,
		Args: cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if args[0] == "" {
				return errors.New("the argument is empty: name a job")
			}
			api, list, err := flags.find(cmd.Context(), args[:1])
			if err != nil {
				return err
			}
			job, err := FindJob(cmd.Context(), api.InNamespace(flags.namespace), args[0], 0)
			if cluster.CodeOf(err) == cluster.CodeNotFound { // its files may outlive its history
				job, err = &client.JobHistory{Job: new(nomad.Job)}, nil
			}
			if err != nil {
				return err
			}
			if group != "" && job.Job.ID != nil && job.Job.LookupTaskGroup(group) == nil {
				return fmt.Errorf("job %q has no group %q: see `rxvision job status`", args[0], group)
			}
			newest := jobfiles.NewestByFolder(list, group, len(job.Job.TaskGroups) > 1 && group == "")
			unstored := jobfiles.CheckStored(cmd.ErrOrStderr(), job.Allocations, group)
			if len(newest) == 0 && unstored != nil {
				return unstored
			}
			if len(newest) == 0 {
				return fmt.Errorf("job %q in namespace %q has no stored files: see `rxvision job status`",
					args[0], flags.namespace)
			}
			output = cmp.Or(output, filepath.Join(project.ResultsDir, jobfiles.PlainFolder(args[0])))
			paths, err := jobfiles.Refresh(cmd.Context(), cmd.ErrOrStderr(), api, newest, output, args[1:])
			if err != nil {
				return err
			}
			if len(paths) == 0 {
				fmt.Fprintln(cmd.ErrOrStderr(), "The job has stored no files. What it writes into a --data folder is not kept.")
			}
			return cmp.Or(flags.printPaths(cmd, paths), unstored)
		},
	}
	flags.add(cmd)
	cmd.Flags().StringVarP(&output, "output", "o", "",
		"new or empty folder, or an earlier download (default: "+project.ResultsDir+"/JOB)")
	cmd.Flags().StringVar(&group, "group", "", "group or item of a sweep (default: all)")
	return cmd
}
