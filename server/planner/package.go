package planner

import (
	"archive/tar"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"net/url"
	"path"
	"slices"
	"strings"
	"testing/fstest"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/inference/engine"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/tree"
	"github.com/rxvision/rxvision/server/jobspec"
)

const (
	packageMiB   = 2048 // for building source packages
	maxLockBytes = 8 << 20
	maxAdded     = 64 // files
)

// linkSubmitter stands for a model's link to MLflow. No token has this accessor ID.
var linkSubmitter = cluster.Submitter{AccessorID: "mlflow-link"}

// pack returns a job that pins the packages of a model's program. The node installs them, so the command does nothing.
func (s *scope) pack(r *apitype.PackageRequest) (*draft, error) {
	output, err := s.outputTo(r.Model)
	if err != nil {
		return nil, err
	}
	if err := s.checkPackage(r); err != nil {
		return nil, err
	}

	p := r.Program
	g := commandGroup([]string{"true"}, "")
	packages := &apitype.RunRequest{
		Python: p.Packages.Version, Extras: p.Packages.Extras, With: p.Packages.With, Setup: p.Packages.Setup,
	}
	addEnvironment(g.Meta, packages, strings.Clone)
	g.Meta[cluster.MetaPythonLock] = "true"
	if p.Image != "" {
		g.Config = "image = " + literal(p.Image) + "\nentrypoint = [\"true\"]"
	}

	placement := apitype.Resources{NodePool: s.resources.NodePool, Spot: s.resources.Spot}
	d := &draft{drivers: s.programDrivers(&p), output: output, file: jobFile{
		Name: randomName("package-" + r.Model), Requirements: p.Packages.File, Groups: []group{g},
		Resources: withDefaults(placement, batchCPU, packageMiB),
		// conda chooses by the node's driver. The GPUs themselves may all be serving the previous version.
		NeedsCUDA: value(s.resources.GPUs) > 0 && cluster.PythonFormatOf(p.Packages.File) == cluster.FormatConda,
	}}
	if len(r.Added) > 0 {
		files := fstest.MapFS{}
		for name, text := range r.Added {
			files[name] = &fstest.MapFile{Data: []byte(text), Mode: 0o644}
		}
		d.program = &program{folder: "rxvision-package", files: files}
		d.fromUser = true
	} else if strings.HasPrefix(r.Location, cluster.FolderPrefix) {
		d.file.Code = r.Location
	}
	return d, nil
}

func (s *scope) programDrivers(p *cluster.ModelProgram) []string {
	if p.Image != "" {
		return []string{jobspec.DriverDocker, jobspec.DriverPodman}
	}
	return s.commandDrivers()
}

// checkPackage refuses what would otherwise fail only after the job.
func (s *scope) checkPackage(r *apitype.PackageRequest) error {
	m := s.snap.Model(nil, r.Model)
	inRun := strings.HasPrefix(r.Location, cluster.JobPrefix)
	listed := r.Program.Packages.File
	_, isAdded := r.Added[listed]
	switch {
	case m != nil && m.Owner() != s.Namespace:
		return cluster.Errorf(cluster.CodeForbidden, "Permission denied: a version with its own server is code, so it must "+
			"be pushed with %s in the namespace of model %q", acl.SubmitJob, r.Model)
	case !s.ACL.Allow(acl.ReadJob, s.Namespace, ""), inRun && !s.ACL.Allow(acl.ReadFS, s.Namespace, ""):
		return cluster.Errorf(cluster.CodeForbidden, "Permission denied: this needs %s in namespace %q, and %s for the "+
			"files of a run", acl.ReadJob, s.Namespace, acl.ReadFS)
	case s.purpose != ToCheck && (len(r.Files) > 0) == (r.Location != ""):
		return invalid("set either Files or Location")
	case len(r.Added) > maxAdded || len(r.Files)+len(r.Paths) >= cluster.MaxFolderFiles-len(r.Added):
		return invalid("the model has too many files: keep them below %d with --exclude", cluster.MaxFolderFiles)
	case listed != "" && !isAdded && (inRun || len(r.Files)+len(r.Added) > 0):
		return invalid("Added lacks %.100q, which lists the packages", listed)
	}

	added := []cluster.ModelFile{{Path: cluster.NotesDir}}
	for name := range r.Added {
		added = append(added, cluster.ModelFile{Path: name})
	}
	if err := cluster.ValidFolder(added); err != nil {
		return err
	}
	if r.JobID != "" || r.AllocID != "" {
		origin := cluster.ModelOrigin{Namespace: s.Namespace, JobID: r.JobID, AllocID: r.AllocID}
		if err := s.snap.CheckOrigin(origin); err != nil {
			return err
		}
	}
	return checkProgram(&r.Program)
}

// checkProgram checks all but the packages, which the job's parser does.
func checkProgram(p *cluster.ModelProgram) error {
	isPath := func(text string) bool {
		_, err := url.ParseRequestURI(text)
		return err == nil && text[0] == '/'
	}
	inRange := func(n, limit int) bool { return 0 <= n && n <= limit }
	_, isKnown := engine.TraitsOf(p.Engine)
	_, pathsErr := route.ParseServicePaths(p.Paths)
	protocols := []string{cluster.ProtocolHTTP, cluster.ProtocolOpenAI, cluster.ProtocolOIP}

	switch {
	case len(toJSON(p)) > cluster.MaxProgram:
		return invalid("the command, --env and --trial exceed %d KiB together: shorten them", cluster.MaxProgram>>10)
	case !isKnown:
		return invalid("--engine %.40q: use one of %s", p.Engine, strings.Join(engine.Names(), ", "))
	case len(p.Command) == 0 || strings.TrimSpace(p.Command[0]) == "":
		return invalid("the command is empty")
	case p.Image != "" && p.Packages.Installs():
		return invalid("no packages are installed with --image: install them in the image")
	case !slices.Contains(protocols, p.Protocol):
		return invalid("--protocol %.40q: use one of %s", p.Protocol, strings.Join(protocols, ", "))
	case p.Protocol == cluster.ProtocolHTTP && pathsErr != nil:
		return invalid("--paths: %v", pathsErr)
	case p.Health != "" && !isPath(p.Health):
		return invalid("--health %.100q: use a path such as /health", p.Health)
	case p.Trial != nil && !isPath(p.Trial.Path):
		return invalid("--trial %.100q: use a path such as /predict", p.Trial.Path)
	case len(p.Name) > cluster.MaxCheckpointPath || cluster.Printable(p.Name) != p.Name:
		return invalid("the server's name for the model is %.100q: use one short line", p.Name)
	case !inRange(p.Slots, cluster.MaxServerSlots):
		return invalid("--slots %d: use 1 to %d", p.Slots, cluster.MaxServerSlots)
	case !inRange(p.MemoryMiB, maxMemoryMiB) || !inRange(p.GPUMemoryMiB, maxMemoryMiB):
		return invalid("the model needs %d MiB, and %d MiB on GPUs: lower --context or --slots", p.MemoryMiB, p.GPUMemoryMiB)
	}
	for name := range p.Env {
		if !variableName.MatchString(name) {
			return invalid("--env %.80q: use letters, digits and underscores in the name", name)
		}
	}
	return nil
}

// packageKey returns a digest of all that decides a packaged version, apart from the state of the package index.
func (s *scope) packageKey(ctx context.Context, r apitype.PackageRequest) (string, error) {
	var items []tree.Item
	if r.Location != "" {
		files, _, err := locatedFiles(ctx, s.snap, s.planner.Trees, s.Namespace, &r)
		if err != nil {
			return "", err
		}
		items = files.Items()
	}
	r.Location = ""
	return fmt.Sprintf("%x", sha256.Sum256([]byte(toJSON([]any{r, items, value(s.resources.NodePool)})))), nil
}

// locatedFiles returns the regular files in a request's Location, and the ID of the run that has written them, if any.
func locatedFiles(
	ctx context.Context, snap *state.Snapshot, trees Trees, namespace string, r *apitype.PackageRequest,
) (_ *tree.Contents, run string, _ error) {
	all, l, key, err := openTree(ctx, snap, trees, namespace, r.Location)
	if err != nil {
		return nil, "", err
	}
	if l.Path != "" && !all.Select(l.Path) {
		return nil, "", invalid("%s has no folder or file %.200q", l.Root(), l.Path)
	}
	if l.Kind == cluster.LocationJob {
		run = key.JobID
	}

	selected := slices.Sorted(slices.Values(r.Paths))
	isWanted := func(name string) bool {
		_, found := slices.BinarySearch(selected, name)
		return !tree.IsNote(name) && (found || len(selected) == 0)
	}
	for _, f := range all.Files {
		if f.Link != "" && isWanted(f.Path) {
			return nil, "", invalid("%.200q is a link, which a model cannot hold: replace it by its target, or add --exclude",
				f.Path)
		}
	}
	files := all.Renamed(func(name string) (string, bool) { return name, isWanted(name) })
	if len(files.Files) < len(selected) {
		return nil, "", invalid("%.200q lacks some of the model's files", r.Location)
	}
	if len(files.Files)+len(r.Added) >= cluster.MaxFolderFiles {
		return nil, "", invalid("the model has %d files: keep them below %d with --exclude",
			len(files.Files), cluster.MaxFolderFiles)
	}
	return files, run, nil
}

// PackageForLink submits a request for a model's link to MLflow. The job's Output has the given key.
func (p *Planner) PackageForLink(
	ctx context.Context, namespace, key string, r *apitype.PackageRequest,
) (string, error) {
	admit := func(*cluster.Job) ([]string, error) { return nil, nil } // it names nothing outside itself
	c := Caller{Namespace: namespace, ACL: acl.All, Submitter: linkSubmitter, Admit: admit}
	plan, err := p.Plan(ctx, c, &apitype.JobRequest{Package: r}, ToSubmit)
	if err != nil {
		return "", err
	}
	plan.draft.output.Key = key
	job, _, err := plan.submit(ctx)
	return job, err
}

// registerPackage registers the version of a request, with the lock among the results of its job.
func (r *Registrar) registerPackage(
	ctx context.Context, snap *state.Snapshot, j *cluster.Job, req *apitype.PackageRequest, results *tree.Contents,
) (*cluster.ModelVersion, error) {
	added := map[string]string{}
	maps.Copy(added, req.Added)
	program := req.Program
	if program.Packages.Installs() {
		locked, text, err := readLock(ctx, results, program.Packages)
		if err != nil {
			return nil, fmt.Errorf("read the versions of the packages: %w", err)
		}
		program.Packages = locked
		added[locked.File] = text
	}

	files := map[string]cluster.ModelFile{}
	for _, f := range req.Files {
		files[f.Path] = f
	}
	add := func(name string, size int64, body io.Reader) error {
		digest, err := r.Registry.Receive(ctx, req.Model, j.Namespace, size, body)
		files[name] = cluster.ModelFile{Path: name, Digest: digest, Size: size}
		return err
	}
	origin := cluster.ModelOrigin{Namespace: j.Namespace, JobID: req.JobID, AllocID: req.AllocID}
	if req.Location != "" {
		located, run, err := locatedFiles(ctx, snap, r.Trees, j.Namespace, req)
		if err != nil {
			return nil, err
		}
		if err := eachFile(ctx, located, add); err != nil {
			return nil, err
		}
		origin.JobID = cmp.Or(origin.JobID, run)
	}
	for name, text := range added {
		if err := add(name, int64(len(text)), strings.NewReader(text)); err != nil {
			return nil, err
		}
	}

	if snap.CheckOrigin(origin) != nil {
		origin = cluster.ModelOrigin{Namespace: j.Namespace, JobID: j.ID}
	}
	// Copying may have taken long.
	if _, err := r.authorize(r.Store.State().Snapshot(), j); err != nil {
		return nil, err
	}
	manifest := cluster.ModelManifest{Files: slices.Collect(maps.Values(files)), Program: &program}
	return r.Registry.PushManifest(ctx, req.Model, j.Namespace, req.Description, &origin, req.Source, manifest)
}

// readLock returns the request that installs what a job has installed for another, and the text of its file.
func readLock(
	ctx context.Context, results *tree.Contents, asked cluster.PythonRequest,
) (locked cluster.PythonRequest, text string, _ error) {
	note, err := results.ReadFile(ctx, path.Join(cluster.NotesDir, cluster.LockRequestNote), cluster.MaxProgram)
	if err != nil {
		return locked, "", err
	}
	if json.Unmarshal(note, &locked) != nil || !fs.ValidPath(locked.File) || locked.Setup != asked.Setup {
		return locked, "", invalid("%s is damaged", cluster.LockRequestNote)
	}
	lock, err := results.ReadFile(ctx, path.Join(cluster.NotesDir, path.Base(locked.File)), maxLockBytes)
	return locked, string(lock), err
}

// eachFile streams the files of a tree that has only regular ones.
func eachFile(ctx context.Context, files *tree.Contents, use func(name string, size int64, r io.Reader) error) error {
	r, w := io.Pipe()
	written := make(chan error, 1)
	go func() {
		err := files.WriteTar(ctx, w, ".", maxOutputBytes)
		w.CloseWithError(err)
		written <- err
	}()

	archive := tar.NewReader(r)
	h, err := archive.Next()
	for err == nil {
		if err = use(path.Clean(h.Name), h.Size, archive); err == nil {
			h, err = archive.Next()
		}
	}
	r.Close()

	if readErr := <-written; readErr != nil && !errors.Is(readErr, io.ErrClosedPipe) {
		return readErr
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return err
}
