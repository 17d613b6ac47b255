package modelcmd

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/modelfiles"
	"github.com/rxvision/rxvision/cmd/internal/project"
	"github.com/rxvision/rxvision/cmd/internal/runcmd"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/inference/engine"
)

// This file makes the versions that bring their own server.

// checkCommandIsRepeated refuses a folder without a command, if the served version has the user's own. Otherwise the
// weights in an application's folder would replace the application.
func (p *pusher) checkCommandIsRepeated() error {
	if p.served == nil || p.served.Engine != engine.Command || p.server.requested() {
		return nil
	}
	isFolderOfRun := modelfiles.InRun(p.address) && filepath.Ext(p.address) == ""
	if !isLocalFolder(p.address) && !isFolderOfRun {
		return nil
	}
	line := show.ShellWords([]string{p.name, p.address}) + " -- " + show.ShellWords(p.served.Command)
	return fmt.Errorf("the command is missing: each version of %s has its own, so repeat it with its flags:\n"+
		"  rxvision model deploy %s\nTo serve the model without it, name its file or add --engine",
		p.name, cli.Escape(line))
}

// pushCode pushes a local folder with the user's command.
func (p *pusher) pushCode() (*cluster.ModelVersion, error) {
	o, err := p.server.read(p.notices)
	if err != nil {
		return nil, err
	}
	code, err := project.ScanServer(p.address)
	if err != nil {
		return nil, err
	}
	if p.folders.requested() {
		names, err := p.folders.Select(code.Names())
		if err != nil {
			return nil, err
		}
		code.Keep(names)
	}
	if err := code.CheckCommand(o.Args, nil); err != nil {
		return nil, err
	}
	if o.Packages, err = p.server.python.For(code, o.Args, o.Image, p.notices); err != nil {
		return nil, err
	}

	files, err := modelfiles.InDir(code.Dir, code.Names())
	if err != nil {
		return nil, err
	}
	plan, err := p.choose(files, o)
	if err != nil {
		return nil, err
	}
	return p.pushPlan(plan, files, code)
}

// pushForEngine pushes files for the server that the user or the table of engines chooses. notConverted is the reason
// why they are not exported to ONNX, if there is one.
func (p *pusher) pushForEngine(files *modelfiles.Listing, notConverted error) (*cluster.ModelVersion, error) {
	o, err := p.server.read(p.notices)
	if err != nil {
		return nil, err
	}
	if p.server.hasCommand() {
		if files.Run != nil {
			p.notices.Notice("the command gets only what the run has written, and not the run's code")
		}
		if o.Packages, err = p.findPackages(files, o); err != nil {
			return nil, err
		}
	}

	plan, err := p.choose(files, o)
	switch isUnknown := errors.Is(err, errNoEngine); {
	case isUnknown && notConverted != nil:
		return nil, fmt.Errorf("%w. It cannot be converted, because %w", err, notConverted)
	case isUnknown && p.folders.requested():
		return nil, fmt.Errorf("no engine recognizes the selected files of %s: for the ONNX worker, name the model's "+
			"file or folder without --include and --exclude", p.address)
	case isUnknown && files.IsFile:
		return p.pushONNX(files) // an ONNX file may have any name
	case err != nil:
		return nil, err
	}

	list := plan.Program.Packages.File
	if _, isAdded := plan.Added[list]; isAdded || list == "" {
		return p.pushPlan(plan, files, nil)
	}
	if !isLocalFolder(p.address) { // a job cannot run in these files
		added, err := p.readPackageLists(files, list)
		if err != nil {
			return nil, err
		}
		maps.Copy(added, plan.Added)
		plan.Added = added
		return p.pushPlan(plan, files, nil)
	}
	code, err := project.ScanServer(p.address)
	if err != nil {
		return nil, err
	}
	return p.pushPlan(plan, files, code)
}

var errNoEngine = errors.New("it has no ONNX file, and no engine recognizes it: export the model to ONNX, or add its " +
	"server's command, such as `-- uvicorn app:api --port {port}`")

func (p *pusher) choose(files *modelfiles.Listing, o engine.Options) (*engine.Plan, error) {
	if gpus := p.job.Resources.GPUs; gpus != nil {
		o.GPUs = *gpus
	}
	plan, err := engine.Choose(p.cmd.Context(), engine.Source{Files: files.Files, Read: files.Read}, o)
	if err != nil || plan == nil {
		return nil, fmt.Errorf("%s: %w", p.address, cmp.Or(err, errNoEngine))
	}
	return plan, nil
}

// readPackageLists returns the text of the named file, and of the others that may describe the packages.
func (p *pusher) readPackageLists(files *modelfiles.Listing, named string) (map[string]string, error) {
	const maxBytes = 160 << 10 // they are part of the request

	lists := map[string]string{}
	var total int64
	for _, f := range files.Files {
		if f.Path != named && !project.DescribesPackages(f.Path) {
			continue
		}
		total += f.Size
		if total > maxBytes {
			return nil, fmt.Errorf("the lists of packages in %s exceed %s with %q: leave some out with --exclude, or "+
				"download the folder and use that", p.address, cli.FormatBytes(maxBytes), f.Path)
		}
		text, err := files.Head(p.cmd.Context(), f.Path, f.Size)
		if err != nil {
			return nil, err
		}
		lists[f.Path] = string(text)
	}
	return lists, nil
}

// findPackages returns the packages of a command whose files are not a local folder, by the same rules.
func (p *pusher) findPackages(files *modelfiles.Listing, o engine.Options) (none cluster.PythonRequest, _ error) {
	lists, err := p.readPackageLists(files, o.Packages.File)
	if err != nil {
		return none, err
	}
	if _, found := lists[o.Packages.File]; !found && o.Packages.File != "" {
		return none, fmt.Errorf("--requirements: %s has no file %q", p.address, o.Packages.File)
	}
	dir, err := os.MkdirTemp("", "rxvision-packages-")
	if err != nil {
		return none, err
	}
	defer os.RemoveAll(dir)

	for name, text := range lists {
		file := filepath.Join(dir, filepath.Clean("/"+name))
		if err := os.MkdirAll(filepath.Dir(file), 0o700); err != nil {
			return none, err
		}
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			return none, err
		}
	}
	code, err := project.ScanServer(dir)
	if err != nil {
		return none, err
	}
	return p.server.python.For(code, o.Args, o.Image, p.notices)
}

// pushPlan checks a plan, uploads its files, and follows the job that makes the version. If code is not nil, the job
// runs in that folder.
func (p *pusher) pushPlan(
	plan *engine.Plan, files *modelfiles.Listing, code *project.Folder,
) (*cluster.ModelVersion, error) {
	if p.folders.files {
		return nil, errors.New("--files stores a version without a server: remove it, or --engine and the command")
	}
	if err := p.checkNoParameters(); err != nil {
		return nil, err
	}
	files.Keep(plan.Files)
	if err := cluster.ValidFolder(files.Files); err != nil {
		return nil, fmt.Errorf("%s: %w", p.address, err)
	}
	for _, line := range append([]string{plan.Summary}, plan.Notices...) {
		p.notices.Notice("%s", line)
	}
	if warning := addressWarning(plan.Program.Command); warning != "" {
		p.notices.Notice("warning: %s", warning)
	}
	if dropped := p.server.dropped(p.served, &plan.Program); len(dropped) > 0 {
		p.notices.Notice("warning: the served version has %s, and the new one does not", strings.Join(dropped, ", "))
	}

	req := &apitype.PackageRequest{
		Model: p.name, Program: plan.Program, Added: plan.Added, Source: files.Source, Description: p.opts.Description,
		JobID: p.opts.JobID, AllocID: p.opts.AllocID,
	}
	api := p.inOwner()
	switch {
	case code != nil:
		code.Keep(plan.Files)
	case files.Run != nil:
		api = p.api // the servers refuse a run outside the model's namespace
		req.Location = files.Run.Folder.String()
		req.Paths = plan.Files
	default:
		req.Files = files.Files
	}
	job := p.job
	job.Package = req

	// Everything that can be refused comes before the files are read.
	if p.deploys() {
		if err := p.checkDeploy(&plan.Program); err != nil {
			return nil, err
		}
	}
	if _, err := runcmd.Check(p.cmd.Context(), api, &job); err != nil {
		return nil, err
	}
	if req.Files != nil {
		folder, err := p.hashed(files)
		if err != nil {
			return nil, err
		}
		req.Files = folder.Files
		progress := show.Bar(p.cmd.ErrOrStderr(), "push "+p.name).Set
		if err := p.api.UploadFolder(p.cmd.Context(), p.name, p.opts, *folder, progress); err != nil {
			return nil, err
		}
	}

	v, err := runcmd.Package(p.cmd, api, &job, code)
	if err == nil {
		printVersion(p.out, v)
	}
	return v, err
}

var (
	anyAddress = regexp.MustCompile(`[ =]0\.0\.0\.0\b`)
	fixedPort  = regexp.MustCompile(`(--port[ =]|(localhost|127\.0\.0\.1|0\.0\.0\.0|\{host\}| ):)\d+\b`)
)

// addressWarning returns why the proxy will probably not reach a command's server, or "".
func addressWarning(command []string) string {
	line := strings.Join(command, " ")
	if fixedPort.MatchString(line) && !strings.Contains(line, "{port}") {
		return "a server on a fixed port never becomes ready: use {host} and {port} in the command"
	}
	if anyAddress.MatchString(line) {
		return `a server on 0.0.0.0 fails with "address already in use": use {host} in the command`
	}
	return ""
}

// dropped returns the settings of the old program, which may be nil, whose flags were probably forgotten.
func (s *serverFlags) dropped(old, now *cluster.ModelProgram) (flags []string) {
	if old == nil || old.Engine != now.Engine {
		return nil
	}
	for name, values := range map[string][2]string{
		"image": {old.Image, now.Image}, "health": {old.Health, now.Health}, "paths": {old.Paths, now.Paths},
	} {
		if values[0] != values[1] && !s.set.Changed(name) {
			flags = append(flags, fmt.Sprintf("--%s %q", name, values[0]))
		}
	}
	for name := range old.Env {
		if _, isKept := now.Env[name]; !isKept {
			flags = append(flags, "--env "+name)
		}
	}
	if old.Trial != nil && now.Trial == nil {
		flags = append(flags, "--trial")
	}
	slices.Sort(flags)
	return flags
}

// printDetails prints the server of a version, and the run that it came from.
func printDetails(w io.Writer, v *cluster.ModelVersion) error {
	var rows [][]string
	add := func(name, value string) {
		if value != "" {
			rows = append(rows, []string{name, show.Printable(value)})
		}
	}
	if p := v.Program(); p != nil {
		add("engine", p.Engine)
		add("command", show.ShellWords(p.Command))
		add("image", p.Image)
		add("packages", p.Packages.File)
		add("protocol", p.Protocol)
		add("paths", p.Paths)
	}
	if o := v.Origin; o != nil && (o.Commit != "" || len(o.Data) > 0) {
		add("run", o.JobID)
		add("commit", o.Commit)
		for _, d := range o.Data {
			add("data", strings.TrimSuffix(d.Name+"="+d.Location()+"/"+d.Path, "/"))
		}
	}

	if rows == nil {
		return nil
	}
	fmt.Fprintln(w)
	return show.Table(w, "DETAIL (LATEST)|VALUE", rows)
}
