package runs

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"io"
	"path"
	"slices"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/fleet/workdir"
	"github.com/rxvision/rxvision/internal/tree"
)

const (
	maxListed    = 5000    // entries of a folder
	maxListBytes = 8 << 20 // of a node's list
)

// A directory is a working directory, on its node or in storage. It is not safe for concurrent use.
type directory interface {
	// id differs between directories, and between the stored states of one.
	id() string
	list(ctx context.Context, folder string) ([]apitype.RunFile, error)
	eventFiles(ctx context.Context) ([]apitype.RunFile, error)
	read(ctx context.Context, w io.Writer, name string, offset, limit int64) error
}

type liveDirectory struct {
	*Service
	alloc *cluster.Allocation
}

func (d liveDirectory) id() string { return d.alloc.ID }

func (d liveDirectory) list(ctx context.Context, folder string) (files []apitype.RunFile, err error) {
	err = d.askJSON(ctx, FileRequest{Op: workdir.OpList, Path: folder, Limit: maxListBytes}, &files)
	return files, err
}

func (d liveDirectory) eventFiles(ctx context.Context) (files []apitype.RunFile, err error) {
	err = d.askJSON(ctx, FileRequest{Op: workdir.OpEvents, Limit: maxListBytes}, &files)
	return files, err
}

func (d liveDirectory) read(ctx context.Context, w io.Writer, name string, offset, limit int64) error {
	return d.cfg.Node(ctx, d.alloc, FileRequest{Op: workdir.OpRead, Path: name, Offset: offset, Limit: limit}, w)
}

func (d liveDirectory) askJSON(ctx context.Context, q FileRequest, v any) error {
	ctx, cancel := context.WithTimeout(ctx, nodeTimeout)
	defer cancel()
	var text bytes.Buffer
	if err := d.cfg.Node(ctx, d.alloc, q, &text); err != nil {
		return err
	}
	return json.Unmarshal(text.Bytes(), v)
}

// A storedDirectory is empty if its item has no state.
type storedDirectory struct {
	*Service
	item     *Item
	contents *tree.Contents // nil until open is called
}

func (d *storedDirectory) id() string {
	if d.item.stored == nil {
		return ""
	}
	return d.item.key.Dir() + "/" + d.item.stored.ID()
}

func (d *storedDirectory) open(ctx context.Context) (err error) {
	if d.item.stored == nil {
		d.contents = new(tree.Contents)
	}
	if d.contents == nil {
		source := func(ctx context.Context, name string) ([]byte, error) { return d.cfg.Object(ctx, d.item.key, name) }
		d.contents, err = tree.Reader{Source: source, MaxListBytes: tree.SharedListBytes}.Read(ctx, d.item.stored)
	}
	return err
}

func storedFile(name string, f tree.StoredFile) apitype.RunFile {
	return apitype.RunFile{
		Name: name, Dir: f.Dir, Link: f.Link != "", Size: f.Length(), Modified: time.Unix(0, f.ModTime).UnixMilli(),
	}
}

func (d *storedDirectory) list(ctx context.Context, folder string) (files []apitype.RunFile, _ error) {
	if err := d.open(ctx); err != nil {
		return nil, err
	}
	exists := folder == "."
	for _, f := range d.contents.Files {
		exists = exists || (f.Dir && f.Path == folder)
		if path.Dir(f.Path) == folder {
			files = append(files, storedFile(path.Base(f.Path), f))
		}
	}
	if !exists {
		return nil, cluster.Errorf(cluster.CodeNotFound, "the run has stored no folder %.200q", folder)
	}
	return files, nil
}

func (d *storedDirectory) eventFiles(ctx context.Context) (files []apitype.RunFile, _ error) {
	if err := d.open(ctx); err != nil {
		return nil, err
	}
	for _, f := range d.contents.Files {
		if len(f.Chunks) > 0 && workdir.IsEventFile(f.Path) {
			files = append(files, storedFile(f.Path, f))
		}
	}
	return files, nil
}

func (d *storedDirectory) read(ctx context.Context, w io.Writer, name string, offset, limit int64) error {
	if err := d.open(ctx); err != nil {
		return err
	}
	return d.contents.CopyRange(ctx, w, name, offset, limit)
}

// List returns the entries of a folder, whose path must be clean. The top is ".". If the node of a running task cannot
// list the folder, the stored state stands in for it.
func (s *Service) List(ctx context.Context, item *Item, folder string) (out apitype.RunFolder, err error) {
	if a := item.running(); a != nil {
		out.Files, err = liveDirectory{s, a}.list(ctx, folder)
		out.Live = err == nil
	}
	if !out.Live {
		out.Files, err = (&storedDirectory{Service: s, item: item}).list(ctx, folder)
	}

	slices.SortFunc(out.Files, func(a, b apitype.RunFile) int {
		switch {
		case a.Dir == b.Dir:
			return cmp.Compare(a.Name, b.Name)
		case a.Dir:
			return -1
		}
		return 1
	})

	left := budget(maxNameBytes)
	listed := 0
	for listed < min(len(out.Files), maxListed) && left.spend(out.Files[listed].Name) {
		listed++
	}
	out.Omitted = len(out.Files) - listed
	out.Files = out.Files[:listed]
	return out, err
}

// Read writes at most limit bytes from the start of a file. With stored, it does not ask the node of a running task.
func (s *Service) Read(ctx context.Context, w io.Writer, item *Item, name string, limit int64, stored bool) error {
	if a := item.running(); a != nil && !stored {
		return liveDirectory{s, a}.read(ctx, w, name, 0, limit)
	}
	return (&storedDirectory{Service: s, item: item}).read(ctx, w, name, 0, limit)
}
