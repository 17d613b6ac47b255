package cluster

import (
	"fmt"
	"io/fs"
	"regexp"
	"slices"
	"strings"
)

// Names that the agent uses in the parent of a working directory, apart from DataDirName.
const (
	WorkDirName   = "work"
	HomeOwnerName = "owner"
)

// MaxLinks limits the entries of MetaLinks.
const MaxLinks = 16

var folderPath = regexp.MustCompile(`^\w[\w./-]{0,199}$`)

// CheckFolderPath returns an error unless data or a link can appear at a path, beside those at the other paths. Such a
// path is relative to the working directory, and may start with one "../".
func CheckFolderPath(path string, others []string) error {
	inner, inParent := strings.CutPrefix(path, "../")
	if !folderPath.MatchString(inner) || !fs.ValidPath(inner) {
		return fmt.Errorf("%.80q cannot be the folder's path: use one such as photos, data/coco or ../datasets, "+
			"with letters, digits, dots, dashes and underscores", path)
	}
	top, _, _ := strings.Cut(inner, "/")
	if inParent && slices.Contains([]string{WorkDirName, HomeOwnerName, DataDirName}, top) {
		return fmt.Errorf("../%s is reserved: choose another path", top)
	}
	for _, other := range others {
		if PathsOverlap(path, other) {
			return fmt.Errorf("the paths %q and %q overlap: give each folder its own", other, path)
		}
	}
	return nil
}

// Links returns the targets of the links in MetaLinks, by path.
func (g *TaskGroup) Links() map[string]string {
	links := map[string]string{}
	for entry := range strings.FieldsSeq(g.Meta[MetaLinks]) {
		path, target, _ := strings.Cut(entry, "=")
		links[path] = target
	}
	return links
}

// PlacesFolders reports whether the group has MetaLinks, or data at a path that is more than a name. The receiver may
// be nil.
func (g *TaskGroup) PlacesFolders() bool {
	if g == nil || g.Workspace == nil {
		return false
	}
	isNested := func(d DataSource) bool { return strings.Contains(d.Name, "/") }
	return g.Meta[MetaLinks] != "" || slices.ContainsFunc(g.Workspace.Data, isNested)
}
