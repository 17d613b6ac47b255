package planner

import (
	"fmt"
	"io/fs"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/acl"
)

// A mount is a volume block together with its volume_mount.
type mount struct {
	Name, Source, Destination string
	ReadOnly                  bool
}

var plainPath = regexp.MustCompile(`^[\pL\pN_./=+@,-]{1,500}$`)

func isPlainPath(name string) bool {
	return plainPath.MatchString(name) && fs.ValidPath(name) && name != "."
}

// mounts returns the volumes of a run, and the value of cluster.MetaLinks. A relative path becomes a link, because a
// mount point in the working directory would be stored.
func (s *scope) mounts(r *apitype.RunRequest) (mounts []mount, links string, _ error) {
	if len(r.Mounts) > cluster.MaxLinks {
		return nil, "", invalid("--mount is given %d times: use at most %d", len(r.Mounts), cluster.MaxLinks)
	}
	var taken, entries []string
	for _, d := range r.Data {
		taken = append(taken, d.Name)
	}

	for _, m := range r.Mounts {
		if err := checkMount(m, taken); err != nil {
			return nil, "", invalid("--mount: %v", err)
		}
		if err := s.mayMount(m); err != nil {
			return nil, "", err
		}
		taken = append(taken, m.Path)

		next := mount{Source: m.Volume, Destination: m.Path, ReadOnly: !m.Writable}
		if !path.IsAbs(m.Path) { // scripts record resolved paths, so this one must not depend on the order of the flags
			next.Destination = "/rx-volumes/" + m.Volume
			if m.Writable {
				next.Destination += "+rw"
			}
			entries = append(entries, m.Path+"="+path.Join(next.Destination, m.Folder))
		}
		if !slices.ContainsFunc(mounts, func(other mount) bool { return other.Destination == next.Destination }) {
			next.Name = fmt.Sprint("mount-", len(mounts)+1)
			mounts = append(mounts, next)
		}
	}
	return mounts, strings.Join(entries, " "), nil
}

func checkMount(m apitype.Mount, taken []string) error {
	overlaps := func(other string) bool { return cluster.PathsOverlap(m.Path, other) }
	isReserved := strings.HasPrefix(m.Path, "/rx-") || overlaps("/"+cluster.CheckpointDirName)
	switch {
	case cluster.CheckVolumeName(m.Volume) != nil || !isPlainPath(m.Volume):
		return fmt.Errorf("%.80q is not the name of a host volume: write PATH=VOLUME/FOLDER", m.Volume)
	case m.Folder != "" && !isPlainPath(m.Folder):
		return fmt.Errorf("%.80q is not a plain path inside the volume: mount a folder above it", m.Folder)
	case !path.IsAbs(m.Path):
		return cluster.CheckFolderPath(m.Path, taken)
	case !isPlainPath(m.Path[1:]):
		return fmt.Errorf("%.80q cannot be the volume's path: use one such as /mnt/lab", m.Path)
	case m.Folder != "":
		return fmt.Errorf("only a whole volume can appear at %s: leave out /%s, or use a relative path", m.Path, m.Folder)
	case isReserved, slices.ContainsFunc(taken, overlaps):
		return fmt.Errorf("%s overlaps another folder of the run: choose another path", m.Path)
	}
	return nil
}

// mayMount anticipates the check of the job's volumes, so that the error can name the remedy.
func (s *scope) mayMount(m apitype.Mount) error {
	needed := acl.MountReadOnly
	if m.Writable {
		needed = acl.MountReadWrite
	}
	if s.ACL.Allow(needed, "", m.Volume) || s.ACL.Allow(acl.MountReadWrite, "", m.Volume) {
		return nil
	}
	return cluster.Errorf(cluster.CodeForbidden, "Permission denied: --mount needs %s for %q: %s", needed, m.Volume,
		grantAdvice)
}

const grantAdvice = "ask an operator for `rxvision agent grant-volume`"
