package project

import (
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"

	"github.com/rxvision/rxvision/internal/inference/modeldir"
	"github.com/rxvision/rxvision/internal/tree"
)

// ScanServer is like ScanCode for the folder of a model's server. It has no limit on bytes, and keeps the files of
// weights that only Git ignores. An ignored folder stays out, because it may hold every checkpoint of a training.
func ScanServer(dir string) (*Folder, error) {
	f, err := newFolder(dir)
	if err != nil {
		return nil, err
	}
	r, err := readRules(f.Dir)
	if err != nil {
		return nil, err
	}

	const advice = "put a copy in its place, or add it to " + IgnoreFile
	err = f.walk(maxCodeFiles, advice, func(name string, e fs.DirEntry) string {
		reason := r.reason(name, e.IsDir())
		switch {
		case reason != reasonGit || !f.holdsWeights(name):
			return reason
		case e.IsDir():
			return reasonGitWeights
		}
		return ""
	})
	if err != nil {
		return nil, err
	}
	if len(f.Files) > maxCodeFiles {
		return nil, fmt.Errorf("%s has more than %d files: add what the server does not need to %s",
			f.Dir, maxCodeFiles, IgnoreFile)
	}
	if i := slices.IndexFunc(f.Files, func(file tree.LocalFile) bool { return file.Link != "" }); i >= 0 {
		return nil, fmt.Errorf("%q is a link, which a model's version cannot hold: %s", f.Files[i].Path, advice)
	}
	return f, nil
}

// holdsWeights reports whether a path is a file of weights, or has one among its first entries.
func (f *Folder) holdsWeights(name string) (found bool) {
	left := maxCodeFiles
	_ = fs.WalkDir(os.DirFS(f.Dir), name, func(name string, _ fs.DirEntry, _ error) error { // the callback never fails
		found = modeldir.MayBeWeights(name)
		left--
		if found || left == 0 {
			return fs.SkipAll
		}
		return nil
	})
	return found
}

// Names returns the paths of the regular files.
func (f *Folder) Names() (names []string) {
	for _, file := range f.Files {
		if file.Info.Mode().IsRegular() {
			names = append(names, file.Path)
		}
	}
	return names
}

// Keep leaves out all other regular files.
func (f *Folder) Keep(names []string) {
	f.Files = slices.DeleteFunc(f.Files, func(file tree.LocalFile) bool {
		if !file.Info.Mode().IsRegular() || slices.Contains(names, file.Path) {
			return false
		}
		f.leftOut[file.Path] = reasonUnselected
		f.Regular--
		f.Bytes -= file.Info.Size()
		return true
	})
}

// DescribesPackages reports whether the installation of a project's packages may read a file.
func DescribesPackages(name string) bool {
	isList := slices.ContainsFunc(packageLists, func(list packageList) bool { return list.name == name })
	isIncluded := path.Ext(name) == ".txt" && looksLikeRequirements(name)
	return isList || isIncluded || name == "constraints.txt" || name == "uv.toml"
}
