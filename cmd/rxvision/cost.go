package main

import (
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
)

func newCost() *cobra.Command {
	var (
		c                    connect.Flags
		month, namespace, by string
	)
	cmd := &cobra.Command{
		Use:   "cost",
		Short: "Print a month's GPU seconds, requests and tokens by job, person and key, as CSV",
		Long: `Prints the GPU seconds that each job requested in a month, and how many of them it used or left
idle. Lines without a namespace hold the GPU seconds that no job requested. Months begin and end
at midnight UTC. A note on standard error states how much of the month the report covers.

Lines with a client hold the requests and tokens that a namespace's models served to that caller.

The report includes the namespaces in which the token has list-jobs. The lines without a
namespace also require node:read.`,
		Example: "  rxvision cost --month 2026-12 > gpu-2026-12.csv",
		Args:    cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if !slices.Contains([]string{"", "person", "key"}, by) {
				return fmt.Errorf("--by %q: use person or key", by)
			}
			client, err := c.Client()
			if err != nil {
				return err
			}
			report, err := client.Costs(cmd.Context(), month, namespace)
			if err != nil {
				return err
			}
			if by != "" {
				report.SumByPerson(by == "key")
			}
			if c.JSON {
				return cli.PrintJSON(cmd.OutOrStdout(), report)
			}
			if err := report.WriteCSV(cmd.OutOrStdout()); err != nil {
				return err
			}
			_, err = fmt.Fprintln(cmd.ErrOrStderr(), costCoverage(report))
			return err
		},
	}
	c.Add(cmd)
	cmd.Flags().StringVar(&month, "month", "", "month of the report, as YYYY-MM (default: the current month)")
	cmd.Flags().StringVar(&namespace, "namespace", cluster.AllNamespaces, `namespace of the report, or "*" for all`)
	cmd.Flags().StringVar(&by, "by", "", "person or key, for their totals (default: a line for each job and model)")
	return cmd
}

// costCoverage describes how much of its month a report covers.
func costCoverage(r *apitype.CostReport) string {
	start, err := time.Parse(cluster.MonthLayout, r.Month)
	if err != nil || r.RecordedSeconds == 0 {
		return fmt.Sprintf("No GPU time was recorded in %s.", cluster.Printable(r.Month))
	}
	end := start.AddDate(0, 1, 0)
	text := "The month is closed."
	if through := r.Through.Std(); through.Before(end) {
		end = through
		text = fmt.Sprintf("The month is recorded up to %s UTC.", show.Time(int64(r.Through)))
	}
	if missing := end.Sub(start) - time.Duration(r.RecordedSeconds)*time.Second; missing > 0 {
		return fmt.Sprintf("%s It lacks %s: before the first GPU, or during an outage or a restore.", text, missing)
	}
	return text + " It has no gaps."
}
