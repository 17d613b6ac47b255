package pyproject

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path"
	"slices"
	"syscall"
	"time"

	"github.com/rxvision/rxvision/internal/taskfs"
)

// Limits on the code, and on what a build adds to it.
const (
	maxCopyBytes  = 4 << 30
	maxBuiltFiles = 15_000
)

// probeFile is in each Copy, and each step reads it first. It shows whether the file system records reads.
const probeFile = ".rx-probe"

// A Copy is a copy of the code in which a step of the installation runs. The times of its files show which ones the
// step has read. A step cannot hide that, because resetting a file's access time advances its change time.
type Copy struct {
	code   Code
	stamps map[string]stamp // by path
}

type stamp struct {
	inode         uint64
	read, changed int64 // Unix nanoseconds
}

// stampOf returns the zero value for a missing file.
func stampOf(dir *taskfs.Dir, name string) stamp {
	info, err := dir.Lstat(name)
	if err != nil {
		return stamp{}
	}
	stat := info.Sys().(*syscall.Stat_t)
	return stamp{stat.Ino, stat.Atim.Nano(), stat.Ctim.Nano()}
}

// Copy copies the code to an empty directory.
func (c Code) Copy(to *taskfs.Dir, uid, gid int) (*Copy, error) {
	if err := CopyFiles(c.Dir, to, c.Files, uid, gid); err != nil {
		return nil, err
	}
	if err := to.WriteFile(probeFile, []byte("\n"), 0o644, uid, gid); err != nil {
		return nil, err
	}

	// With one time for all files, a build cannot depend on their order.
	past := time.Now().Add(-time.Minute)
	stamps := map[string]stamp{}
	for _, name := range append(slices.Clone(c.Files), probeFile) {
		if err := to.SetModTime(name, past); err != nil {
			return nil, err
		}
		stamps[name] = stampOf(to, name)
	}
	return &Copy{c, stamps}, nil
}

// Inputs returns the files that have been read or changed in the copy. If that is not recorded, it returns all.
func (c *Copy) Inputs(dir *taskfs.Dir) []string {
	before, after := c.stamps[probeFile], stampOf(dir, probeFile)
	if after.read == before.read || after.changed != before.changed {
		return c.code.Files
	}
	untouched := func(name string) bool { return stampOf(dir, name) == c.stamps[name] }
	return slices.DeleteFunc(slices.Clone(c.code.Files), untouched)
}

// Prune leaves only the files in the copy that are new, or differ from the code.
func (c *Copy) Prune(dir *taskfs.Dir) error {
	for name, before := range c.stamps {
		after := stampOf(dir, name)
		untouched := after.inode == before.inode && after.changed == before.changed
		if !untouched && digestFile(dir, name) != digestFile(c.code.Dir, name) {
			continue
		}
		if err := dir.Remove(name); err != nil {
			return err
		}
	}
	return dir.RemoveAll(".git")
}

// DigestInputs returns a text that changes with the given files, and with the names of the modules beside them. A build
// that copies the modules of a package must also get a new one.
func (c Code) DigestInputs(inputs []string) string {
	sum := sha256.New()
	packages := map[string]bool{}
	for _, name := range inputs {
		fmt.Fprintf(sum, "%q %q\n", name, digestFile(c.Dir, name))
		if isModule(name) && path.Dir(name) != "." {
			packages[path.Dir(name)] = true
		}
	}
	for _, name := range c.Files {
		if packages[path.Dir(name)] {
			fmt.Fprintf(sum, "%q\n", name)
		}
	}
	return fmt.Sprintf("%x", sum.Sum(nil))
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

// ListBuilt returns the files and links in a pruned copy, without bytecode.
func ListBuilt(dir *taskfs.Dir) (files []string, _ error) {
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
	return files, nil
}

// CopyFiles copies files and links to the same paths in another directory, and replaces what is there.
func CopyFiles(from, to *taskfs.Dir, names []string, uid, gid int) error {
	left := int64(maxCopyBytes)
	for _, name := range names {
		info, err := from.Lstat(name)
		if err != nil {
			return err
		}
		left -= info.Size()
		if left < 0 {
			return fmt.Errorf("with %s, the project has more than %d GiB: move large files to --data", name, maxCopyBytes>>30)
		}
		if err := copyFile(from, to, name, uid, gid); err != nil {
			return err
		}
	}
	return nil
}

func copyFile(from, to *taskfs.Dir, name string, uid, gid int) error {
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
