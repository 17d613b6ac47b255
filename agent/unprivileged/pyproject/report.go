package pyproject

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"net/url"
	"path"
	"regexp"
	"runtime"
	"slices"
	"strings"

	"github.com/BurntSushi/toml"

	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/internal/taskfs"
)

const maxPackages = 2000

// A lock is a file in the format of PEP 751, without the conditions of its packages.
type lock struct {
	Packages []lockEntry `toml:"packages"`
}

type lockEntry struct {
	Name      string            `toml:"name"`
	Version   string            `toml:"version,omitempty"`
	VCS       map[string]string `toml:"vcs,omitempty"`
	Directory map[string]any    `toml:"directory,omitempty"`
	Archive   *lockFile         `toml:"archive,omitempty"`
	Sdist     *lockFile         `toml:"sdist,omitempty"`
	Wheels    []lockFile        `toml:"wheels,omitempty"`
}

type lockFile struct {
	Name         string            `toml:"name,omitempty"`
	URL          string            `toml:"url,omitempty"`
	Path         string            `toml:"path,omitempty"`
	Subdirectory string            `toml:"subdirectory,omitempty"`
	Size         int64             `toml:"size,omitzero"`
	Hashes       map[string]string `toml:"hashes"`
}

// A lockUse names a lock, and the part of it to install.
type lockUse struct {
	File     string
	Selected map[string]string   // the versions that apply to the node, by name; nil means all
	Unhashed map[string]string   // further versions, by name, from an index of the operator's that lists no digests
	Hashes   map[string][]string // the only SHA-256 digests that the project accepts for some packages, by name
}

// ReadReport reads the result of a step, which the project's code may have forged.
func ReadReport(dir *taskfs.Dir) (helper.Report, error) {
	var report struct {
		helper.Report
		Locks [2]lockUse // the second replaces packages of the first
	}
	text, err := dir.ReadFile("report.json", maxListBytes)
	if err != nil {
		return helper.Report{}, err
	}
	if err := json.Unmarshal(text, &report); err != nil {
		return helper.Report{}, err
	}

	packages := map[string]helper.Package{}
	for _, l := range report.Locks {
		if l.File == "" {
			continue
		}
		if err := readLock(dir, l, packages); err != nil {
			return helper.Report{}, err
		}
	}
	byName := func(a, b helper.Package) int { return cmp.Compare(a.Name, b.Name) }
	report.Packages = slices.SortedFunc(maps.Values(packages), byName)
	return report.Report, nil
}

var (
	packageName    = regexp.MustCompile(`^[a-z0-9][a-z0-9-]{0,99}$`)
	packageVersion = regexp.MustCompile(`^[\w.+!-]{0,80}$`)
	sha256Digest   = regexp.MustCompile(`^[0-9a-f]{64}$`)
)

// readLock adds the selected packages of a lock to a map.
func readLock(dir *taskfs.Dir, use lockUse, packages map[string]helper.Package) error {
	text, err := dir.ReadFile(use.File, maxListBytes)
	if err != nil {
		return err
	}
	var l lock
	if err := toml.Unmarshal(text, &l); err != nil {
		return err
	}
	for name, version := range use.Unhashed {
		l.Packages = append(l.Packages, lockEntry{Name: name, Version: version})
	}
	if len(l.Packages) > maxPackages {
		return fmt.Errorf("the project has more than %d packages", maxPackages)
	}

	seen := map[string]bool{}
	for _, e := range l.Packages {
		if !packageName.MatchString(e.Name) || !packageVersion.MatchString(e.Version) {
			return fmt.Errorf("%.100q %.100q is not a normalized name with a version", e.Name, e.Version)
		}
		if use.Unhashed[e.Name] != "" {
			pin := e.Name + "==" + e.Version
			packages[e.Name] = helper.Package{
				Name: e.Name, Version: e.Version, Key: pin, Pin: pin, Requirement: e.Name + "===" + e.Version,
			}
			continue
		}
		version, applies := use.Selected[e.Name]
		otherVersion := version != "" && e.Version != "" && version != e.Version
		if use.Selected != nil && (!applies || otherVersion) {
			continue
		}

		// A lock can have one version from two indexes, for different systems.
		e.Wheels = slices.DeleteFunc(e.Wheels, isForOtherSystem)
		if seen[e.Name] && len(e.Wheels) == 0 {
			continue
		}
		seen[e.Name] = true
		if stated, ok := use.Hashes[e.Name]; ok && !e.keepOnly(stated) {
			return fmt.Errorf("no file of %s %s has a SHA-256 digest that the project states: check the index, "+
				"or update the hashes", e.Name, e.Version)
		}
		e.dropTwins()
		if packages[e.Name], err = e.describe(); err != nil {
			return err
		}
	}
	return nil
}

// keepOnly removes the files with other SHA-256 digests, and reports whether any is left.
func (e *lockEntry) keepOnly(digests []string) bool {
	isOther := func(f lockFile) bool { return !slices.Contains(digests, f.Hashes["sha256"]) }
	e.Wheels = slices.DeleteFunc(e.Wheels, isOther)
	if e.Sdist != nil && isOther(*e.Sdist) {
		e.Sdist = nil
	}
	return len(e.Wheels) > 0 || e.Sdist != nil || (e.Archive != nil && !isOther(*e.Archive))
}

// dropTwins keeps the first wheel of each name, which uv would choose. A mirror could otherwise supply the other one.
func (e *lockEntry) dropTwins() {
	count := map[string]int{}
	e.Wheels = slices.DeleteFunc(e.Wheels, func(f lockFile) bool {
		count[f.fileName()]++
		return count[f.fileName()] > 1
	})
}

// isForOtherSystem reports whether a wheel is certainly of no use here. uv chooses among the rest.
func isForOtherSystem(wheel lockFile) bool {
	name := wheel.fileName()
	platform := name[strings.LastIndex(name, "-")+1:]
	machine := map[string]string{"amd64": "x86_64", "arm64": "aarch64"}[runtime.GOARCH]
	isNative := strings.Contains(platform, "linux") && strings.Contains(platform, machine)
	return platform != "any.whl" && !isNative
}

func (f lockFile) fileName() string {
	u, err := url.Parse(f.URL)
	if err != nil {
		u = new(url.URL)
	}
	return cmp.Or(f.Name, path.Base(cmp.Or(f.Path, u.Path)))
}

func (e lockEntry) describe() (helper.Package, error) {
	text, err := toml.Marshal(lock{[]lockEntry{e}})
	p := helper.Package{Name: e.Name, Version: e.Version, Key: e.key(), Lock: string(text)}

	files := e.Wheels
	if e.Sdist != nil {
		files = append(slices.Clone(files), *e.Sdist)
	}
	var hashes string
	for _, f := range files {
		p.Bytes = max(p.Bytes, f.Size)
		if digest := f.Hashes["sha256"]; sha256Digest.MatchString(digest) {
			hashes += " --hash=sha256:" + digest
		}
	}
	if hashes != "" {
		p.Requirement = e.Name + "===" + e.Version + hashes
	}

	if len(files) > 0 {
		p.Pin = e.Name + "==" + e.Version
	} else if e.VCS != nil {
		p.Pin = fmt.Sprintf("%s @ git+%s@%s", e.Name, e.VCS["url"], e.VCS["commit-id"])
		if folder := e.VCS["subdirectory"]; folder != "" {
			p.Pin += "#subdirectory=" + folder
		}
		if revision := e.VCS["requested-revision"]; revision != "" {
			p.Pin += " # " + revision
		}
	}
	return p, err
}

// key returns helper.Package.Key. Entries with equal keys must install equal files, whoever wrote them.
func (e lockEntry) key() string {
	wheels := e.Wheels
	if e.Archive != nil {
		wheels = append(slices.Clone(wheels), *e.Archive)
	}
	if len(wheels) == 0 || e.VCS != nil || e.Directory != nil {
		return ""
	}

	sum := sha256.New()
	fmt.Fprintf(sum, "%q %q", e.Name, e.Version)
	if e.Sdist != nil { // a mirror may supply any file with one of the entry's digests
		fmt.Fprintf(sum, " %q", e.Sdist.Hashes)
	}
	for _, f := range wheels {
		isRemote := f.Path == "" && (strings.HasPrefix(f.URL, "https://") || strings.HasPrefix(f.URL, "http://"))
		if !isRemote || path.Ext(f.fileName()) != ".whl" {
			return ""
		}
		fmt.Fprintf(sum, " %q %q", f.fileName(), f.Hashes)
		if e.Archive != nil || !sha256Digest.MatchString(f.Hashes["sha256"]) {
			fmt.Fprintf(sum, " %q", f.URL)
		}
	}
	return fmt.Sprintf("%.16x", sum.Sum(nil))
}
