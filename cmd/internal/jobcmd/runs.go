package jobcmd

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
)

func newJobRuns() *cobra.Command {
	var (
		c         connect.Flags
		namespace string
		limit     int
	)
	cmd := &cobra.Command{
		Use:   "runs [WORD...]",
		Short: "List the runs, newest first, with their owners, results and last metrics",
		Long: `Lists batch jobs, including those in the history. Each WORD must occur in a run's name, owner, command or
result. The metrics are from TensorBoard files, which need read-fs, or else from MLflow. --json shows more of them.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			api, err := c.ClientIn(namespace)
			if err != nil {
				return err
			}
			list, err := api.Runs(cmd.Context(), strings.Join(args, " "), limit)
			if err != nil {
				return err
			}
			defer printRunNotes(cmd, list)
			if c.JSON {
				return cli.PrintJSON(cmd.OutOrStdout(), list.Runs)
			}

			var rows [][]string
			for _, run := range list.Runs {
				if namespace == cluster.AllNamespaces {
					run.ID += "@" + run.Namespace
				}
				rows = append(rows, runRow(run, time.Now()))
			}
			return show.Table(cmd.OutOrStdout(), "RUN|OWNER|SUBMITTED (UTC)|DURATION|GPUS|RESULT|COMMAND|METRICS", rows)
		},
	}
	c.Add(cmd)
	connect.AddNamespace(cmd, &namespace)
	cmd.Flags().IntVar(&limit, "limit", 25, "number of runs, at most 200")
	return cmd
}

func printRunNotes(cmd *cobra.Command, list *apitype.Runs) {
	if list.More {
		cmd.PrintErrln("There are older runs: raise --limit, or add a word to search for.")
	}
	if list.Loading {
		cmd.PrintErrln("Some event files are not read yet: repeat the command for their metrics.")
	}
	if list.Warning != "" {
		cmd.PrintErrln("warning:", cli.Escape(list.Warning))
	}
}

func runRow(run apitype.Run, now time.Time) []string {
	const maxCommand, maxMetrics = 40, 3
	duration := "-"
	if run.Finished != 0 {
		now = run.Finished.Std()
	}
	if run.Started != 0 {
		duration = max(0, now.Sub(run.Started.Std())).Round(time.Second).String()
	}
	if run.ExitCode != nil && *run.ExitCode != 0 {
		run.Result += fmt.Sprintf(" (%d)", *run.ExitCode)
	}

	var metrics []string
	for _, name := range slices.Sorted(maps.Keys(run.Metrics)) {
		metrics = append(metrics, name+" "+run.Metrics[name])
	}
	if len(metrics) > maxMetrics {
		metrics = append(metrics[:maxMetrics], "…")
	}
	return []string{
		run.ID, show.Dash(run.Owner), show.Time(int64(run.Submitted)), duration, fmt.Sprint(run.GPUs), run.Result,
		show.Dash(show.Truncate(run.Command, maxCommand)), show.Dash(strings.Join(metrics, ", ")),
	}
}
