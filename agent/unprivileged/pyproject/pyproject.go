// Package pyproject finds the files of a Python project that decide what uv installs.
package pyproject

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"fmt"
	"io/fs"
	"maps"
	"path"
	"regexp"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// Limits on the files that an installation reads.
const (
	maxInputBytes = 256 << 20
	maxInputFiles = 5000
	maxListBytes  = 16 << 20 // of one file that lists requirements
	// MaxPins limits the size of pins, in bytes.
	MaxPins = 1 << 20
)

const (
	projectFile = "pyproject.toml"
	lockFile    = "uv.lock"
)

// A Project holds the files that decide what is installed. The user's own code is not among them, so that editing it
// needs no new environment.
type Project struct {
	file  string
	files map[string][]byte // by path
	args  []string          // that name the requirements for uv
	bytes int64

	// built names the file of a project whose requirements are known only after its build tool has read its source.
	built string
	dir   *taskfs.Dir

	// IsPackage is set if uv would also install the project itself. Its modules are imported from its folder instead.
	IsPackage bool
}

var (
	ownFolder = regexp.MustCompile(`(?m)^[ \t]*(?:(?:-e|--editable)[ \t=]*)?\./?(?:\[([\w., -]*)\])?[ \t\r]*(?:#.*)?$`)
	// Each of these matches a path that a file may name.
	requirementPath = regexp.MustCompile(
		`(?m)^[ \t]*(?:(?:-[rcef]|--(?:requirement|constraint|editable|find-links))[ \t=]*|[\w.-]+ *@ *(?:file:)?)?` +
			`((?:\.\.?/)?\w[^\s;#\[]*)`)
	tomlPath     = regexp.MustCompile(`\b(?:path|directory|editable) *= *"([^"]+)"`)
	dynamicNeeds = regexp.MustCompile(`(?m)^dynamic *= *\[[^\]]*["']dependencies["']`)
	members      = regexp.MustCompile(`(?m)^members *= *\[[^\]]*`)
	member       = regexp.MustCompile(`["']([^"'*]*)[^"']*["']`)
	option       = regexp.MustCompile(`^[ \t]*-`)
)

// Read reads a file of requirements, pyproject.toml or uv.lock from an untrusted directory, together with the
// local files that it names. The directory must stay open while the project is installed.
func Read(dir *taskfs.Dir, file string) (*Project, error) {
	p := &Project{file: file, files: map[string][]byte{}, args: []string{"-r", "./" + file}}
	if err := p.add(dir, file); err != nil {
		return nil, fmt.Errorf("read %s: %w", file, err)
	}
	for _, name := range []string{".python-version", "uv.toml", projectFile} {
		if _, err := dir.Lstat(name); err == nil && (name != projectFile || file == lockFile || p.IsPackage) {
			if err := p.add(dir, name); err != nil {
				return nil, fmt.Errorf("read %s: %w", name, err)
			}
		}
	}

	p.IsPackage = p.IsPackage || !isRequirements(file)

	own := ownFolder.FindSubmatch(p.files[file])
	if own != nil && isRequirements(file) && strings.Contains(string(p.files[projectFile]), "[project]") {
		p.args = append(p.args, "-r", projectFile)
		for extra := range strings.FieldsFuncSeq(string(own[1]), func(r rune) bool { return r == ',' || r == ' ' }) {
			p.args = append(p.args, "--extra="+extra)
		}
	}
	if _, err := dir.Lstat("setup.py"); own != nil && err == nil && !slices.Contains(p.args, projectFile) {
		p.built = "setup.py"
	}
	if text := p.files[projectFile]; file != lockFile && p.IsPackage && text != nil && !staticNeeds(text) {
		p.built = cmp.Or(p.built, projectFile)
	}
	if p.built != "" {
		p.dir = dir
		p.args = nil // forStep adds the project itself
		if file != projectFile {
			p.args = []string{"-r", "./" + file}
		}
		for _, name := range []string{"setup.py", "setup.cfg", "requirements.txt"} { // they usually list the requirements
			if _, err := dir.Lstat(name); err == nil {
				if err := p.add(dir, name); err != nil {
					return nil, fmt.Errorf("read %s: %w", name, err)
				}
			}
		}
	}
	for name, text := range p.files {
		if isRequirements(name) {
			p.files[name] = ownFolder.ReplaceAll(text, nil)
		}
	}
	return p, nil
}

// staticNeeds reports whether a pyproject.toml lists its requirements in the standard form.
func staticNeeds(text []byte) bool {
	return bytes.Contains(text, []byte("[project]")) && !dynamicNeeds.Match(text)
}

// forStep returns the files and arguments for a step. A project that must be built is resolved with its source,
// and the pins then stand for its requirements.
func (p *Project) forStep(step string) (*Project, error) {
	if p.built == "" {
		return p, nil
	}
	whole := *p
	if step != "resolve" {
		whole.args = append(slices.Clone(p.args), "-r", helper.PinsFile)
		return &whole, nil
	}
	whole.args = append(slices.Clone(p.args), "-r", p.built)
	whole.files = map[string][]byte{}
	if err := whole.readFolder(p.dir, "."); err != nil {
		return nil, fmt.Errorf("read the project for %s: %w; list its packages in a requirements file", p.built, err)
	}
	maps.Copy(whole.files, p.files)
	return &whole, nil
}

func isRequirements(name string) bool { return path.Ext(name) == ".txt" || path.Ext(name) == ".in" }

// add reads a file, and the files and folders that it names.
func (p *Project) add(dir *taskfs.Dir, name string) error {
	if _, known := p.files[name]; known {
		return nil
	}
	if err := p.read(dir, name, maxListBytes); err != nil {
		return err
	}
	text := string(p.files[name])
	var named []string
	if isRequirements(name) {
		p.IsPackage = p.IsPackage || ownFolder.MatchString(text)
		for _, m := range requirementPath.FindAllStringSubmatch(text, -1) {
			// Without an option or a slash, it is a package, even if the project has a folder of that name.
			if option.MatchString(m[0]) || strings.Contains(m[1], "/") || path.Ext(m[1]) == ".whl" {
				named = append(named, path.Join(path.Dir(name), m[1]), path.Clean(m[1]))
			}
		}
	} else if name == projectFile || name == lockFile {
		for _, m := range tomlPath.FindAllStringSubmatch(text, -1) {
			named = append(named, path.Clean(m[1]))
		}
		for _, m := range member.FindAllStringSubmatch(members.FindString(text), -1) { // of a workspace
			named = append(named, path.Clean(m[1]))
		}
	}

	for _, other := range named {
		info, err := dir.Lstat(other)
		switch {
		case err != nil || other == "." || !fs.ValidPath(other): // uv reports the paths that it needs
			continue
		case info.IsDir():
			err = p.readFolder(dir, other)
		case isRequirements(other):
			err = p.add(dir, other)
		case isRequirements(name) || path.Ext(other) == ".whl" || path.Ext(other) == ".gz":
			err = p.read(dir, other, maxInputBytes)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (p *Project) read(dir *taskfs.Dir, name string, limit int64) (err error) {
	if len(p.files) == maxInputFiles {
		return fmt.Errorf("its local packages have more than %d files: put them on an index", maxInputFiles)
	}
	p.files[name], err = dir.ReadFile(name, min(limit, maxInputBytes-p.bytes))
	p.bytes += int64(len(p.files[name]))
	return err
}

func (p *Project) readFolder(dir *taskfs.Dir, name string) error {
	sub, err := dir.Sub(name)
	if err != nil {
		return err
	}
	entries, err := sub.ReadDir(maxInputFiles)
	sub.Close()
	for _, e := range entries {
		switch next := path.Join(name, e.Name()); {
		case err != nil:
			return err
		case e.IsDir():
			err = p.readFolder(dir, next)
		case e.Mode().IsRegular():
			err = p.read(dir, next, maxInputBytes)
		}
	}
	return err
}

// Digest returns a text that changes with the files. Stored pins name it, so its formula must stay.
func (p *Project) Digest() string {
	sum := sha256.New()
	fmt.Fprintf(sum, "%q []\n", p.args)
	for _, name := range slices.Sorted(maps.Keys(p.files)) {
		fmt.Fprintf(sum, "%q %x\n", name, sha256.Sum256(p.files[name]))
	}
	return fmt.Sprintf("%x", sum.Sum(nil)[:16])
}

// pin matches the lines of uv's output that are valid constraints everywhere. It omits local packages.
var pin = regexp.MustCompile(`(?m)^[\w.-]+(==| @ (git\+|https?:))\S.*\n`)

func (p *Project) pinsHeader() string {
	return fmt.Sprintf("# The versions of this run, for %s with the digest %s.\n", p.file, p.Digest())
}

// Pins returns the versions in the output of "uv pip compile", marked as those of this project.
func (p *Project) Pins(resolved []byte) []byte {
	return append([]byte(p.pinsHeader()), bytes.Join(pin.FindAll(resolved, -1), nil)...)
}

// PinnedBy reports whether an earlier result of Pins still applies, or the project needs none.
func (p *Project) PinnedBy(pins []byte) bool {
	return p.file == lockFile || bytes.HasPrefix(pins, []byte(p.pinsHeader()))
}

// Copy copies the files that a step of the installation needs into a directory. It returns the arguments for uv.
func (p *Project) Copy(step string, to *taskfs.Dir, uid, gid int) (args []string, _ error) {
	needed, err := p.forStep(step)
	if err != nil {
		return nil, err
	}
	for name, text := range needed.files {
		if err := to.Mkdir(path.Dir(name), 0o755, uid, gid); err != nil {
			return nil, err
		}
		if err := to.WriteFile(name, text, 0o644, uid, gid); err != nil {
			return nil, err
		}
	}
	return needed.args, nil
}
