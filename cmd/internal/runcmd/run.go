// Package runcmd implements the commands that upload local files, submit a generated job and follow it: run, batch, and
// the evaluation, optimization and conversion of models.
package runcmd

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/kballard/go-shellquote"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/attach"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/explain"
	"github.com/rxvision/rxvision/cmd/internal/jobcmd"
	"github.com/rxvision/rxvision/cmd/internal/jobfiles"
	"github.com/rxvision/rxvision/cmd/internal/project"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/jobgen"
)

// A folderRun is one call of `rxvision run`.
type folderRun struct {
	jobcmd.Waiter
	job                        jobgen.Run
	dir, gpus                  string
	requirements, resume       string
	resumeArgs                 string
	data, env, sweep, portList []string
	printJob, detach, queue    bool

	api       *client.Client
	out       *attach.Printer
	code      *project.Folder
	localData map[string]*project.Folder // by name
}

// New returns the command `rxvision run`.
func New() *cobra.Command {
	r := new(folderRun)
	cmd := &cobra.Command{
		Use:   "run [flags] -- COMMAND [ARG...]",
		Short: "Run a command on the cluster, in a copy of this folder",
		Long: `Uploads the folder, installs its Python packages, runs the command as a batch job, and prints its output.
The exit code is the command's. What it writes in its working directory is kept, and follows it to other nodes.

Files in .gitignore and ` + project.IgnoreFile + `, environments and obvious secrets are left out.
So are hidden folders that Git does not track. The home folder is refused.
Ctrl-C asks whether to stop the run or to detach. See also "rxvision job": wait, status, download, retry and stop.`,
		Example: `  rxvision run -- python train.py
  rxvision run --gpus 2 --nodes 2 --spot --data photos=s3://bucket/photos -- torchrun train.py
  rxvision run --sweep lr=0.1,0.01,0.001 --parallel 2 -- python train.py --lr {lr}
  rxvision run --gpus 1 --port 8888 -- jupyter lab`,
		Args: cobra.MinimumNArgs(1),
		RunE: r.run,
	}

	f := cmd.Flags()
	f.SetInterspersed(false)
	f.StringVar(&r.job.Name, "name", "", "ID of the new job (default: the folder's name with a random suffix)")
	f.StringVar(&r.dir, "dir", ".", "folder with the code")
	f.StringVar(&r.requirements, "requirements", "",
		`file that lists the Python packages, or "none" (default: uv.lock, requirements.txt or pyproject.toml)`)
	f.StringVar(&r.job.Image, "image", "", "container image to run in, which must have the packages")
	f.StringArrayVar(&r.data, "data", nil,
		"data to appear as a folder, as [NAME=]SOURCE: a local folder, s3://BUCKET/PREFIX or job/RUN; repeatable")
	f.StringVar(&r.resume, "resume", "", "earlier run, or RUN/ITEM of a sweep, whose files this one starts with")
	f.StringVar(&r.resumeArgs, "resume-args", "",
		`arguments to add when files were restored, such as "--resume {checkpoint}"`)
	f.StringVar(&r.job.ResumeIf, "resume-if", "",
		`path that must be restored for --resume-args, such as "runs/*/last.pt" (default: any file but logs and reports)`)
	f.StringArrayVar(&r.job.Scratch, "scratch", nil,
		"folder that is never stored, such as an unpacked data set; repeatable")
	f.StringVar(&r.gpus, "gpus", "0", "GPUs on each node, or a share of one such as 0.5")
	f.IntVar(&r.job.Nodes, "nodes", 1, "copies of the command that start together, with PyTorch's variables for ranks")
	f.IntVar(&r.job.CPU, "cpu", 500, "CPU to reserve on each node, in MHz; the command may use more")
	f.IntVar(&r.job.MemoryMiB, "memory", 4096, "memory on each node, in MiB")
	f.IntVar(&r.job.Priority, "priority", 0, "priority, from 1 to 100 (default 50)")
	f.StringArrayVar(&r.sweep, "sweep", nil,
		"values for {NAME} in the command, as NAME=A,B,C or NAME=1..5; repeat it for all combinations")
	f.IntVar(&r.job.Parallel, "parallel", 0, "items of the sweep that run at a time (default: no limit)")
	f.DurationVar(&r.job.StuckAfter, "stuck-after", time.Hour,
		"time without output, saves or metrics that raises an event and an alert; 0 is the default with --port")
	f.BoolVar(&r.job.RestartStuck, "restart-stuck", false, "restart the run from its last files if it is stuck")
	f.StringArrayVar(&r.portList, "port", nil, "port of the command to reach from here, as [LOCAL:]PORT; repeatable")
	r.addJobFlags(cmd)
	return cmd
}

// addJobFlags adds the flags that `rxvision batch` has too. It must be called after all others are added.
func (r *folderRun) addJobFlags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringArrayVar(&r.env, "env", nil, "environment variable, as NAME=VALUE, or NAME for its value here; repeatable")
	f.StringArrayVar(&r.job.Secrets, "secrets", nil,
		"path of a stored variable, such as nomad/jobs, whose items become environment variables; repeatable")
	f.BoolVar(&r.job.Spot, "spot", false, "allow spot nodes")
	f.StringVar(&r.job.NodePool, "node-pool", "", "node pool to run in (default: the namespace's)")
	f.BoolVar(&r.queue, "queue", false, "submit even if no existing node fits, as for a pool that grows on demand")
	f.StringArrayVar(&r.job.After, "after", nil, "job that must succeed first; repeatable")
	f.BoolVar(&r.printJob, "print", false, "upload the folders, and print the job file instead of submitting it")
	f.BoolVar(&r.detach, "detach", false, "print the run's name, and return as soon as it is registered")
	f.VisitAll(func(flag *pflag.Flag) { // agents on this host may use variables of the same names
		_ = f.SetAnnotation(flag.Name, cli.NotFromEnv, []string{}) // cannot fail: the flag exists
	})
	r.Add(cmd)
	connect.AddNamespace(cmd, &r.job.Namespace)
}

func (r *folderRun) connect(cmd *cobra.Command) (err error) {
	r.out = &attach.Printer{Err: cmd.ErrOrStderr()}
	r.job.Namespace = cmp.Or(connect.Namespace(r.job.Namespace), cluster.DefaultNamespace)
	r.api, err = r.ClientIn(r.job.Namespace)
	return err
}

func (r *folderRun) run(cmd *cobra.Command, command []string) (err error) {
	ctx := cmd.Context()
	r.job.Command = command
	if r.portList != nil && !cmd.Flags().Changed("stuck-after") {
		r.job.StuckAfter = 0
	}
	if err := r.connect(cmd); err != nil {
		return err
	}

	// Everything that can be refused comes before the upload.
	for _, step := range []func() error{r.readFlags, r.readData, r.readCode} {
		if err := step(); err != nil {
			return err
		}
	}
	region, err := r.api.Region(ctx)
	if err != nil {
		return err
	}
	r.job.Bridge = r.portList != nil && !region.SingleUser // which keeps the port from the node's other tenants
	if r.Ports, err = jobcmd.ListenOnPorts(r.portList, region.SingleUser && isLoopbackURL(r.api.Addr())); err != nil {
		return err
	}
	defer jobcmd.ClosePorts(r.Ports)
	if err := r.chooseName(ctx, r.code.Name()); err != nil {
		return err
	}
	if err := r.chooseDriver(ctx, r.drivers(region.SingleUser)); err != nil {
		return err
	}
	if err := r.checkStored(ctx); err != nil {
		return err
	}

	if err := r.uploadAll(ctx); err != nil {
		return err
	}
	return r.submit(cmd)
}

// submit registers the job and follows it, or does what the flags ask for instead.
func (r *folderRun) submit(cmd *cobra.Command) error {
	plan := &apitype.DeployPlan{HCL: r.job.HCL()}
	if r.printJob {
		return r.Print(cmd, map[string]string{"HCL": plan.HCL}, "%s", strings.TrimSpace(plan.HCL))
	}
	registered, err := r.api.RegisterPlan(cmd.Context(), plan)
	if err != nil {
		return err
	}
	if r.detach {
		result := map[string]string{"ID": r.job.Name, "Namespace": r.job.Namespace, "EvalID": registered.EvalID}
		return r.Print(cmd, result, "%s", r.job.Name)
	}
	r.out.Notice("submitted as %s", r.job.Name)
	return r.Wait(cmd, r.api, r.job.Name)
}

func isLoopbackURL(address string) bool {
	u, err := url.Parse(address)
	return err == nil && (u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback())
}

var (
	variableName = regexp.MustCompile(`^[A-Za-z_]\w*$`)
	secretName   = regexp.MustCompile(`(?i)SECRET|PASSWORD|TOKEN$|API_KEY`)
)

func (r *folderRun) readJobFlags() error {
	if err := r.job.SetGPUs(r.gpus); err != nil {
		return fmt.Errorf("--gpus %q: %w", r.gpus, err)
	}
	r.job.Env = map[string]string{}
	for _, entry := range r.env {
		name, value, found := strings.Cut(entry, "=")
		if !found {
			value, found = os.LookupEnv(name)
		}
		if !found || !variableName.MatchString(name) {
			return fmt.Errorf("--env %q: use NAME=VALUE, or the name of a variable that is set here", name)
		}
		if secretName.MatchString(name) {
			r.out.Notice("warning: all who may read the job can read %s; --secrets keeps it out of the job", name)
		}
		r.job.Env[name] = value
	}
	return nil
}

func (r *folderRun) readFlags() (err error) {
	if strings.TrimSpace(r.job.Command[0]) == "" {
		return errors.New("the command is empty")
	}
	if err := r.readJobFlags(); err != nil {
		return err
	}
	needsLauncher := r.job.Nodes > 1 && r.job.MilliGPUs > 1000
	if needsLauncher && strings.HasPrefix(filepath.Base(r.job.Command[0]), "python") {
		r.out.Notice("the command runs once on each node: use torchrun, unless it starts a process for each GPU itself, " +
			"as Lightning does")
	}
	if err := r.job.SetSweep(r.sweep); err != nil {
		return fmt.Errorf("--sweep: %w", err)
	}
	if r.job.ResumeArgs, err = shellquote.Split(r.resumeArgs); err != nil {
		return fmt.Errorf("--resume-args %q: %w", r.resumeArgs, err)
	}
	if r.resume != "" {
		r.job.Workspace.Resume = cluster.JobPrefix + r.resume
	}
	if r.job.Image != "" && cmp.Or(r.requirements, "none") != "none" {
		return errors.New("--requirements does not apply to --image: install the packages in the image")
	}
	return r.job.Check()
}

// readData sets the sources of data, and lists the files of the local ones. Those get their references later.
func (r *folderRun) readData() error {
	r.localData = map[string]*project.Folder{}
	for _, entry := range r.data {
		var d cluster.DataSource
		var named bool
		if d.Name, d.Source, named = strings.Cut(entry, "="); !named || strings.Contains(d.Name, "://") {
			d.Source = entry
			d.Name, _, _ = strings.Cut(path.Base(d.Location()), "@")
		}
		_, statErr := os.Stat(d.Location())
		isRemote := strings.HasPrefix(d.Source, "s3:") || (statErr != nil && !d.InBucket())
		switch {
		case !cluster.ValidFolderName(d.Name):
			return fmt.Errorf("--data: %q cannot be the folder's name: write NAME=SOURCE, with a plain NAME", d.Name)
		case slices.ContainsFunc(r.job.Workspace.Data, func(other cluster.DataSource) bool { return other.Name == d.Name }):
			return fmt.Errorf("--data: two sources have the name %q: write NAME=SOURCE", d.Name)
		case isRemote && strings.ContainsAny(d.Source, " \t\n"):
			return fmt.Errorf("--data %s: write a space as %%20", d.Name)
		case !isRemote && strings.Contains(d.Source, "://"):
			return fmt.Errorf("--data %s: use a local folder, s3://BUCKET/PREFIX, s3::https://HOST/BUCKET/PREFIX or job/RUN",
				d.Name)
		case !isRemote:
			folder, err := project.ScanData(d.Location())
			if err != nil {
				return fmt.Errorf("--data %s: %w", d.Name, err)
			}
			r.localData[d.Name] = folder
		}
		r.job.Workspace.Data = append(r.job.Workspace.Data, d)
	}
	return nil
}

func (r *folderRun) readCode() (err error) {
	if r.code, err = project.ScanCode(r.dir, slices.Collect(maps.Values(r.localData))); err != nil {
		return err
	}
	var dataNames []string
	for _, d := range r.job.Workspace.Data {
		if r.code.Has(d.Name) {
			return fmt.Errorf("the code also has %q: give the data another name, or add /%[1]s to %s", d.Name,
				project.IgnoreFile)
		}
		dataNames = append(dataNames, d.Name)
	}
	if err := r.code.CheckCommand(r.job.Command, dataNames); err != nil {
		return err
	}

	switch w := &r.job.Workspace; {
	case r.requirements == "" && r.job.Image == "":
		w.Python = r.code.Requirements()
	case r.requirements != "" && r.requirements != "none":
		w.Python = filepath.Clean(r.requirements)
		if err := r.code.Require(w.Python); err != nil {
			return fmt.Errorf("--requirements: %w", err)
		}
	}
	r.job.Meta = map[string]string{jobcmd.MetaCommit: r.code.Commit()}
	if r.job.Workspace.Python == "uv.lock" {
		return r.code.CheckLock()
	}
	return nil
}

// chooseName makes sure that the run cannot replace a job, or continue the files of an earlier one.
func (r *folderRun) chooseName(ctx context.Context, prefix string) error {
	if r.job.Name == "" {
		r.job.Name = prefix + "-" + strings.ToLower(rand.Text()[:8])
		return nil
	}
	if strings.Contains(r.job.Name, "/") {
		return fmt.Errorf("--name %q: use a name without a slash", r.job.Name)
	}
	_, err := r.api.Job(ctx, r.job.Name)
	if err != nil && cluster.CodeOf(err) != cluster.CodeNotFound {
		return err
	}
	stored, storedErr := r.api.Checkpoints(ctx, r.job.Namespace, r.job.Name)
	if !r.printJob && (err == nil || len(stored) > 0) {
		return fmt.Errorf("job %q or its files exist: choose another name, and add --resume %[1]s to continue it", r.job.Name)
	}
	return storedErr
}

func (r *folderRun) drivers(singleUser bool) []string {
	switch {
	case r.job.Image != "":
		return []string{"docker", "podman"}
	case singleUser:
		return []string{"exec", "raw_exec"}
	}
	return []string{"exec"}
}

// chooseNetwork selects bridge mode if the namespace requires it.
func (r *folderRun) chooseNetwork(ctx context.Context) error {
	var n cluster.Namespace
	err := r.api.Call(ctx, http.MethodGet, []string{"namespace", r.job.Namespace}, nil, nil, &n)
	if code := cluster.CodeOf(err); code == cluster.CodeNotFound || code == cluster.CodeForbidden {
		return nil // the trial in chooseDriver reports these, in words that fit a job
	} else if err != nil {
		return fmt.Errorf("read the namespace %q: %w", r.job.Namespace, err)
	}
	r.job.Bridge = r.job.Bridge || jobgen.NeedsBridge(&n)
	return nil
}

// chooseDriver selects a network, and the first driver with which the run fits on the nodes, if they were empty.
func (r *folderRun) chooseDriver(ctx context.Context, drivers []string) error {
	if err := r.chooseNetwork(ctx); err != nil {
		return err
	}

	trial := r.job
	trial.Workspace = cluster.Workspace{}
	trial.After = nil
	trial.Items = nil
	trial.Parallel = 0
	trial.Driver = drivers[0]
	job, err := r.api.ParseJob(ctx, trial.HCL(), "")
	if err != nil {
		return err
	}
	var best *cluster.Explanation
	for _, driver := range drivers {
		job.TaskGroups[0].Tasks[0].Driver = driver
		x, err := r.api.WhatIf(ctx, r.job.Namespace, job)
		if err != nil && best == nil {
			return err
		}
		if err == nil && (best == nil || unfitNodes(x.Explanation) < unfitNodes(best)) {
			best = x.Explanation
			r.job.Driver = driver
		}
		if unfitNodes(best) == 0 {
			break
		}
	}

	if unfitNodes(best) > 0 && !r.queue && !r.printJob {
		return unfitError(strings.Join(explain.WhyWaiting(best, true), "\n"))
	}
	if r.job.Driver == "raw_exec" {
		r.out.Notice("the run is not isolated, because `rxvision dev` lacks root: it can read and change your files")
	}
	return nil
}

// An unfitError holds the reasons why a run fits on no node.
type unfitError string

func (why unfitError) Error() string {
	return "the run cannot start on any existing node:\n" + string(why) +
		"\nIf the nodes are too small, lower --gpus, --nodes, --memory or --cpu. To wait for new nodes, add --queue."
}

// unfitNodes returns 0 if the only group of a job can start at some time. Otherwise, it returns a number that grows
// with the nodes that lack its driver.
func unfitNodes(x *cluster.Explanation) int {
	if len(x.Groups) == 0 || x.Groups[0].Start == nil || !x.Groups[0].Start.Never {
		return 0
	}
	n := 1
	for _, f := range x.Groups[0].Filters {
		if f.Code == cluster.FilterMissingDrivers {
			n += f.Nodes
		}
	}
	return n
}

// checkStored looks at the secrets and the earlier runs that the run names. The servers decide what it may read.
func (r *folderRun) checkStored(ctx context.Context) error {
	for _, name := range r.job.Secrets {
		err := r.api.Call(ctx, http.MethodGet, append([]string{"var"}, strings.Split(name, "/")...), nil, nil, nil)
		if cluster.CodeOf(err) == cluster.CodeNotFound {
			return fmt.Errorf("--secrets: namespace %q has no variable %q: see `nomad var put`", r.job.Namespace, name)
		}
	}

	for _, ref := range r.job.Workspace.Inputs() {
		l, _ := cluster.ParseLocation(ref)
		name, id := l.Name, l.Version
		job, group, _ := strings.Cut(name, "/")
		if id != "" || job == "" {
			continue
		}
		list, _ := r.api.Checkpoints(ctx, r.job.Namespace, job)
		list = slices.DeleteFunc(list, func(c apitype.Checkpoint) bool { return group != "" && group != c.Group })
		if n := len(list); n > 1 && list[n-1].Kind == cluster.KindFailed {
			r.out.Notice("warning: %s ended right after a write, so an earlier state of its files is used. "+
				"For the last one, which may be half written, name %[1]s@%s", name, list[n-1].ID)
		}
	}
	return nil
}

func (r *folderRun) uploadAll(ctx context.Context) (err error) {
	w := &r.job.Workspace
	if w.Code, err = r.upload(ctx, "code", r.code); err != nil {
		return err
	}
	return r.uploadData(ctx)
}

func (r *folderRun) uploadData(ctx context.Context) error {
	w := &r.job.Workspace
	for i, d := range w.Data {
		if folder := r.localData[d.Name]; folder != nil {
			ref, err := r.upload(ctx, "data, which appears as ./"+d.Name, folder)
			if err != nil {
				return err
			}
			w.Data[i].Source = ref + strings.TrimPrefix(d.Source, d.Location())
		}
	}
	return nil
}

func (r *folderRun) upload(ctx context.Context, what string, folder *project.Folder) (string, error) {
	for _, line := range folder.LeftOut() {
		r.out.Notice("left out: %s", line)
	}

	bar := show.Bar(r.out.Err, "==> uploading")
	ref, sent, err := folder.Upload(ctx, r.api, func(done, total int64) { bar.Set(min(done, total-1), total) })
	bar.Clear()
	if err != nil {
		return "", fmt.Errorf("nothing was submitted, because the upload of %s failed: %w", folder.Dir, err)
	}
	r.out.Notice("%s: %s, %s; uploaded %s", what, errtext.Count(folder.Regular, "file"),
		cli.FormatBytes(folder.Bytes), cli.FormatBytes(sent))
	return ref, nil
}

// downloadResult writes the files of a job that has succeeded into a new or empty folder. The job has one allocation.
// The label names the files in messages.
func (r *folderRun) downloadResult(cmd *cobra.Command, id, label, dir string) error {
	list, err := r.api.Checkpoints(cmd.Context(), r.job.Namespace, id)
	if err != nil {
		return err
	}
	job, err := jobcmd.FindJob(cmd.Context(), r.api, id, 0)
	if err != nil {
		return err
	}
	if err := jobfiles.CheckStored(cmd.ErrOrStderr(), job.Allocations, ""); err != nil {
		return err
	}
	if len(list) == 0 || list[len(list)-1].Kind != cluster.KindFinal {
		return fmt.Errorf("the files of job %s were not stored: see `rxvision job status %[1]s`", id)
	}

	files := list[len(list)-1]
	files.Name = label
	_, err = jobfiles.Download(cmd, r.api, files, dir, 0)
	return err
}
