package unprivileged

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"path"
	"slices"

	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/agent/unprivileged/pyproject"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// Limits on the files of a model that a task gets a copy of, in bytes. It gets links to the others.
const (
	maxCopiedFile  = 4 << 20
	maxCopiedFiles = 128 << 20
)

func offerModelCopy(a *agent) {
	helper.CopyModel.Handle(a.Conn, func(_ context.Context, in helper.ModelCopy) (helper.None, error) {
		from, to := taskfs.FromFile(in.Files[0]), taskfs.FromFile(in.Files[1])
		defer from.Close()
		names := modelFiles(slices.Sorted(slices.Values(pyproject.SplitPaths(in.Data))))
		if err := names.copy(from, to, in); err != nil {
			return helper.None{}, err
		}
		offerProject(&workDir{agent: a, dir: to}, names)
		return helper.None{}, nil
	})
}

// modelFiles is the codeList of a directory that is never stored.
type modelFiles []string

func (m modelFiles) CodeFiles() []string { return m }

func (modelFiles) ChangeCode(names []string, change func([]string) error) error { return change(names) }

func (m modelFiles) copy(from, to *taskfs.Dir, in helper.ModelCopy) error {
	left := int64(maxCopiedFiles)
	for _, name := range m {
		info, err := from.Lstat(name)
		if err != nil {
			return err
		}
		if err := to.Mkdir(path.Dir(name), 0o755, in.UID, in.GID); err != nil {
			return err
		}

		if info.Size() <= min(maxCopiedFile, left) || name == in.Command {
			left -= info.Size()
			err = copyExecutable(from, to, name, in.UID, in.GID)
		} else {
			err = to.Symlink(path.Join(in.Seen, name), name, in.UID, in.GID)
		}
		if err != nil && !errors.Is(err, fs.ErrExist) { // an earlier helper may have made the link
			return err
		}
	}
	return nil
}

// copyExecutable makes the copy executable, because a version does not record which files were.
func copyExecutable(from, to *taskfs.Dir, name string, uid, gid int) error {
	source, _, err := from.OpenFile(name)
	if err != nil {
		return err
	}
	defer source.Close()
	return to.Replace(name, 0o755, uid, gid, func(w io.Writer) error {
		_, err := io.Copy(w, source)
		return err
	})
}
