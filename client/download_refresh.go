//go:build linux || darwin

package client

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/tree"
)

// Paths in a download that can be refreshed. A run cannot supply them.
const (
	downloadNotes  = cluster.NotesDir + "/download"
	downloadRecord = downloadNotes + "/files.json"
	downloadStage  = downloadNotes + "/new"
)

// ErrNoMatch means that no file matches DownloadOptions.Only.
var ErrNoMatch = errors.New("no stored file matches")

// pick returns the files that match a pattern, with their directories.
func pick(files []tree.StoredFile, patterns []string) ([]tree.StoredFile, error) {
	wanted := map[string]bool{}
	for _, pattern := range patterns {
		if _, err := path.Match(pattern, ""); err != nil {
			return nil, fmt.Errorf("%q: %w", pattern, err)
		}
		for _, f := range files {
			if !picks(pattern, f.Path) {
				continue
			}
			for name := f.Path; name != "."; name = path.Dir(name) {
				wanted[name] = true
			}
		}
	}
	if len(wanted) == 0 {
		return nil, fmt.Errorf("%w %q", ErrNoMatch, patterns)
	}
	return slices.DeleteFunc(files, func(f tree.StoredFile) bool { return !wanted[f.Path] }), nil
}

// picks reports whether a valid pattern matches a path or one of its directories.
func picks(pattern, name string) bool {
	anyDepth := !strings.Contains(strings.TrimSuffix(pattern, "/"), "/")
	pattern = path.Clean(pattern)
	for ; name != "."; name = path.Dir(name) {
		subject := name
		if anyDepth {
			subject = path.Base(name)
		}
		if matches, _ := path.Match(pattern, subject); matches || pattern == subject {
			return true
		}
	}
	return false
}

// A mirror is a folder with a record of what downloads have written into it.
type mirror struct {
	Of    cluster.CheckpointKey
	Work  string                  // see cluster.StoredCheckpoint; a later run can reuse the name with other code
	Files map[string]mirroredFile // by path

	root *os.Root
}

type mirroredFile struct {
	Version        string // see tree.Item
	Dir            bool
	Size, Modified int64 // of the local file, in bytes and Unix nanoseconds
}

func mirrored(version string, info fs.FileInfo) mirroredFile {
	return mirroredFile{Version: version, Dir: info.IsDir(), Size: info.Size(), Modified: info.ModTime().UnixNano()}
}

func readMirror(output string, of apitype.Checkpoint) (m *mirror, found bool) {
	m = new(mirror)
	text, _ := os.ReadFile(filepath.Join(output, downloadRecord)) // then it is not valid JSON
	valid := json.Unmarshal(text, m) == nil && m.Files != nil
	if valid && m.Of == of.CheckpointKey && m.Work == of.Work {
		return m, true
	}
	return &mirror{Of: of.CheckpointKey, Work: of.Work, Files: map[string]mirroredFile{}}, false
}

// CanRefresh reports whether a folder holds an earlier download of the same files, with DownloadOptions.Refresh.
func CanRefresh(output string, of apitype.Checkpoint) bool {
	_, found := readMirror(output, of)
	return found
}

// lockFolder creates a folder if necessary, and keeps other downloads out of it until unlock is called. On a file
// system without locks, it keeps nobody out.
func lockFolder(name string) (unlock func(), _ error) {
	if err := os.MkdirAll(name, 0o700); err != nil {
		return nil, err
	}
	dir, err := os.Open(name)
	if err != nil {
		return nil, err
	}
	if errors.Is(syscall.Flock(int(dir.Fd()), syscall.LOCK_EX|syscall.LOCK_NB), syscall.EWOULDBLOCK) {
		dir.Close()
		return nil, fmt.Errorf("another download is writing to %q: wait until it ends", name)
	}
	return func() {
		_ = syscall.Flock(int(dir.Fd()), syscall.LOCK_UN) // a forked child may still hold the file
		dir.Close()
	}, nil
}

// openMirror opens an earlier download, or starts one in a new or empty folder. The caller must close its root.
func openMirror(output string, of apitype.Checkpoint) (_ *mirror, err error) {
	m, found := readMirror(output, of)
	if !found {
		dir, err := openEmptyDir(output)
		if err != nil {
			return nil, err
		}
		dir.Close()
	}
	m.root, err = os.OpenRoot(output)
	return m, err
}

func (m *mirror) save() error {
	if err := m.root.MkdirAll(downloadNotes, 0o700); err != nil {
		return err
	}
	text, _ := json.Marshal(m) // cannot fail
	if err := m.root.WriteFile(downloadRecord+".tmp", text, 0o600); err != nil {
		return err
	}
	return m.root.Rename(downloadRecord+".tmp", downloadRecord)
}

// isReserved reports whether a run's file could take the place of a mirror's own.
func isReserved(f tree.StoredFile) bool {
	name := foldPath(f.Path)
	return strings.HasPrefix(name+"/", downloadNotes+"/") || (name == cluster.NotesDir && !f.Dir)
}

// dropCurrent removes the files from contents that the folder already has. It fails if another file would replace
// something that no download has written.
func (m *mirror) dropCurrent(contents *StoredFiles) error {
	if err := m.checkGit(contents.Files); err != nil {
		return err
	}
	var needed []tree.StoredFile
	for i, item := range contents.Items() {
		f := contents.Files[i]
		if err := m.checkFolders(f); err != nil {
			return err
		}
		info, err := m.root.Lstat(f.Path)
		switch old := m.Files[f.Path]; {
		case f.Dir, errors.Is(err, fs.ErrNotExist):
			needed = append(needed, f)
		case err != nil:
			return err
		case old.Version == item.Version:
			continue
		case info.IsDir(), old != mirrored(old.Version, info):
			return m.conflict(f.Path)
		default:
			needed = append(needed, f)
		}
	}
	contents.Files = needed
	return nil
}

// checkFolders makes sure that nothing is written through a link, which an earlier download may have created.
func (m *mirror) checkFolders(f tree.StoredFile) error {
	name := f.Path
	if !f.Dir {
		name = path.Dir(name)
	}
	for ; name != "."; name = path.Dir(name) {
		if info, err := m.root.Lstat(name); err == nil && !info.IsDir() {
			return m.conflict(name)
		}
	}
	return nil
}

// checkGit keeps a run from assembling a repository over several downloads; see skipGit.
func (m *mirror) checkGit(files []tree.StoredFile) error {
	all := slices.Clone(files)
	for name, f := range m.Files {
		all = append(all, tree.StoredFile{File: tree.File{Path: name, Dir: f.Dir}})
	}
	if len(repositoryHeads(all)) > 0 {
		return fmt.Errorf("the new files would form a Git repository in %q: name a new folder", m.root.Name())
	}
	return nil
}

func (m *mirror) conflict(name string) error {
	return fmt.Errorf("%q differs from what was downloaded, or is another kind of file than the run's: move it away",
		filepath.Join(m.root.Name(), name))
}

// update fetches and verifies all files before it moves any into place.
func (m *mirror) update(ctx context.Context, contents *StoredFiles, to tree.Target) (err error) {
	if err := m.save(); err != nil { // so that an interrupted download can be repeated
		return err
	}
	if err := m.root.RemoveAll(downloadStage); err != nil {
		return err
	}
	if to.Dir, err = openEmptyDir(filepath.Join(m.root.Name(), downloadStage)); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, to.Dir.Close(), m.root.RemoveAll(downloadStage), m.save()) }()
	if _, err := to.Create(ctx, contents, time.Now()); err != nil {
		return err
	}

	if err := m.dropCurrent(contents); err != nil { // the user may have edited a file meanwhile
		return err
	}
	for _, item := range contents.Items() {
		if err := m.install(item); err != nil {
			return err
		}
	}
	return nil
}

func (m *mirror) install(item tree.Item) error {
	staged := path.Join(downloadStage, item.Path)
	info, err := m.root.Lstat(staged)
	if err != nil {
		return err
	}
	if info.IsDir() {
		err = m.root.MkdirAll(item.Path, 0o700)
	} else {
		err = m.root.Rename(staged, item.Path)
	}
	if err == nil {
		m.Files[item.Path] = mirrored(item.Version, info)
	}
	return err
}
