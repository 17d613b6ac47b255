package jobcmd

import (
	"context"
	"fmt"
	"io"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
)

func newJobDeleteHistory() *cobra.Command {
	var (
		c         connect.Flags
		namespace string
	)
	cmd := &cobra.Command{
		Use:   "delete-history JOB",
		Short: "Delete the recorded outcome and logs of a batch job, but not its files",
		Long: `Deletes all runs of a job from the history and from its backup, before their 30 days are over.
The job itself stays until it is purged or garbage collected. Its files stay until "rxvision checkpoint delete".`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			api, err := c.ClientIn(namespace)
			if err != nil {
				return err
			}
			if err := api.DeleteJobHistory(cmd.Context(), args[0]); err != nil {
				return fmt.Errorf("job %q: %w", args[0], err)
			}
			return c.Print(cmd, nil, "deleted the history of job %q", args[0])
		},
	}
	c.Add(cmd)
	connect.AddNamespace(cmd, &namespace)
	return cmd
}

func addRun(cmd *cobra.Command, run *uint) {
	cmd.Flags().UintVar(run, "run", 0, "finished run from the history: 1 is the last, 2 the one before (default: the job)")
}

// FindJob returns a job with its allocations. It reads them from the history if run is not 0, or if the job has been
// garbage collected. Only then does it fill in the result.
func FindJob(ctx context.Context, api *client.Client, id string, run uint) (*client.JobHistory, error) {
	job, err := api.Job(ctx, id)
	if run == 0 && err == nil {
		allocs, err := api.JobAllocations(ctx, id)
		return &client.JobHistory{Job: job, Allocations: allocs}, err
	}
	if err == nil || cluster.CodeOf(err) == cluster.CodeNotFound {
		stored, storedErr := api.JobHistory(ctx, id, run)
		if storedErr == nil {
			return stored, nil
		}
		if run > 0 || cluster.CodeOf(storedErr) != cluster.CodeNotFound {
			err = storedErr
		}
	}
	return nil, fmt.Errorf("job %q: %w", id, err)
}

// withResult adds a result, which may be empty, to Nomad's status of a job.
func withResult(status, result string) string {
	if result == "" {
		return status
	}
	return status + " (" + result + ")"
}

func printResult(out io.Writer, r apitype.JobResult) {
	if r.ExitCode != nil {
		fmt.Fprintf(out, "exit code %d\n", *r.ExitCode)
	}
	if r.Reason != "" {
		fmt.Fprintf(out, "reason    %s\n", cli.Escape(r.Reason))
	}
	line := func(label string, t cluster.Time) {
		if t != 0 {
			fmt.Fprintf(out, "%-9s %s UTC\n", label, show.Time(int64(t)))
		}
	}
	line("submitted", r.Submitted)
	line("started", r.Started)
	line("finished", r.Finished)
	line("expires", r.Expires)
}

// listedJob is a row of `job status`.
type listedJob struct {
	*client.JobStub
	Result string `json:",omitempty"`
}

func (j listedJob) row() []string {
	result := j.Result
	if result == "" && j.Stop && j.Status != cluster.JobStatusStopping {
		result = apitype.ResultStopped
	}
	return []string{j.ID, j.Type, strconv.Itoa(j.Priority), withResult(j.Status, result), show.Time(j.SubmitTime)}
}

// listJobs returns the jobs with their results, followed by those that only the history has. Without the history, the
// list is still useful, so that failure is only a warning.
func listJobs(ctx context.Context, api *client.Client, warnings io.Writer) ([]listedJob, error) {
	stubs, err := api.Jobs(ctx, "")
	if err != nil {
		return nil, err
	}
	results, err := api.JobResults(ctx)
	if err != nil && cluster.CodeOf(err) != cluster.CodeNotFound { // older servers lack the route
		fmt.Fprintln(warnings, "the results of finished jobs are missing:", cli.Escape(err.Error()))
	}

	jobs := make([]listedJob, len(stubs))
	position := map[cluster.JobKey]int{}
	for i, j := range stubs {
		jobs[i].JobStub = j
		position[cluster.JobKey{Namespace: j.Namespace, ID: j.ID}] = i
	}
	for _, r := range results {
		if i, ok := position[cluster.JobKey{Namespace: r.Namespace, ID: r.ID}]; ok {
			jobs[i].Result = r.Result
			continue
		}
		jobs = append(jobs, listedJob{Result: r.Result, JobStub: &client.JobStub{
			ID: r.ID, Name: r.ID, Namespace: r.Namespace, Type: r.Type, Priority: r.Priority,
			Status: cluster.JobStatusDead, SubmitTime: int64(r.Submitted),
		}})
	}
	return jobs, nil
}
