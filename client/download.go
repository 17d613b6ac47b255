//go:build linux || darwin

package client

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"
	"unicode"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/taskfs"
	"github.com/rxvision/rxvision/internal/tree"
)

// DownloadOptions configures Download. Each function may be nil. Calls do not overlap.
type DownloadOptions struct {
	Rank     int                     // whose file to take where several ranks have written the same path
	Notice   func(line string)       // receives what was skipped or may be incomplete
	Progress func(done, total int64) // receives bytes

	// Only selects files and folders by patterns for path.Match. A pattern without a slash matches at any depth.
	Only []string
	// Refresh also accepts the folder of an earlier download that had this option, and fetches only what has changed.
	// It deletes nothing, and fails rather than replace a file that the user has changed.
	Refresh bool
}

// Download verifies one of a job's Checkpoints, and writes it into a new or empty folder. It returns the paths of the
// entries at the top. It skips links that lead out of the folder, and whatever Git would take for a repository.
func (c *Client) Download(
	ctx context.Context, from apitype.Checkpoint, output string, o DownloadOptions,
) ([]string, error) {
	contents, err := c.contents(ctx, from, o.Rank)
	if err != nil {
		return nil, fmt.Errorf("checkpoint %s: %w", from.Label(), err)
	}

	r := &downloadReport{DownloadOptions: o}
	if from.Kind == cluster.KindFailed {
		r.notice("The task ended during a save, so some of these files may be half written.")
	}
	for _, path := range from.Overfull() {
		r.notice("%q is missing or incomplete, because it had too many files.", path)
	}
	if conflicts := contents.Conflicts(); conflicts != nil && from.Kind != cluster.KindFolder {
		r.notice("The ranks wrote different versions of %s. For another than that of rank %d, "+
			"use: rxvision checkpoint get --rank N %s %s", errtext.Names(conflicts), o.Rank, from.JobID, from.ID)
	}

	if err := r.choose(contents); err != nil {
		return nil, err
	}
	paths := []string{}
	for _, f := range contents.Files {
		if path.Dir(f.Path) == "." && !tree.IsNote(f.Path) {
			paths = append(paths, filepath.Join(output, f.Path))
		}
	}
	if err := r.write(ctx, contents, from, output); err != nil {
		return nil, fmt.Errorf("checkpoint %s: %w", from.Label(), err)
	}
	return paths, nil
}

// choose removes the files that are unwanted or unsafe.
func (r *downloadReport) choose(contents *StoredFiles) (err error) {
	safe := tree.Target{Skip: skipGit(r.notice, contents.Files)}
	safe.SkipLink = func(path, target string) {
		r.notice("Skipped the link %q, because %q is outside the folder", path, target)
	}
	if len(r.Only) > 0 {
		if contents.Files, err = pick(contents.Files, r.Only); err != nil {
			return err
		}
	}
	contents.Files = slices.DeleteFunc(safe.WithoutSkipped(contents.Files), isReserved)
	return nil
}

func (r *downloadReport) write(
	ctx context.Context, contents *StoredFiles, of apitype.Checkpoint, output string,
) (err error) {
	to := tree.Target{Perm: 0o700, UID: -1, GID: -1, Progress: r.add}
	if !r.Refresh {
		if to.Dir, err = openEmptyDir(output); err != nil {
			return err
		}
		defer to.Dir.Close()
		r.total = contents.Size()
		_, err = to.Create(ctx, contents, time.Now())
		return err
	}

	unlock, err := lockFolder(output)
	if err != nil {
		return err
	}
	defer unlock()
	m, err := openMirror(output, of)
	if err != nil {
		return err
	}
	defer m.root.Close()
	if err := m.dropCurrent(contents); err != nil {
		return err
	}
	r.total = contents.Size()
	if len(m.Files) > 0 {
		r.notice("New or changed since the last download: %s", errtext.Count(len(contents.Regular()), "file"))
	}
	return m.update(ctx, contents, to)
}

// StoredFiles lists the files of a checkpoint. Its methods fetch and verify their data.
type StoredFiles = tree.Contents

// OpenLocation returns the checkpoint that job/RUN/PATH stands for now, and all its files. The checkpoint's Location is
// set.
func (c *Client) OpenLocation(ctx context.Context, location string) (*apitype.Checkpoint, *StoredFiles, error) {
	var list []apitype.Checkpoint
	if err := c.get(ctx, []string{"checkpoints"}, url.Values{"location": {location}}, &list); err != nil {
		return nil, nil, err
	}
	if len(list) != 1 || list[0].Location == "" {
		return nil, nil, fmt.Errorf("server %s cannot look up a run's files: upgrade it, or download them", c.addr)
	}
	files, err := c.contents(ctx, list[0], 0)
	return &list[0], files, err
}

func (c *Client) contents(ctx context.Context, from apitype.Checkpoint, rank int) (*StoredFiles, error) {
	source := func(ctx context.Context, name string) ([]byte, error) {
		return c.CheckpointObject(ctx, from.Namespace, from.ID, name)
	}
	return tree.Reader{Source: source, Rank: rank}.Read(ctx, &from.StoredCheckpoint)
}

type downloadReport struct {
	DownloadOptions
	mu          sync.Mutex
	done, total int64
}

func (r *downloadReport) notice(format string, args ...any) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.Notice != nil {
		r.Notice(fmt.Sprintf(format, args...))
	}
}

func (r *downloadReport) add(bytes int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.done += bytes
	if r.Progress != nil {
		r.Progress(r.done, r.total)
	}
}

// openEmptyDir creates a directory, unless an empty one exists.
func openEmptyDir(path string) (*taskfs.Dir, error) {
	if err := os.MkdirAll(path, 0o700); err != nil {
		return nil, err
	}
	dir, err := taskfs.Open(path + "/.")
	if err != nil {
		return nil, err
	}
	names, err := dir.Names(1)
	if len(names) > 0 {
		err = fmt.Errorf("folder %q already exists and is not empty: name a new one", path)
	}
	if err != nil {
		return nil, errors.Join(err, dir.Close())
	}
	return dir, nil
}

// skipGit returns a tree.Target.Skip for everything named .git, and for the file HEAD of any other directory that Git
// could take for a repository. It gives one notice.
func skipGit(notice func(format string, args ...any), files []tree.StoredFile) func(path string) bool {
	heads := repositoryHeads(files)
	var once sync.Once
	return func(path string) bool {
		names := strings.Split(foldPath(path), "/")
		inGit := slices.Contains(names, ".git") || slices.Contains(names, "git~1") // its short name on NTFS
		if !inGit && !heads[path] {
			return false
		}
		once.Do(func() {
			notice("Skipped %q and every other .git, because Git would run the commands in it", path)
		})
		return true
	}
}

// repositoryHeads returns the files named HEAD that lie beside "refs" or "commondir".
func repositoryHeads(files []tree.StoredFile) map[string]bool {
	repositories := map[string]bool{}
	for _, f := range files {
		for name := foldPath(f.Path); name != "." && name != "/"; name = path.Dir(name) {
			if base := path.Base(name); base == "refs" || base == "commondir" {
				repositories[path.Dir(name)] = true
			}
		}
	}

	heads := map[string]bool{}
	for _, f := range files {
		name := foldPath(f.Path)
		isHead := !f.Dir && path.Base(name) == "head"
		if isHead && repositories[path.Dir(name)] {
			heads[f.Path] = true
		}
	}
	return heads
}

// foldPath returns a text that is equal for paths that some file system takes for the same. HFS+ ignores invisible
// characters. NTFS ignores trailing dots and spaces, and has streams.
func foldPath(file string) string {
	visible := strings.Join(strings.FieldsFunc(file, func(r rune) bool { return unicode.Is(unicode.Cf, r) }), "")
	folded := strings.ToLower(strings.ToUpper(visible)) // some letters, such as the long s, have only an upper case
	names := strings.Split(strings.ReplaceAll(folded, `\`, "/"), "/")
	for i, name := range names {
		name, _, _ = strings.Cut(name, ":")
		names[i] = strings.TrimRight(name, ". ")
	}
	return strings.Join(names, "/")
}
