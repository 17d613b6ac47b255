// Package jobcmd implements the commands job, checkpoint and logs.
package jobcmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/explain"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/server/jobspec"
)

// exitUnplaced is the exit code of `job run` if the job was registered, but some allocations could not be placed.
const exitUnplaced = 2

// New returns the command `rxvision job`.
func New() *cobra.Command {
	cmd := &cobra.Command{Use: "job", Short: "Run, watch and stop jobs"}
	cmd.AddCommand(newJobRun(), newJobStatus(), newJobStop(), newJobStopPending(), newJobExplain(), newJobWhatIf(),
		newJobLogs(), newJobWait(), newJobDownload(), newJobRetry(), newJobForward(), newJobDeleteHistory(),
		newJobUpdate(), newJobRuns(), newJobShell(), newJobSSHSetup(), newJobSSHProxy())
	return cmd
}

// maxJobFile is the maximum size of a job file, in bytes.
const maxJobFile = 1 << 20

func newJobRun() *cobra.Command {
	var (
		c         connect.Flags
		detach    bool
		namespace string
		vars      []string
		varFiles  []string
	)
	cmd := &cobra.Command{
		Use:   "run FILE",
		Short: "Submit a job and watch it until it is placed and healthy",
		Long: `Submits a job and watches its deployment. FILE is a Nomad job specification in HCL or JSON.
Use - to read from standard input. All errors in the file are reported with their line numbers.

If a task fails, its events and last log lines are shown. A job without a deployment is watched
until its tasks have started.

Exit code 2 means that the job was registered, but some allocations could not be placed.`,
		Example: "  rxvision job run jobs/examples/fashion.nomad.hcl",
		Args:    cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			api, err := c.ClientIn(namespace)
			if err != nil {
				return err
			}
			out := c.Progress(cmd)
			registered, err := Submit(cmd.Context(), api, args[0], jobspec.ParseOptions{
				Vars: vars, VarFiles: varFiles, Env: os.Environ(), AllowFS: true,
			})
			if err != nil {
				return err
			}
			if registered.Warnings != "" {
				fmt.Fprintln(cmd.ErrOrStderr(), registered.Warnings)
			}
			failures := explain.NewFailureLog(out)
			if registered.EvalID == "" {
				fmt.Fprintln(out, "registered; the job runs when dispatched or on its schedule")
			} else {
				fmt.Fprintf(out, "evaluation %s\n", registered.EvalID)
			}
			if registered.EvalID != "" && !detach {
				err = WatchJob(cmd.Context(), api, registered.EvalID, failures)
			}
			if !c.JSON {
				return err
			}
			return cmp.Or(cli.PrintJSON(cmd.OutOrStdout(), struct {
				*client.Registered
				Failures []*explain.TaskFailure `json:",omitempty"`
			}{registered, failures.Found}), err)
		},
	}
	c.Add(cmd)
	connect.AddNamespace(cmd, &namespace)
	cmd.Flags().BoolVar(&detach, "detach", false, "return as soon as the job is registered")
	cmd.Flags().StringArrayVar(&vars, "var", nil, "job file variable, as NAME=VALUE; repeatable")
	cmd.Flags().StringArrayVar(&varFiles, "var-file", nil, "file of values for the job file's variables; repeatable")
	return cmd
}

// Submit reads a job file and registers it.
func Submit(
	ctx context.Context, api *client.Client, path string, o jobspec.ParseOptions,
) (*client.Registered, error) {
	src, err := readJobFile(path)
	if err != nil {
		return nil, err
	}
	job, err := jobspec.ParseContext(ctx, path, src, o)
	if err != nil {
		return nil, err
	}
	source, err := jobspec.Submission(src, o)
	if err != nil {
		return nil, err
	}
	return api.RegisterJob(ctx, job, source)
}

func readJobFile(path string) ([]byte, error) {
	var r io.Reader = os.Stdin
	if path != "-" {
		f, err := os.Open(path)
		if err != nil {
			return nil, err
		}
		defer f.Close()
		r = f
	}
	src, err := io.ReadAll(io.LimitReader(r, maxJobFile+1))
	if err != nil {
		return nil, fmt.Errorf("read %s: %w", path, err)
	}
	if len(src) > maxJobFile {
		return nil, fmt.Errorf("%s exceeds the job file size limit of %s", path, cli.FormatBytes(maxJobFile))
	}
	return src, nil
}

// WatchJob prints the progress of an evaluation and its deployment until both finish.
func WatchJob(ctx context.Context, api *client.Client, evalID string, failures *explain.FailureLog) error {
	return watchJob(ctx, api, evalID, failures, func(uint64) bool { return false })
}

// WatchModelUpdate is like WatchJob for a model that is being served. Under the fair-share policy, its deployment goes
// on although some replicas wait, provided that the evaluation has placed, updated or stopped another one.
func WatchModelUpdate(ctx context.Context, api *client.Client, job, evalID string, failures *explain.FailureLog) error {
	return watchJob(ctx, api, evalID, failures, func(planned uint64) bool {
		q, err := api.Queue(ctx)
		if err != nil || !q.FairShare {
			return false
		}
		allocs, err := api.JobAllocations(ctx, job)
		return err == nil && slices.ContainsFunc(allocs, func(a *client.AllocationStub) bool {
			return a.ModifyIndex >= planned && a.ClientStatus != cluster.AllocClientLost
		})
	})
}

// watchJob ends early if some allocations are not placed, unless goesOn returns true for the plan's log index.
func watchJob(
	ctx context.Context, api *client.Client, evalID string, failures *explain.FailureLog, goesOn func(uint64) bool,
) error {
	out := failures.Out
	var jobID string
	lastLine := ""
	report := func(format string, args ...any) {
		if line := cli.Escape(fmt.Sprintf(format, args...)); line != lastLine {
			lastLine = line
			fmt.Fprintln(out, line)
		}
	}
	deployment := ""
	unplaced := false
	var planned uint64
	for {
		e, err := api.Evaluation(ctx, evalID)
		if err != nil {
			return err
		}
		switch e.Status {
		case "complete":
			for _, group := range slices.Sorted(maps.Keys(e.FailedTGAllocs)) {
				m := e.FailedTGAllocs[group]
				unplaced = true
				report("group %s: %d not placed: %s", group, m.CoalescedFailures+1,
					whyUnplaced(m.NodesEvaluated, m.ConstraintFiltered, m.DimensionExhausted, m.QuotaExhausted))
			}
			deployment = e.DeploymentID
			jobID = e.JobID
			planned = e.ModifyIndex
			api = api.InNamespace(e.Namespace)
		case "failed", "canceled":
			return fmt.Errorf("evaluation %s: %s", e.Status, e.StatusDescription)
		default:
			if err := local.Pause(ctx); err != nil {
				return err
			}
			continue
		}
		break
	}
	if unplaced {
		fmt.Fprintln(out, "the remaining allocations will be placed when capacity frees up")
		if !goesOn(planned) {
			return cli.ExitCode(exitUnplaced)
		}
	}
	if deployment == "" {
		report("placed")
		return watchStart(ctx, api, jobID, evalID, failures)
	}
	for {
		d, err := api.Deployment(ctx, deployment)
		if err != nil {
			return err
		}
		var groups []string
		for _, g := range slices.Sorted(maps.Keys(d.TaskGroups)) {
			s := d.TaskGroups[g]
			groups = append(groups, fmt.Sprintf("%s %d/%d healthy", g, s.HealthyAllocs, s.DesiredTotal))
		}
		report("deployment %s %s: %s", show.ShortID(d.ID), d.Status, strings.Join(groups, ", "))
		allocs, _ := api.JobAllocations(ctx, jobID) // optional: the deployment decides the result
		allocs = explain.SinceVersion(allocs, d.JobVersion)
		if d.Status == "successful" {
			failures.ReportProviders(allocs)
			return nil
		}
		failures.Report(ctx, api, allocs)
		if d.Status == "failed" || d.Status == "cancelled" {
			return errors.New(cli.Escape(d.StatusDescription))
		}
		if err := local.Pause(ctx); err != nil {
			return err
		}
	}
}

func whyUnplaced(nodes int, filtered, exhausted map[string]int, quota []string) string {
	var why []string
	for _, reason := range quota {
		why = append(why, "quota: "+reason)
	}
	for _, m := range []map[string]int{filtered, exhausted} {
		for _, k := range slices.Sorted(maps.Keys(m)) {
			why = append(why, fmt.Sprintf("%s (%s)", k, errtext.Count(m[k], "node")))
		}
	}
	if nodes == 0 {
		why = append(why, "no node is ready in the job's datacenters and node pool")
	}
	return strings.Join(why, ", ")
}

// A job without a deployment is watched for at most startWait, and for startSettle after its tasks have started.
const (
	startWait   = 30 * time.Second
	startSettle = time.Second
)

// watchStart waits for the allocations that an evaluation placed to start. It fails if one of their tasks does.
func watchStart(ctx context.Context, api *client.Client, jobID, evalID string, failures *explain.FailureLog) error {
	begun := time.Now()
	lastPending := begun
	for {
		allocs, err := api.JobAllocations(ctx, jobID)
		if err != nil {
			fmt.Fprintln(failures.Out, "the job's tasks cannot be watched:", err) // submitting needs no read-job
			return ctx.Err()
		}
		allocs = slices.DeleteFunc(allocs, func(a *client.AllocationStub) bool { return a.EvalID != evalID })
		if failures.Report(ctx, api, allocs); len(failures.Found) > 0 {
			return errors.New("a task failed; the job stays registered, and follows its restart and reschedule blocks")
		}

		has := map[string]bool{}
		for _, a := range allocs {
			has[a.ClientStatus] = true
		}
		switch {
		case has[cluster.AllocClientPending] && time.Since(begun) > startWait:
			fmt.Fprintln(failures.Out, "the tasks are still starting; see `rxvision job status`")
			explain.PrintWaits(failures.Out, allocs, nil)
			return nil
		case has[cluster.AllocClientPending]:
			lastPending = time.Now()
		case !has[cluster.AllocClientRunning] || time.Since(lastPending) > startSettle:
			return nil
		}
		if err := local.Pause(ctx); err != nil {
			return err
		}
	}
}

func newJobStatus() *cobra.Command {
	var (
		c         connect.Flags
		namespace string
		run       uint
	)
	cmd := &cobra.Command{
		Use: "status [JOB]", Short: "List jobs, or show one with its allocations", Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			api, err := c.ClientIn(namespace)
			if err != nil {
				return err
			}
			if len(args) == 1 {
				return showJob(cmd.Context(), api, args[0], run, c.JSON, cmd.OutOrStdout())
			}
			if run > 0 {
				return errors.New("--run selects a run of one job: name the job")
			}
			jobs, err := listJobs(cmd.Context(), api, cmd.ErrOrStderr())
			if err != nil {
				return err
			}
			if c.JSON {
				return cli.PrintJSON(cmd.OutOrStdout(), jobs)
			}
			if len(jobs) == 0 {
				_, err := fmt.Fprintln(cmd.OutOrStdout(), "no jobs; start one with `rxvision run` or `rxvision job run`")
				return err
			}
			var rows [][]string
			for _, j := range jobs {
				rows = append(rows, j.row())
			}
			return show.Table(cmd.OutOrStdout(), "ID|TYPE|PRIORITY|STATUS|SUBMITTED (UTC)", rows)
		},
	}
	c.Add(cmd)
	connect.AddNamespace(cmd, &namespace)
	addRun(cmd, &run)
	return cmd
}

func showJob(ctx context.Context, api *client.Client, id string, run uint, asJSON bool, out io.Writer) error {
	found, err := FindJob(ctx, api, id, run)
	if err != nil {
		return err
	}
	job := found.Job
	allocs := found.Allocations
	result := found.JobResult
	if result.Result == "" && *job.Status == cluster.JobStatusDead {
		if ended, err := api.JobHistory(ctx, id, 0); err == nil { // only batch jobs have a result
			result = ended.JobResult
		}
	}
	deployment, err := api.JobDeployment(ctx, id)
	if err != nil {
		return err
	}
	items := new(apitype.JobItems)
	if *job.Type == cluster.JobTypeBatch && len(job.TaskGroups) > 1 && run == 0 {
		if items, err = api.JobItems(ctx, id, true); err != nil {
			items.Warning = err.Error()
		}
	}
	reports := explain.ReadReports(ctx, api, id, run)
	output, _ := api.JobOutput(ctx, id) // the history has none

	if asJSON {
		failures := explain.NewFailureLog(io.Discard)
		failures.Report(ctx, api, explain.Unresolved(allocs))
		fields := map[string]any{"Job": job, "Allocations": allocs, "Deployment": deployment, "Failures": failures.Found}
		fields["Reports"] = reports
		if result.Result != "" {
			fields["Result"] = result
		}
		if items.Items != nil {
			fields["Items"] = items.Items
		}
		if output != nil {
			fields["Output"] = output
		}
		return cli.PrintJSON(out, fields)
	}
	fmt.Fprintf(out, "id        %s\ntype      %s\nstatus    %s\nversion   %d\n",
		cluster.Printable(*job.ID), *job.Type, withResult(*job.Status, result.Result), *job.Version)
	printResult(out, result)
	if deployment != nil {
		fmt.Fprintf(out, "deployment %s %s: %s\n", show.ShortID(deployment.ID), deployment.Status,
			cli.Escape(deployment.StatusDescription))
	}
	if commit := job.Meta[apitype.MetaCommit]; commit != "" {
		fmt.Fprintf(out, "commit    %s\n", cli.Escape(commit))
	}
	if output != nil {
		fmt.Fprintf(out, "model     %s\n", outputText(output))
	}
	printHeldModels(ctx, api, id, out)
	if items.Items != nil {
		fmt.Fprintln(out)
		if err := printItems(out, items); err != nil {
			return err
		}
	}
	slices.SortFunc(allocs, explain.NewestFirst)
	var rows [][]string
	for _, a := range allocs {
		rows = append(rows, []string{
			show.ShortID(a.ID), a.TaskGroup, strconv.FormatUint(a.JobVersion, 10), a.DesiredStatus, a.ClientStatus, a.NodeName,
			show.Time(a.CreateTime),
		})
	}
	fmt.Fprintln(out)
	err = show.Table(out, "ALLOCATION|GROUP|VERSION|DESIRED|STATUS|NODE|CREATED (UTC)", rows)
	if *job.Type == cluster.JobTypeBatch {
		reports.Print(out, allocs)
	}
	explain.PrintWaits(out, allocs, reports)
	explain.NewFailureLog(out).Report(ctx, api, explain.Unresolved(allocs))
	return err
}

// printHeldModels names the aliases that point at another version than the job serves, as after a failed rollout. It
// skips the models that the caller may not read.
func printHeldModels(ctx context.Context, api *client.Client, id string, out io.Writer) {
	var job struct {
		TaskGroups []struct {
			Tasks []struct{ Model *cluster.ModelRef }
		}
	}
	if api.Call(ctx, http.MethodGet, []string{"job", id}, nil, nil, &job) != nil {
		return
	}
	for _, g := range job.TaskGroups {
		for _, t := range g.Tasks {
			if r := t.Model; r != nil && r.Alias != "" {
				if m, err := api.Model(ctx, r.Name); err == nil && m.Aliases[r.Alias] != r.Version {
					fmt.Fprintf(out, "model     %s@%s is at version %s, but the job keeps version %d until the alias moves\n",
						r.Name, r.Alias, show.Version(m.Aliases[r.Alias]), r.Version)
				}
			}
		}
	}
}

func newJobStop() *cobra.Command {
	var (
		c             connect.Flags
		purge, detach bool
		mine          bool
		group         string
		namespace     string
	)
	cmd := &cobra.Command{
		Use: "stop [JOB]", Short: "Stop a job, one item of a sweep, or all your runs", Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if named := len(args) == 1; named == mine {
				return errors.New("either name a job, or use --mine to stop all your runs")
			}
			api, err := c.ClientIn(namespace)
			if err != nil {
				return err
			}
			if mine {
				return stopOwnRuns(cmd, &c, api)
			}
			if cmd.Flags().Changed("group") {
				return stopGroup(cmd, &c, api, args[0], group)
			}

			r, err := api.StopJob(cmd.Context(), args[0], purge)
			if err != nil {
				return err
			}
			if r.JobModifyIndex == 0 {
				return fmt.Errorf("job %q: not found", args[0])
			}
			if r.EvalID == "" {
				return c.Print(cmd, r, "stopped; child jobs that were already dispatched or launched keep running")
			}
			if detach {
				return c.Print(cmd, r, "evaluation %s", r.EvalID)
			}
			fmt.Fprintf(c.Progress(cmd), "evaluation %s\n", r.EvalID)
			for {
				e, err := api.Evaluation(cmd.Context(), r.EvalID)
				if err != nil {
					return err
				}
				switch e.Status {
				case "complete":
					return c.Print(cmd, r, "stopped")
				case "failed", "canceled":
					return fmt.Errorf("evaluation %s: %s", e.Status, e.StatusDescription)
				}
				if err := local.Pause(cmd.Context()); err != nil {
					return err
				}
			}
		},
	}
	c.Add(cmd)
	connect.AddNamespace(cmd, &namespace)
	cmd.Flags().BoolVar(&purge, "purge", false, "also delete the job and its versions; see also delete-history")
	cmd.Flags().BoolVar(&detach, "detach", false, "return without waiting for the evaluation to complete")
	cmd.Flags().StringVar(&group, "group", "", "the only group of a run to stop, such as an item of a sweep")
	cmd.Flags().BoolVar(&mine, "mine", false, "stop all the runs that you have submitted in the namespace")
	cmd.MarkFlagsMutuallyExclusive("purge", "group", "mine")
	return cmd
}

func outputText(o *cluster.JobOutput) string {
	switch {
	case o.Pending():
		return o.Model + " gets a version once the job has succeeded"
	case o.Version == 0:
		return o.Model + " got no version: " + cli.Escape(o.Text)
	}
	return strings.TrimSuffix(fmt.Sprintf("%s version %d: %s", o.Model, o.Version, cli.Escape(o.Text)), ": ")
}
