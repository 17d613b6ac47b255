// Package taskfs safely opens, writes, removes and measures files in a directory that a task can modify concurrently.
// Every entry in such a directory is untrusted. It could be a symlink to a host file, a FIFO that blocks on open, or
// a hard link to another user's file. It could also be replaced between a check and its use.
//
// A Dir is a handle to a directory. The kernel confines path resolution to that directory, using openat2 with
// RESOLVE_BENEATH and RESOLVE_NO_MAGICLINKS. This requires Linux 5.6.
//
// [os.Root] is equally strict about paths, but it opens a file before the caller can check its type. Merely opening a
// FIFO, a device or a leased file has side effects. This package first obtains an O_PATH handle, checks the file
// type, and then opens the file through that handle.
//
// Reads follow symlinks that stay inside the directory. Writes, removals and Sub never follow symlinks.
package taskfs

import (
	"errors"
	"path"
	"slices"
	"strings"
)

// Sentinel errors, for use with errors.Is. The package also returns fs.ErrNotExist and fs.ErrExist.
var (
	ErrOutside    = errors.New("escapes the directory")
	ErrNotRegular = errors.New("is not a regular file")
	ErrTooLarge   = errors.New("is too large")
)

// StaysInside reports whether a link cannot lead out of its tree. The target may contain ".." only at its start.
// Elsewhere, ".." could follow another link, and the text would not show where it leads.
func StaysInside(link, target string) bool {
	if target == "" || path.IsAbs(target) {
		return false
	}
	steps := strings.Split(target, "/")
	depth := strings.Count(link, "/")
	for len(steps) > 0 && (steps[0] == ".." || steps[0] == ".") {
		if steps[0] == ".." {
			depth--
		}
		steps = steps[1:]
	}
	return depth >= 0 && !slices.Contains(steps, "..")
}
