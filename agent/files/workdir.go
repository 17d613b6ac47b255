package files

import (
	"context"
	"io/fs"
	"path"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/fleet/workdir"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// Limits of one search for event files.
const (
	maxSearchedFolders = 4000
	maxSearchedNames   = 100_000
	maxSearchedPath    = 512 // bytes
)

// serveWorkDir handles the operations of package workdir. It sends names and bytes, and parses no file.
func serveWorkDir(ctx context.Context, alloc Alloc, rel string, q *pb.FileRequest, out Stream) error {
	dir, err := taskfs.Open(alloc.Dir().Task("").Checkpoints())
	if err != nil {
		return clientError(alloc, q.Path, err)
	}
	defer dir.Close()

	switch q.Op {
	case workdir.OpEvents:
		return out.SendJSON(findEventFiles(ctx, dir))
	case workdir.OpList:
		entries, err := listFolder(dir, rel)
		if err != nil {
			return clientError(alloc, q.Path, err)
		}
		return out.SendJSON(entries)
	}
	f, info, err := dir.OpenFile(rel)
	if err != nil {
		return clientError(alloc, q.Path, err)
	}
	defer f.Close()
	return sendFile(f, info, q, out)
}

func runFile(name string, info fs.FileInfo) apitype.RunFile {
	return apitype.RunFile{
		Name: name, Dir: info.IsDir(), Link: info.Mode().Type() == fs.ModeSymlink,
		Size: info.Size(), Modified: info.ModTime().UnixMilli(),
	}
}

func listFolder(dir *taskfs.Dir, rel string) (entries []apitype.RunFile, _ error) {
	folder, err := dir.Sub(rel)
	if err != nil {
		return nil, err
	}
	defer folder.Close()
	infos, err := folder.ReadDir(maxEntries)
	for _, info := range infos {
		entries = append(entries, runFile(info.Name(), info))
	}
	return entries, err
}

// findEventFiles searches the upper folders first, and skips links. It returns at most one file beyond the limit.
func findEventFiles(ctx context.Context, dir *taskfs.Dir) (found []apitype.RunFile) {
	folders := []string{"."}
	seen := 0
	for i := 0; i < len(folders) && seen < maxSearchedNames && ctx.Err() == nil; i++ {
		f, _, err := dir.OpenAny(folders[i])
		if err != nil {
			continue // the task has removed it
		}
		entries, _ := f.ReadDir(maxEntries) // likewise
		f.Close()
		seen += len(entries)

		for _, entry := range entries {
			name := path.Join(folders[i], entry.Name())
			if len(name) > maxSearchedPath {
				continue
			}
			if entry.IsDir() && len(folders) < maxSearchedFolders {
				folders = append(folders, name)
			}
			if !workdir.IsEventFile(name) {
				continue
			}
			if info, err := dir.Lstat(name); err == nil && info.Mode().IsRegular() {
				found = append(found, runFile(name, info))
			}
			if len(found) > workdir.MaxEventFiles {
				return found
			}
		}
	}
	return found
}
