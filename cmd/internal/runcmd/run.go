package runcmd

import (
	"context"
	"errors"
	"fmt"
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

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/attach"
	"github.com/rxvision/rxvision/cmd/internal/connect"
	"github.com/rxvision/rxvision/cmd/internal/jobcmd"
	"github.com/rxvision/rxvision/cmd/internal/project"
)

// userJobFlags holds the flags that `rxvision run` and `rxvision batch` share.
type userJobFlags struct {
	jobFlags
	job apitype.JobRequest
	env []string
}

// add adds the flags. It must be called after the command's own are added.
func (u *userJobFlags) add(cmd *cobra.Command, o *apitype.JobOptions, defaultMemory string) {
	f := cmd.Flags()
	f.StringArrayVar(&u.env, "env", nil, "environment variable, as NAME=VALUE, or NAME for its value here; repeatable")
	f.StringArrayVar(&o.Secrets, "secrets", nil,
		"path of a stored variable, such as nomad/jobs, whose items become environment variables; repeatable")
	f.StringArrayVar(&o.After, "after", nil, "job that must succeed first; repeatable")
	u.addModes(f)
	AddResourceFlags(f, &u.job, defaultMemory)
	u.Add(cmd)
	connect.AddNamespace(cmd, &u.namespace)
}

var secretName = regexp.MustCompile(`(?i)SECRET|PASSWORD|TOKEN$|API_KEY`)

// ReadEnv returns the variables of --env.
func ReadEnv(entries []string, out *attach.Printer) (map[string]string, error) {
	env := map[string]string{}
	for _, entry := range entries {
		name, value, found := strings.Cut(entry, "=")
		if !found {
			value, found = os.LookupEnv(name)
		}
		if !found {
			return nil, fmt.Errorf("--env %q: use NAME=VALUE, or the name of a variable that is set here", name)
		}
		if secretName.MatchString(name) {
			out.Notice("warning: all who may read the job can read %s; --secrets keeps it out of the job", name)
		}
		env[name] = value
	}
	return env, nil
}

// runFlags holds the flags of `rxvision run`.
type runFlags struct {
	userJobFlags
	request                apitype.RunRequest
	python                 PythonFlags
	dir, resumeArgs        string
	data, mounts, portList []string
	terminal               bool
}

// New returns the command `rxvision run`.
func New() *cobra.Command {
	r := new(runFlags)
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
  rxvision run -it -- python -m pdb train.py
  rxvision run --gpus 1 --port 8888 -- jupyter lab`,
		Args: cobra.MinimumNArgs(1),
		RunE: r.run,
	}

	f := cmd.Flags()
	f.SetInterspersed(false)
	f.StringVar(&r.request.Name, "name", "", "ID of the new job (default: the folder's name with a random suffix)")
	f.StringVar(&r.dir, "dir", ".", "folder with the code")
	r.python.Add(f)
	f.BoolVar(&r.request.CPUFallback, "cpu-fallback", false, "start even if PyTorch cannot use the run's GPUs")
	f.StringVar(&r.request.Image, "image", "", "container image to run in, which must have the packages")
	f.StringArrayVar(&r.data, "data", nil,
		"data to appear as a folder, as [PATH=]SOURCE: a local folder, s3://BUCKET/PREFIX or job/RUN/PATH; repeatable")
	f.StringArrayVar(&r.mounts, "mount", nil,
		"host volume to appear as a folder, as [PATH=]VOLUME[/FOLDER], read-only unless :rw follows; repeatable")
	f.StringVar(&r.request.Resume, "resume", "", "earlier run, or RUN/ITEM of a sweep, whose files this one starts with")
	f.StringVar(&r.resumeArgs, "resume-args", "",
		`arguments to add when files were restored, such as "--resume {checkpoint}"`)
	f.StringVar(&r.request.ResumeIf, "resume-if", "",
		`path that must be restored for --resume-args, such as "runs/*/last.pt" (default: any file but logs and reports)`)
	f.StringArrayVar(&r.request.Scratch, "scratch", nil,
		"folder that is never stored, such as an unpacked data set; repeatable")
	f.IntVar(&r.request.Nodes, "nodes", 1, "copies of the command that start together, with PyTorch's variables for ranks")
	f.BoolVar(&r.request.HostNetwork, "host-network", false,
		"use the node's network, where other teams can reach the command; a team needs an operator's grant")
	f.IntVar(&r.request.Priority, "priority", 0, "priority, from 1 to 100 (default 50)")
	f.BoolVar(&r.request.NoBorrow, "no-borrow", false, noBorrowHelp)
	f.DurationVar(&r.request.TimeLimit, "time", 0, timeHelp)
	f.StringArrayVar(&r.request.Sweep, "sweep", nil,
		"values for {NAME} in the command, as NAME=A,B,C or NAME=1..5; repeat it for all combinations")
	f.IntVar(&r.request.Parallel, "parallel", 0, "items of the sweep that run at a time (default: no limit)")
	f.DurationVar(&r.request.StuckAfter, "stuck-after", time.Hour,
		"time without output, saves or metrics that raises an event and an alert; 0 is the default with --port or -i")
	f.BoolVar(&r.request.RestartStuck, "restart-stuck", false, "restart the run from its last files if it is stuck")
	f.StringArrayVar(&r.portList, "port", nil, "port of the command to reach from here, as [LOCAL:]PORT; repeatable")
	f.BoolVarP(&r.request.Interactive, "interactive", "i", false,
		"connect the command to this standard input; the run then ends with this command")
	f.BoolVarP(&r.terminal, "tty", "t", false, "like --interactive, and give the command a terminal, as for breakpoint()")
	r.add(cmd, &r.request.JobOptions, "4G, or up to 16G for each GPU")
	return cmd
}

func (r *runFlags) run(cmd *cobra.Command, command []string) error {
	s, err := r.connect(cmd)
	if err != nil {
		return err
	}
	req := &r.request
	req.Command = command
	req.Listens = r.portList != nil
	req.Interactive = req.Interactive || r.terminal
	unattended := r.detach || r.printJob || r.JSON
	if req.Interactive && unattended {
		return errors.New("-i and -t keep the run connected to this command: leave out --detach, --print and --json")
	}
	if (req.Listens || req.Interactive) && !cmd.Flags().Changed("stuck-after") {
		req.StuckAfter = 0
	}
	if req.Nodes < 1 {
		return fmt.Errorf("--nodes is %d: use 1 or more", req.Nodes)
	}
	if req.Env, err = ReadEnv(r.env, s.out); err != nil {
		return err
	}
	if req.ResumeArgs, err = shellquote.Split(r.resumeArgs); err != nil {
		return fmt.Errorf("--resume-args %q: %w", r.resumeArgs, err)
	}

	var uploads []upload
	if req.Data, uploads, err = readData(r.data, r.dir); err != nil {
		return err
	}
	if req.Mounts, err = readMounts(r.mounts); err != nil {
		return err
	}
	code, err := readCode(r.dir, req, uploads)
	if err != nil {
		return err
	}
	req.Project = code.Name()
	req.Commit = code.Commit()
	packages, err := r.python.For(code, command, req.Image, s.out)
	if err != nil {
		return err
	}
	req.Requirements = packages.File
	req.Python = packages.Version
	req.Extras = packages.Extras
	req.With = packages.With
	req.Setup = packages.Setup

	if req.Listens {
		sameHost, err := sharesLoopback(cmd.Context(), s.api, req.HostNetwork)
		if err != nil {
			return err
		}
		if s.Ports, err = jobcmd.ListenOnPorts(r.portList, sameHost); err != nil {
			return err
		}
		defer jobcmd.ClosePorts(s.Ports)
	}

	r.job.Run = req
	plan, err := s.start(&r.job, slices.Insert(uploads, 0, upload{what: "code", folder: code, location: &req.Code}))
	if plan == nil {
		return err
	}
	if req.Interactive {
		user := attach.NewUser(cmd.InOrStdin(), cmd.OutOrStdout(), cmd.ErrOrStderr())
		user.WantsTerminal = r.terminal
		return s.Interact(cmd, s.api, plan.JobID, user)
	}
	return s.Wait(cmd, s.api, plan.JobID)
}

func isLoopbackURL(address string) bool {
	u, err := url.Parse(address)
	return err == nil && (u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback())
}

// readData returns the sources of --data, and the uploads for the local ones. The code is in dir.
func readData(entries []string, dir string) (sources []cluster.DataSource, uploads []upload, _ error) {
	sources = make([]cluster.DataSource, len(entries))
	for i, entry := range entries {
		name, source, named := strings.Cut(entry, "=")
		named = named && !strings.Contains(name, "://")
		if !named {
			source = entry
		}
		place, _, _ := strings.Cut(source, "#")
		location, err := locate(place)
		if err != nil {
			return nil, nil, fmt.Errorf("--data: %w", err)
		}

		switch {
		case named:
			name = path.Clean(name)
		case location == "":
			name = defaultPath(place, dir)
		default:
			name, _, _ = strings.Cut(path.Base(place), "@")
		}
		sources[i] = cluster.DataSource{Name: name, Source: location + strings.TrimPrefix(source, place)}
		if location != "" {
			continue
		}

		folder, err := project.ScanData(place)
		if err != nil {
			return nil, nil, fmt.Errorf("--data %s: %w", name, err)
		}
		what := "data, which appears as " + strings.Replace("./"+name, "./../", "../", 1)
		uploads = append(uploads, upload{what: what, folder: folder, location: &sources[i].Source, share: true})
	}
	return sources, uploads, nil
}

// defaultPath returns where a run sees a local folder. A relative path keeps its place in relation to the code in dir,
// if a run can have that place. Any other folder appears under its last name.
func defaultPath(folder, dir string) string {
	from, _ := filepath.Abs(dir) // the scans report errors
	to, _ := filepath.Abs(folder)
	relative, _ := filepath.Rel(from, to)
	if !filepath.IsAbs(folder) && cluster.CheckFolderPath(relative, nil) == nil {
		return relative
	}
	name, _, _ := strings.Cut(path.Base(folder), "@")
	return name
}

// readMounts parses the values of --mount. The servers check them.
func readMounts(entries []string) (mounts []apitype.Mount, _ error) {
	for _, entry := range entries {
		rest, mode, _ := strings.Cut(entry, ":")
		at, source, named := strings.Cut(rest, "=")
		if !named {
			at, source = path.Base(rest), rest
		}
		volume, folder, _ := strings.Cut(strings.TrimRight(source, "/"), "/")
		if volume == "" || !slices.Contains([]string{"", "ro", "rw"}, mode) {
			return nil, fmt.Errorf("--mount %q: use [PATH=]VOLUME[/FOLDER][:rw], with the name of a host volume", entry)
		}
		mounts = append(mounts, apitype.Mount{Path: path.Clean(at), Volume: volume, Folder: folder, Writable: mode == "rw"})
	}
	return mounts, nil
}

// readCode lists a project without its uploads of data, and checks it against a request's command and data.
func readCode(dir string, req *apitype.RunRequest, data []upload) (*project.Folder, error) {
	var dataFolders []*project.Folder
	for _, u := range data {
		dataFolders = append(dataFolders, u.folder)
	}
	var paths []string
	for _, d := range req.Data {
		paths = append(paths, d.Name)
	}
	for _, m := range req.Mounts {
		paths = append(paths, m.Path)
	}

	code, err := project.ScanCode(dir, dataFolders, paths...)
	if err != nil {
		return nil, err
	}
	return code, code.CheckCommand(req.Command, paths)
}

// sharesLoopback reports whether a run would have the same localhost as this process, as it can under `rxvision dev`.
func sharesLoopback(ctx context.Context, api *client.Client, hostNetwork bool) (bool, error) {
	region, err := api.Region(ctx)
	if err != nil {
		return false, err
	}
	if !region.SingleUser || !isLoopbackURL(api.Addr()) {
		return false, nil
	}

	var n cluster.Namespace
	route := []string{"namespace", api.Namespace()}
	if err := api.Call(ctx, http.MethodGet, route, nil, nil, &n); err != nil {
		return false, err
	}
	isPrivate := n.PrivateByDefault() || n.ForbidsMode(cluster.NetworkHost) != ""
	return hostNetwork || !isPrivate, nil
}
