package modelfiles

import (
	"context"
	"fmt"
	"io"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/private"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/inference/hub"
	"github.com/rxvision/rxvision/internal/inference/modeldir"
	"github.com/rxvision/rxvision/internal/tree"
)

// A Listing holds the paths and sizes of a model's files. One of Dir, Hub and Run is set.
type Listing struct {
	Files  []cluster.ModelFile // without digests
	IsFile bool                // the address names one file; Files also has the other parts of a split GGUF model
	Source string              // the address with its commit or ID; "" for local files
	// Read calls read with the content of a file, and returns its error. The function may stop early.
	Read func(ctx context.Context, path string, read func(io.Reader) error) error

	Dir string
	Hub *hub.Folder
	Run *Run
}

// A Run is the job whose stored files a Listing has.
type Run struct {
	Namespace string
	Origin    string           // the job's ID, or "" if only the history has the job
	Folder    cluster.Location // to which the paths are relative
	Named     cluster.Location // the folder or file that the address names
}

// InRun reports whether an address has the form job/RUN/PATH. A path that exists is local.
func InRun(address string) bool {
	_, err := os.Stat(address)
	return err != nil && strings.HasPrefix(address, cluster.JobPrefix)
}

// List returns the selected files at a local path, on the hub or in a run of api's namespace. It reads none of them.
func List(cmd *cobra.Command, api *client.Client, address string, s modeldir.Selection) (l *Listing, err error) {
	switch {
	case strings.HasPrefix(address, hub.Scheme):
		l, err = listHub(cmd, address)
	case InRun(address):
		l, err = listRun(cmd, api, address)
	default:
		return ListLocal(address, s)
	}
	if err != nil {
		return nil, err
	}

	names, err := s.Select(l.Names())
	if err != nil {
		return nil, fmt.Errorf("%s: %w", address, err)
	}
	l.Keep(names)
	return l, nil
}

// ListLocal is List for a local path.
func ListLocal(address string, s modeldir.Selection) (*Listing, error) {
	if err := private.Check(address); err != nil {
		return nil, err
	}
	dir, names, err := modeldir.ListFolder(address, s)
	if err != nil {
		return nil, err
	}
	isFile := dir != address
	if isFile && ggufPart.MatchString(address) {
		if names, err = localParts(dir, names[0]); err != nil {
			return nil, err
		}
	}

	l, err := InDir(dir, names)
	if err != nil {
		return nil, err
	}
	l.IsFile = isFile
	return l, nil
}

// localParts returns the names of all parts of a split model.
func localParts(dir, part string) (names []string, _ error) {
	entries, err := os.ReadDir(dir)
	for _, e := range entries {
		if !sameModel(e.Name(), part) {
			continue
		}
		if err := modeldir.CheckInside(dir, e.Name()); err != nil {
			return nil, err
		}
		names = append(names, e.Name())
	}
	return names, err
}

// InDir returns the listing of the named files in a local folder.
func InDir(dir string, names []string) (*Listing, error) {
	l := &Listing{Dir: dir}
	l.Read = func(_ context.Context, name string, read func(io.Reader) error) error {
		file, err := os.Open(filepath.Join(dir, name))
		if err != nil {
			return err
		}
		defer file.Close()
		return read(file)
	}
	for _, name := range names {
		info, err := os.Stat(filepath.Join(dir, name))
		if err != nil {
			return nil, err
		}
		l.Files = append(l.Files, cluster.ModelFile{Path: name, Size: info.Size()})
	}
	return l, nil
}

var ggufPart = regexp.MustCompile(`-\d{5}(-of-\d{5}\.gguf)$`)

// sameModel reports whether two paths are equal, or name parts of one GGUF model.
func sameModel(a, b string) bool {
	return ggufPart.ReplaceAllString(a, "$1") == ggufPart.ReplaceAllString(b, "$1")
}

// parent returns the folder of a slash-separated path, which is "" at the top.
func parent(name string) string {
	dir, _ := path.Split(name)
	return strings.TrimSuffix(dir, "/")
}

func listHub(cmd *cobra.Command, address string) (*Listing, error) {
	from, err := hub.Parse(address)
	if err != nil {
		return nil, err
	}
	c, err := NewHub(cmd)
	if err != nil {
		return nil, err
	}
	remote, err := c.Folder(cmd.Context(), from)
	if err != nil {
		return nil, err
	}
	if len(remote.Names()) == 0 {
		return nil, fmt.Errorf("%s: the repository has no %q", address, from.Path)
	}

	file := path.Base(from.Path)
	l := &Listing{Source: remote.Address.String(), IsFile: slices.Equal(remote.Names(), []string{file})}
	if l.IsFile && ggufPart.MatchString(file) {
		from = remote.Address
		from.Path = parent(from.Path)
		if remote, err = c.Folder(cmd.Context(), from); err != nil {
			return nil, err
		}
	}
	l.Hub = remote
	l.Read = remote.Read
	for _, name := range remote.Names() {
		if !l.IsFile || sameModel(name, file) {
			l.Files = append(l.Files, cluster.ModelFile{Path: name, Size: remote.Size(name)})
		}
	}
	return l, nil
}

func listRun(cmd *cobra.Command, api *client.Client, address string) (*Listing, error) {
	stored, files, err := api.OpenLocation(cmd.Context(), address)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", address, err)
	}
	named, err := cluster.ParseLocation(stored.Location)
	if err != nil {
		return nil, err
	}
	run := &Run{Namespace: stored.Namespace, Origin: stored.JobID, Folder: named, Named: named}
	l := &Listing{Source: stored.Location, Run: run}

	all := files.Regular()
	l.IsFile = slices.ContainsFunc(all, func(f cluster.ModelFile) bool { return f.Path == named.Path })
	if l.IsFile {
		run.Folder.Path = parent(named.Path)
	}
	var similar []string
	for _, f := range all {
		name, inside := strings.CutPrefix("/"+f.Path, strings.TrimSuffix("/"+run.Folder.Path, "/")+"/")
		if inside && !tree.IsNote(f.Path) && (!l.IsFile || sameModel(f.Path, named.Path)) {
			l.Files = append(l.Files, cluster.ModelFile{Path: name, Size: f.Size})
		}
		if modeldir.MayBeWeights(f.Path) {
			similar = append(similar, f.Path)
		}
	}
	if len(l.Files) == 0 && len(similar) == 0 {
		return nil, fmt.Errorf("%s has no file or folder %q, and no other weights: see `rxvision job logs %s`",
			named.Root(), named.Path, stored.JobID)
	}
	if len(l.Files) == 0 {
		return nil, fmt.Errorf("%s has no file or folder %q: a run stores only what it writes, and its weights are %s",
			named.Root(), named.Path, modeldir.Summary(similar))
	}
	l.Read = func(ctx context.Context, name string, read func(io.Reader) error) error {
		return files.Stream(ctx, path.Join(run.Folder.Path, name), read)
	}
	fmt.Fprintln(cmd.ErrOrStderr(), "using", show.Printable(l.Source))
	return l, l.checkOrigin(cmd, api)
}

// checkOrigin handles a run that has been garbage collected. It can no longer be an origin, so Source gets its commit.
func (l *Listing) checkOrigin(cmd *cobra.Command, api *client.Client) error {
	id := l.Run.Origin
	job, err := api.Job(cmd.Context(), id)
	if err == nil && *job.Status != cluster.JobStatusDead {
		fmt.Fprintln(cmd.ErrOrStderr(), "warning: the run has not ended, so these may not be its final files")
	}
	if cluster.CodeOf(err) != cluster.CodeNotFound {
		return err
	}

	l.Run.Origin = ""
	if old, err := api.JobHistory(cmd.Context(), id, 0); err == nil && old.Job.Meta[cluster.CommitKey] != "" {
		l.Source += fmt.Sprintf("#commit=%.64s", old.Job.Meta[cluster.CommitKey])
	}
	return nil
}

// Names returns the paths of the files.
func (l *Listing) Names() (names []string) {
	for _, f := range l.Files {
		names = append(names, f.Path)
	}
	return names
}

// Keep removes all other files from the listing.
func (l *Listing) Keep(names []string) {
	sorted := slices.Sorted(slices.Values(names))
	l.Files = slices.DeleteFunc(l.Files, func(f cluster.ModelFile) bool {
		_, found := slices.BinarySearch(sorted, f.Path)
		return !found
	})
}

// Size returns the size of a file in bytes, or 0 if it is not listed.
func (l *Listing) Size(name string) int64 {
	if i := slices.IndexFunc(l.Files, func(f cluster.ModelFile) bool { return f.Path == name }); i >= 0 {
		return l.Files[i].Size
	}
	return 0
}

// Head returns at most limit bytes from the start of a file.
func (l *Listing) Head(ctx context.Context, name string, limit int64) (data []byte, err error) {
	err = l.Read(ctx, name, func(r io.Reader) (err error) {
		data, err = io.ReadAll(io.LimitReader(r, limit))
		return err
	})
	return data, err
}

// Download returns the local path of a file, which must not be in a run. It fetches a file of the hub into the cache.
func (l *Listing) Download(ctx context.Context, name string) (string, error) {
	if l.Hub != nil {
		return l.Hub.Download(ctx, name)
	}
	return filepath.Join(l.Dir, name), nil
}

// HasONNX reports whether the files hold an ONNX model.
func (l *Listing) HasONNX(ctx context.Context) bool {
	const maxManifest = 1 << 20 // bytes
	if l.Size(modeldir.MLflowManifest) > 0 {
		text, _ := l.Head(ctx, modeldir.MLflowManifest, maxManifest) // the engine reports the error
		_, err := modeldir.MLflowFile(text)
		return err == nil
	}
	return slices.ContainsFunc(l.Names(), func(name string) bool {
		isFound := l.Dir == "" || slices.Contains([]string{"", "onnx"}, parent(name)) // see modeldir.Locate
		return isFound && path.Ext(name) == ".onnx"
	})
}
