package jobcmd

import (
	"cmp"
	"fmt"
	"io"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
)

// NewQueue returns the command "queue".
func NewQueue() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "queue",
		Short: "Show the free GPUs, what each team holds, and who waits",
		Long: `Lists the first 1000 waiting jobs in the order in which they get GPUs, each with its reason.
Other teams appear only as totals. For more about one job, use "rxvision job explain".`,
		Args: cobra.NoArgs,
	}
	adopt := cmd.Flags().Bool("adopt-policy", false,
		"make a region from 0.4.0 follow the fair-share policy; this cannot be undone")

	return connect.Command(cmd, func(c *connect.Flags, api *client.Client, _ []string) error {
		if *adopt {
			if err := api.AdoptFairShare(cmd.Context()); err != nil {
				return err
			}
			cmd.PrintErrln("The region follows the fair-share policy.")
		}
		q, err := api.Queue(cmd.Context())
		if err != nil {
			return err
		}

		if !q.FairShare {
			defer cmd.PrintErrln("warning: this region does not lend GPUs or take turns yet, so the order is an estimate: " +
				"an operator can run `rxvision queue --adopt-policy`")
		}
		if c.JSON {
			return cli.PrintJSON(cmd.OutOrStdout(), q)
		}
		return printQueue(cmd.OutOrStdout(), q, time.Now())
	})
}

func printQueue(w io.Writer, q *cluster.Queue, now time.Time) error {
	fmt.Fprintf(w, "Free GPUs: %d of %d\n\n", q.FreeGPUs, q.GPUs)
	var teams, waiting [][]string
	nobody := "No job waits."
	for _, t := range q.Teams {
		teams = append(teams, []string{
			cmp.Or(t.Name, "(others)"), fmt.Sprint(t.Used), fmt.Sprint(t.Guaranteed), limitText(t.Quota), limitText(t.Cap),
			strconv.Itoa(t.Waiting),
		})
		if t.Waiting > 0 {
			nobody = "No job of your teams waits."
		}
	}
	if teams != nil {
		if err := show.Table(w, "TEAM|IN USE|GUARANTEED|QUOTA|CAP|WAITING", teams); err != nil {
			return err
		}
		fmt.Fprintln(w)
	}

	if len(q.Waiting) == 0 {
		_, err := fmt.Fprintln(w, nobody)
		return err
	}
	for _, job := range q.Waiting {
		waiting = append(waiting, waiterRow(job, now))
	}
	return show.Table(w, "PLACE|JOB|TEAM|OWNER|PRIORITY|GPUS|AGE|REASON", waiting)
}

func limitText(gpus *int64) string {
	if gpus == nil {
		return "-"
	}
	return fmt.Sprint(*gpus)
}

func waiterRow(job cluster.Waiter, now time.Time) []string {
	gpus := fmt.Sprint(float64(job.MilliGPUs) / cluster.WholeMilli)
	if job.Items > 1 {
		gpus = fmt.Sprintf("%d x %s", job.Items, gpus)
	}
	reason := job.Reason
	if job.Start != 0 {
		reason += fmt.Sprintf("; starts by %s UTC", show.Time(int64(job.Start)))
	}
	age := max(0, now.Sub(job.Submitted.Std())).Round(time.Second)
	return []string{
		strconv.Itoa(job.Position), job.JobID, job.Namespace, show.Dash(job.Person), strconv.Itoa(job.Priority), gpus,
		age.String(), reason,
	}
}
