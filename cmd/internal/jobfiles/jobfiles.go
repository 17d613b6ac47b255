// Package jobfiles downloads the stored files of a job.
package jobfiles

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
	"unicode"

	nomad "github.com/hashicorp/nomad/api"
	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/explain"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/taskfs"
	"github.com/rxvision/rxvision/internal/tree"
)

// OpenEmptyDir creates a directory, unless an empty one exists.
func OpenEmptyDir(path string) (*taskfs.Dir, error) {
	if err := os.MkdirAll(path, 0o700); err != nil {
		return nil, err
	}
	dir, err := taskfs.Open(path + "/.")
	if err != nil {
		return nil, err
	}
	names, err := dir.Names(1)
	if len(names) > 0 {
		err = fmt.Errorf("folder %q already exists and is not empty: name a new one with --output", path)
	}
	if err != nil {
		return nil, errors.Join(err, dir.Close())
	}
	return dir, nil
}

// Download writes a checkpoint into a new or empty folder, and returns the paths of the entries at its top.
func Download(cmd *cobra.Command, api *client.Client, c apitype.Checkpoint, output string, rank int) ([]string, error) {
	dir, err := OpenEmptyDir(output)
	if err != nil {
		return nil, err
	}
	defer dir.Close()

	size, _ := c.Size()
	fmt.Fprintf(cmd.ErrOrStderr(), "Downloading %s (%.1f MiB)\n", c.Label(), float64(size)/(1<<20))
	if c.Kind == cluster.KindFailed {
		fmt.Fprintln(cmd.ErrOrStderr(), "The task ended during a save, so some of these files may be half written.")
	}
	for _, path := range c.Overfull() {
		fmt.Fprintf(cmd.ErrOrStderr(), "%q is missing or incomplete, because it had too many files.\n", path)
	}
	source := func(ctx context.Context, name string) ([]byte, error) {
		return api.CheckpointObject(ctx, c.Namespace, c.ID, name)
	}
	to := tree.Target{Dir: dir, Perm: 0o700, UID: -1, GID: -1}
	to.SkipLink = func(path, target string) {
		fmt.Fprintf(cmd.ErrOrStderr(), "Skipped the link %q, because %q is outside the folder\n", path, target)
	}
	var (
		mu   sync.Mutex // guards done and bar
		done int64
	)
	bar := show.Bar(cmd.ErrOrStderr(), "downloading")
	defer bar.Clear()
	to.Progress = func(bytes int64) {
		mu.Lock()
		defer mu.Unlock()
		done += bytes
		bar.Set(min(done, size-1), size)
	}

	contents, err := tree.Reader{Source: source, Rank: rank}.Read(cmd.Context(), &c.StoredCheckpoint)
	if err != nil {
		return nil, fmt.Errorf("checkpoint %s: %w", c.Label(), err)
	}
	if conflicts := contents.Conflicts(); conflicts != nil && c.Kind != cluster.KindFolder {
		fmt.Fprintf(cmd.ErrOrStderr(), "The ranks wrote different versions of %s. For another than that of rank %d, "+
			"use: rxvision checkpoint get --rank N %s %s\n",
			cli.Escape(errtext.Names(conflicts)), rank, cli.Escape(c.JobID), c.ID)
	}

	to.Skip = skipGit(cmd.ErrOrStderr(), contents.Files)
	entries, err := to.Create(cmd.Context(), contents, time.Now())
	if err != nil {
		return nil, fmt.Errorf("checkpoint %s: %w", c.Label(), err)
	}
	paths := []string{}
	for _, name := range slices.DeleteFunc(entries, tree.IsNote) {
		paths = append(paths, filepath.Join(output, name))
	}
	return paths, nil
}

// skipGit returns a tree.Target.Skip for everything named .git, and for the file HEAD of any other directory that Git
// could take for a repository. It prints one notice.
func skipGit(notices io.Writer, files []tree.StoredFile) func(path string) bool {
	heads := repositoryHeads(files)
	var once sync.Once
	return func(path string) bool {
		names := strings.Split(foldPath(path), "/")
		inGit := slices.Contains(names, ".git") || slices.Contains(names, "git~1") // its short name on NTFS
		if !inGit && !heads[path] {
			return false
		}
		once.Do(func() {
			fmt.Fprintf(notices, "Skipped %q and every other .git, because Git would run the commands in it\n", path)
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
	names := strings.Split(strings.ReplaceAll(strings.ToLower(visible), `\`, "/"), "/")
	for i, name := range names {
		name, _, _ = strings.Cut(name, ":")
		names[i] = strings.TrimRight(name, ". ")
	}
	return strings.Join(names, "/")
}

// CheckStored returns an error if the last files of an allocation never reached the servers. It warns of those that
// are still being written.
func CheckStored(warnings io.Writer, allocs []*client.AllocationStub, group string) (err error) {
	seen := map[string]bool{}
	running := false
	for _, a := range slices.SortedFunc(slices.Values(allocs), explain.NewestFirst) {
		if seen[a.Name] || (group != "" && group != a.TaskGroup) {
			continue
		}
		seen[a.Name] = true
		running = running || a.ClientStatus == cluster.AllocClientRunning || a.ClientStatus == cluster.AllocClientPending
		for _, s := range a.TaskStates {
			for _, e := range cmp.Or(s, new(nomad.TaskState)).Events {
				if cluster.EventReason(e.Details, e.DisplayMessage) == cluster.ReasonNotStored {
					err = fmt.Errorf("the last files are missing, because %s. See `nomad alloc fs %s %s`",
						cli.Escape(e.DisplayMessage), show.ShortID(a.ID), cluster.CheckpointDirName)
				}
			}
		}
	}
	if running {
		fmt.Fprintln(warnings, "The job has not ended, so these are not its last files.")
	}
	return err
}

// NewestByFolder returns the last checkpoint of each allocation or gang, by the name of the folder that it belongs in.
// If there is only one, and the job has no other groups, that name is "".
func NewestByFolder(list []apitype.Checkpoint, group string, others bool) map[string]apitype.Checkpoint {
	newest := map[string]apitype.Checkpoint{}
	for _, c := range list {
		folder := PlainFolder(c.Group)
		isSibling := func(other apitype.Checkpoint) bool { return other.Group == c.Group && other.Index > 0 }
		if slices.ContainsFunc(list, isSibling) {
			folder = filepath.Join(folder, strconv.Itoa(c.Index))
		}
		if group == "" || group == c.Group {
			newest[folder] = c
		}
	}
	if len(newest) == 1 && !others {
		return map[string]apitype.Checkpoint{"": newest[slices.Sorted(maps.Keys(newest))[0]]}
	}
	return newest
}

// PlainFolder returns a name that cannot lead out of its directory. Different names stay different.
func PlainFolder(name string) string {
	name = strings.NewReplacer("%", "%25", "/", "%2F").Replace(name)
	if rest, ok := strings.CutPrefix(name, "."); ok {
		return "%2E" + rest
	}
	return name
}
