// Package jobfiles chooses among the stored files of a job, and prints their download.
package jobfiles

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/explain"
	"github.com/rxvision/rxvision/cmd/internal/show"
	"github.com/rxvision/rxvision/internal/cli"
)

// CheckEmpty returns an error if a folder has files.
func CheckEmpty(dir string) error {
	if entries, _ := os.ReadDir(dir); len(entries) > 0 { // the download reports other errors
		return fmt.Errorf("folder %q already exists and is not empty: name a new one with --output", dir)
	}
	return nil
}

// Download calls client.Download, and prints its progress to w.
func Download(
	ctx context.Context, w io.Writer, api *client.Client, c apitype.Checkpoint, output string, o client.DownloadOptions,
) ([]string, error) {
	refreshes := o.Refresh && client.CanRefresh(output, c)
	if err := CheckEmpty(output); err != nil && !refreshes {
		return nil, err
	}
	if size, _ := c.Size(); refreshes || len(o.Only) > 0 {
		fmt.Fprintf(w, "Downloading from %s\n", sourceName(c))
	} else {
		fmt.Fprintf(w, "Downloading %s (%.1f MiB)\n", sourceName(c), float64(size)/(1<<20))
	}

	bar := show.Bar(w, "downloading")
	defer bar.Clear()
	o.Notice = func(line string) { fmt.Fprintln(w, cli.Escape(line)) }
	o.Progress = func(done, total int64) { bar.Set(min(done, total-1), total) }
	return api.Download(ctx, c, output, o)
}

// sourceName returns the name of a download's source. A state holds all of a job's files, so it appears as RUN@ID.
// Its own name is that of just one of those files or folders.
func sourceName(c apitype.Checkpoint) string {
	if c.Kind == cluster.KindEntry || c.Kind == cluster.KindFolder {
		return cmp.Or(c.Name, c.ID)
	}
	return cli.Escape(c.JobID + "@" + c.ID)
}

// Refresh downloads the result of NewestByFolder into output, which must be empty or an earlier download of the job.
// With patterns, it takes only the files that match, and fails if no folder has any.
func Refresh(
	ctx context.Context, w io.Writer, api *client.Client, newest map[string]apitype.Checkpoint, output string,
	patterns []string,
) ([]string, error) {
	folders := slices.Sorted(maps.Keys(newest))
	isEarlier := slices.ContainsFunc(folders, func(folder string) bool {
		return client.CanRefresh(filepath.Join(output, folder), newest[folder])
	})
	if err := CheckEmpty(output); err != nil && !isEarlier {
		return nil, err
	}

	paths := []string{}
	unmatched := 0
	for _, folder := range folders {
		o := client.DownloadOptions{Only: patterns, Refresh: true}
		written, err := Download(ctx, w, api, newest[folder], filepath.Join(output, folder), o)
		if errors.Is(err, client.ErrNoMatch) && unmatched < len(folders)-1 {
			unmatched++
			fmt.Fprintf(w, "%s: %v\n", cli.Escape(folder), err)
		} else if err != nil {
			return nil, err
		}
		paths = append(paths, written...)
	}
	return paths, nil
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
