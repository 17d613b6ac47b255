package pyproject

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"path"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/rxvision/rxvision/internal/taskfs"
)

// Limits on the code, and on what a build adds to it.
const (
	maxCopyBytes  = 4 << 30
	maxBuiltFiles = 15_000
)

// removedList is the file in a pruned copy with the paths that the step has removed, separated by zero bytes.
const removedList = ".rx-removed"

// A Copy is a copy of the code in which a step of the installation runs. It records which files the step uses.
type Copy struct {
	code   Code
	stamps map[string]stamp  // by path
	watch  *taskfs.OpenWatch // nil if the node cannot record that
}

type stamp struct {
	inode   uint64
	bytes   int64
	changed int64 // Unix nanoseconds
}

// stampOf returns the zero value for a missing file.
func stampOf(dir *taskfs.Dir, name string) stamp {
	info, err := dir.Lstat(name)
	if err != nil {
		return stamp{}
	}
	stat := info.Sys().(*syscall.Stat_t)
	return stamp{stat.Ino, stat.Size, stat.Ctim.Nano()}
}

// Copy copies the code to an empty directory.
func (c Code) Copy(to *taskfs.Dir, uid, gid int) (*Copy, error) {
	if err := CopyFiles(c.Dir, to, c.Files, uid, gid); err != nil {
		return nil, err
	}

	// With one time for all files, a build cannot depend on their order.
	past := time.Now().Add(-time.Minute)
	stamps := map[string]stamp{}
	for _, name := range c.Files {
		if err := to.SetModTime(name, past); err != nil {
			return nil, err
		}
		stamps[name] = stampOf(to, name)
	}
	watch, _ := to.WatchOpens(c.Files) // without it, each edit repeats the step
	return &Copy{c, stamps, watch}, nil
}

// Stop ends the recording, and returns the files that were opened, or nil if that is unknown. The receiver may be nil.
func (c *Copy) Stop() (opened map[string]bool) {
	if c != nil && c.watch != nil {
		opened, _ = c.watch.Stop()
		c.watch = nil
	}
	return opened
}

// Inputs returns the files that the step has opened, moved or changed. If that is unknown, it returns all.
func (c *Copy) Inputs(dir *taskfs.Dir) []string {
	opened := c.Stop()
	if opened == nil {
		return c.code.Files
	}
	unused := func(name string) bool { return !opened[name] && stampOf(dir, name) == c.stamps[name] }
	return slices.DeleteFunc(slices.Clone(c.code.Files), unused)
}

// Prune leaves only the differences from the code in the copy.
func (c *Copy) Prune(dir *taskfs.Dir) error {
	removed := map[string]bool{}
	for name, before := range c.stamps {
		after := stampOf(dir, name)
		if after.inode == 0 || isFolder(dir, name) || !isFolder(dir, path.Dir(name)) {
			removed[name] = true
			for at := path.Dir(name); at != "." && !isFolder(dir, at); at = path.Dir(at) {
				removed[at] = true
			}
			continue
		}
		if after.bytes != before.bytes || (after != before && digestFile(dir, name) != digestFile(c.code.Dir, name)) {
			continue
		}
		if err := dir.Remove(name); err != nil {
			return err
		}
	}
	if err := dir.RemoveAll(".git"); err != nil {
		return err
	}
	list := slices.Sorted(maps.Keys(removed))
	slices.Reverse(list) // a folder follows its contents
	return dir.WriteFile(removedList, []byte(strings.Join(list, "\x00")), 0o644, -1, -1)
}

// isFolder follows no links.
func isFolder(dir *taskfs.Dir, name string) bool {
	sub, err := dir.Sub(name)
	return err == nil && sub.Close() == nil
}

// DigestInputs returns a text that changes with the given files.
func (c Code) DigestInputs(inputs []string) string {
	sum := sha256.New()
	for _, name := range inputs {
		fmt.Fprintf(sum, "%q %q\n", name, digestFile(c.Dir, name))
	}
	return fmt.Sprintf("%x", sum.Sum(nil))
}

// SplitPaths splits a list at its zero bytes.
func SplitPaths(list []byte) []string {
	return strings.FieldsFunc(string(list), func(r rune) bool { return r == 0 })
}

// digestFile describes the contents of a file or a link. It returns "" for anything else.
func digestFile(dir *taskfs.Dir, name string) string {
	if target := linkTarget(dir, name); target != "" {
		return "link " + target
	}
	f, info, err := dir.OpenFile(name)
	if err != nil {
		return ""
	}
	defer f.Close()
	sum := sha256.New()
	_, err = io.Copy(sum, io.LimitReader(f, maxCopyBytes))
	return fmt.Sprintf("%x %o %v", sum.Sum(nil), info.Mode()&0o100, err)
}

// linkTarget returns "" unless a path is a link.
func linkTarget(dir *taskfs.Dir, name string) string {
	parent, err := dir.Sub(path.Dir(name))
	if err != nil {
		return ""
	}
	defer parent.Close()
	target, _ := parent.Readlink(path.Base(name))
	return target
}

// ListRemoved returns the paths that the step of a pruned copy has removed.
func ListRemoved(dir *taskfs.Dir) ([]string, error) {
	list, err := dir.ReadFile(removedList, maxListBytes)
	return SplitPaths(list), err
}

// RemoveFiles removes files, and those folders that are empty by then.
func RemoveFiles(dir *taskfs.Dir, names []string) error {
	for _, name := range names {
		err := dir.Remove(name)
		if err != nil && !errors.Is(err, fs.ErrNotExist) && !isFolder(dir, name) {
			return err
		}
	}
	return nil
}

// ListBuilt returns the folders and then the files in a pruned copy, without bytecode.
func ListBuilt(dir *taskfs.Dir) ([]string, error) {
	var files []string
	folders := []string{"."}
	for i := 0; i < len(folders); i++ {
		sub, err := dir.Sub(folders[i])
		if err != nil {
			return nil, err
		}
		entries, err := sub.ReadDir(maxBuiltFiles + 1)
		sub.Close()
		if err != nil {
			return nil, err
		}

		for _, e := range entries {
			if name := path.Join(folders[i], e.Name()); !e.IsDir() {
				files = append(files, name)
			} else if e.Name() != "__pycache__" {
				folders = append(folders, name)
			}
		}
		if max(len(files), len(folders), len(entries)) > maxBuiltFiles {
			return nil, fmt.Errorf("the build leaves more than %d files in the project: build in $TMPDIR", maxBuiltFiles)
		}
	}
	files = slices.DeleteFunc(files, func(name string) bool { return name == removedList })
	return slices.Concat(folders[1:], files), nil
}

// CopyFiles copies files, links and folders to the same paths in another directory, but no folder's contents.
func CopyFiles(from, to *taskfs.Dir, names []string, uid, gid int) error {
	left := int64(maxCopyBytes)
	for _, name := range names {
		left -= stampOf(from, name).bytes
		if left < 0 {
			return fmt.Errorf("with %s, the project has more than %d GiB: move large files to --data", name, maxCopyBytes>>30)
		}
		if err := copyPath(from, to, name, uid, gid); err != nil {
			return err
		}
	}
	return nil
}

func copyPath(from, to *taskfs.Dir, name string, uid, gid int) error {
	if isFolder(from, name) {
		return to.Mkdir(name, 0o755, uid, gid)
	}
	if err := to.Mkdir(path.Dir(name), 0o755, uid, gid); err != nil {
		return err
	}
	if err := to.Remove(name); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if target := linkTarget(from, name); target != "" {
		return to.Symlink(target, name, uid, gid)
	}

	source, info, err := from.OpenFile(name)
	if err != nil {
		return err
	}
	defer source.Close()
	target, err := to.Create(name, 0o644|info.Mode()&0o111, uid, gid)
	if err != nil {
		return err
	}
	_, err = io.CopyN(target, source, info.Size())
	return errors.Join(err, target.Close())
}
