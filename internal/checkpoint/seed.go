package checkpoint

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"path"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/tree"
)

// restoreEarlier restores the files of the job that this one continues. They become part of its first state.
func (w *Writer) restoreEarlier(ctx context.Context, to tree.Target) (*cluster.StoredCheckpoint, error) {
	c, source, err := w.Servers.Input(ctx, w.Resume)
	if err == nil {
		_, err = w.restore(ctx, to, source, c, time.Now())
	}
	return c, tree.InputError(w.Resume, err)
}

// plant adds the code and the links to the restored files, and records them as the seed.
func (w *Writer) plant(ctx context.Context, to tree.Target) error {
	w.seed = nil
	if w.SeedFile == nil {
		return nil
	}
	given := seed{}
	var files []tree.StoredFile
	if w.Code != "" {
		code, err := tree.ReadInput(ctx, w.Servers, w.Code)
		if err != nil {
			return err
		}
		if size := code.Size(); size > w.MaxBytes {
			return cluster.Errorf(cluster.CodeInvalid,
				"the code has %d MiB, but ephemeral_disk is %d MiB: raise its size", size>>20, w.MaxBytes>>20)
		}
		for _, f := range code.Files {
			if info, err := w.dir.Lstat(f.Path); err == nil && !f.Dir && !info.IsDir() {
				given[f.Path] = restoredVersion
			}
		}
		if code.Files, err = w.makeRoom(code.Files); err != nil {
			return err
		}
		files = code.Files
		if err := code.Write(ctx, to, func(string) bool { return true }); err != nil {
			return tree.InputError(w.Code, err)
		}
	}
	for name, target := range w.Links {
		added, err := w.link(name, target, to)
		if err != nil {
			return err
		}
		files = append(files, added...)
	}

	return w.recordSeed(given, files)
}

// restoredVersion is the version in a seed of a file of the code that the task has changed. No file has it.
const restoredVersion = "restored"

// CodeFiles returns the paths of the code's files and links, sorted.
func (w *Writer) CodeFiles() (names []string) {
	for name, version := range w.seed {
		if _, isLink := w.Links[name]; version != "" && !isLink {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return names
}

// ChangeCode has a function write or remove files and folders that count as code, before the task starts. It leaves out
// the files that were restored, and the paths in the place of a link.
func (w *Writer) ChangeCode(names []string, write func(names []string) error) error {
	names = slices.DeleteFunc(names, func(name string) bool {
		for link := range w.Links {
			if strings.HasPrefix(name+"/", link+"/") {
				return true
			}
		}
		info, err := w.dir.Lstat(name)
		isRestored := err == nil && !info.IsDir() && w.seed[name] != tree.StatOf(info).Version()
		return isRestored || tree.IsNote(name)
	})
	if err := write(names); err != nil || len(names) == 0 {
		return err
	}

	var files []tree.StoredFile
	for _, name := range names {
		if info, err := w.dir.Lstat(name); err == nil {
			files = append(files, tree.StoredFile{File: tree.File{Path: name, Dir: info.IsDir()}})
		}
	}
	return w.recordSeed(maps.Clone(w.seed), files)
}

// recordSeed adds the current versions of files to a seed, and makes that the Writer's.
func (w *Writer) recordSeed(given seed, files []tree.StoredFile) error {
	for _, f := range files {
		given[f.Path] = ""
		if !f.Dir {
			info, err := w.dir.Lstat(f.Path)
			if err != nil {
				return err
			}
			given[f.Path] = tree.StatOf(info).Version()
		}
	}
	w.seed = given
	text, _ := json.Marshal(w.seed) // cannot fail for strings
	if err := w.SeedFile.Truncate(0); err != nil {
		return err
	}
	_, err := w.SeedFile.WriteAt(text, 0)
	return err
}

// link adds one of the links, and returns it with its parents. It yields to a Git repository of the run's own.
func (w *Writer) link(name, target string, to tree.Target) (added []tree.StoredFile, _ error) {
	if err := w.dir.Mkdir(path.Dir(name), to.Perm, to.UID, to.GID); err != nil {
		return nil, fmt.Errorf("create the folder for %q: %w", name, err)
	}
	parent, err := w.dir.Sub(path.Dir(name))
	if err != nil {
		return nil, err
	}
	defer parent.Close()

	err = parent.Symlink(target, path.Base(name), to.UID, to.GID)
	if found, _ := parent.Readlink(path.Base(name)); found != target {
		switch {
		case !errors.Is(err, fs.ErrExist):
			return nil, err
		case name == ".git":
			return nil, nil
		}
		return nil, cluster.Errorf(cluster.CodeInvalid,
			"the working directory already has %q: give the data another path", name)
	}

	for at := name; at != "."; at = path.Dir(at) {
		added = append(added, tree.StoredFile{File: tree.File{Path: at, Dir: at != name}})
	}
	return added, nil
}

// makeRoom returns the files of the code that belong in the directory. A restored file of the same path stays, unless
// it is from another job, and older than the code's. It is then removed.
func (w *Writer) makeRoom(code []tree.StoredFile) (wanted []tree.StoredFile, _ error) {
	if names, err := w.dir.Names(1); err != nil || len(names) == 0 {
		return code, err
	}
	fromEarlier := w.set.Head() == nil
	blocked := map[string]bool{}
	var kept, replaced []string
	for _, f := range code {
		if blocked[path.Dir(f.Path)] {
			blocked[f.Path] = true
			continue
		}
		switch info, err := w.dir.Lstat(f.Path); {
		case errors.Is(err, fs.ErrNotExist), err == nil && f.Dir && info.IsDir():
		case err != nil:
			return nil, err
		case fromEarlier && !info.IsDir() && info.ModTime().UnixNano() < f.ModTime:
			if err := w.dir.RemoveAll(f.Path); err != nil {
				return nil, err
			}
			replaced = append(replaced, f.Path)
		default:
			blocked[f.Path] = true
			kept = append(kept, f.Path)
			continue
		}
		wanted = append(wanted, f)
	}
	if fromEarlier && kept != nil {
		w.Progress(fmt.Sprintf("%s has newer versions of %d files of the code, which replace them: %.100q",
			w.Resume, len(kept), kept[:min(len(kept), 3)]))
	}
	if replaced != nil {
		w.Warn(fmt.Sprintf("Your folder has newer versions of %d files that %s wrote, and they replace those: %.100q",
			len(replaced), w.Resume, replaced[:min(len(replaced), 3)]))
	}
	return wanted, nil
}

// onlyPrepared reports whether the first attempt in a workspace has written nothing. Its directory then has only the
// agent's notes and the files of an earlier job.
func (w *Writer) onlyPrepared(s *snapshot) bool {
	return w.SeedFile != nil && w.set.Head() == nil && !slices.ContainsFunc(s.files, func(f *file) bool {
		return f.Changed > w.State.Started && !tree.IsNote(f.Path)
	})
}
