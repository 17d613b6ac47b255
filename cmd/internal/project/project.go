// Package project decides which files of a local folder a run gets.
package project

import (
	"cmp"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"github.com/git-pkgs/gitignore"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/private"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/taskfs"
	"github.com/rxvision/rxvision/internal/tree"
)

// IgnoreFile has patterns as in .gitignore. They override all other rules.
const IgnoreFile = cluster.IgnoreFile

// ResultsDir is the folder into which results are downloaded by default.
const ResultsDir = "rxvision-results"

// Limits on the code. It shares the working directory, and that directory's limit on files, with the results.
const (
	maxCodeFiles = 15_000
	maxCodeBytes = 1 << 30
)

// Reasons for leaving out a path.
const (
	reasonIgnoreFile  = IgnoreFile
	reasonGit         = ".gitignore"
	reasonSecret      = "may be secret"
	reasonEnvironment = "environment"
	reasonTool        = "kept by a tool"
	reasonData        = "passed as data"
	reasonSpecial     = "not a file"
	reasonHidden      = "hidden"
	reasonUntracked   = "hidden, and neither tracked by Git nor listed with ! in " + IgnoreFile
	reasonGitWeights  = "has weights, but is in .gitignore: if the server needs it, list it with ! in " + IgnoreFile
	reasonUnselected  = "not selected"
	reasonOutput      = "the output"
)

// defaults lists the patterns that are left out unless IgnoreFile says otherwise.
var defaults = []struct{ reason, patterns string }{
	{reasonTool, ".git .hg .svn __pycache__ .ipynb_checkpoints .mypy_cache .pytest_cache .ruff_cache .DS_Store " +
		".terraform /rxvision-data /" + ResultsDir},
	{reasonEnvironment, ".venv .tox .nox .pixi .direnv node_modules"},
	{reasonSecret, ".env .env.* !.env.example !.env.sample *.env .envrc .netrc .pypirc .npmrc .git-credentials " +
		".vault-token .ssh .aws .gnupg .kube .docker/ id_rsa id_ecdsa id_ed25519 *.pem *.key *.p12 *.pfx *.tfstate " +
		"*.tfstate.backup kaggle.json credentials.json service-account*.json secrets.toml operator.json " +
		"**/rxvision/login.json"},
}

// A Folder lists the files to upload from a directory.
type Folder struct {
	Dir     string // absolute, without links
	Files   []tree.LocalFile
	Regular int // the number of regular files
	Bytes   int64
	leftOut map[string]string // reasons by path
}

// ScanData lists the files of a directory. It leaves out only what hidden folders hold; see rules.hides.
func ScanData(dir string) (*Folder, error) {
	f, err := newFolder(dir)
	if err != nil {
		return nil, err
	}
	r, err := readRules(f.Dir)
	if err != nil {
		return nil, err
	}

	return f, f.walkData(func(name string, e fs.DirEntry) string {
		if r.hides(name, e.IsDir()) {
			return reasonUntracked
		}
		return ""
	})
}

// ScanInput is like ScanData, but leaves out all hidden files, and another directory that may be inside this one.
func ScanInput(dir, other string) (*Folder, error) {
	f, err := newFolder(dir)
	if err != nil {
		return nil, err
	}

	otherInfo, _ := os.Stat(other) // it need not exist
	return f, f.walkData(func(_ string, e fs.DirEntry) string {
		if strings.HasPrefix(e.Name(), ".") {
			return reasonHidden
		}
		if !e.IsDir() {
			return ""
		}
		if info, err := e.Info(); err == nil && os.SameFile(info, otherInfo) {
			return reasonOutput
		}
		return ""
	})
}

func (f *Folder) walkData(leaveOut func(name string, e fs.DirEntry) string) error {
	advice := "put what it leads to in its place, or pass that as data of its own"
	if err := f.walk(cluster.MaxDataFiles, advice, leaveOut); err != nil {
		return err
	}
	if len(f.Files) > cluster.MaxDataFiles {
		return fmt.Errorf("%s has more than %d files: pack them into archives, or use a volume with --mount",
			f.Dir, cluster.MaxDataFiles)
	}
	return nil
}

// ScanCode lists the files of a project, without the given folders of data. The run gets other folders at the
// reserved paths, which replace any links that lead out of the project there.
func ScanCode(dir string, data []*Folder, reserved ...string) (*Folder, error) {
	f, err := newFolder(dir)
	if err != nil {
		return nil, err
	}
	r, err := readRules(f.Dir)
	if err != nil {
		return nil, err
	}
	// Counting beyond the limit finds the largest folders, but a huge tree must not take minutes.
	const maxCounted = 20 * maxCodeFiles
	advice := "copy what it leads to, pass that with --data, or add the link to " + IgnoreFile
	err = f.walk(maxCounted, advice, func(name string, e fs.DirEntry) string {
		if !e.Type().IsRegular() {
			target, _ := filepath.EvalSymlinks(filepath.Join(f.Dir, name)) // "" for a broken link
			if slices.ContainsFunc(data, func(d *Folder) bool { return d.Dir == target }) {
				return reasonData
			}
			leadsOut := e.Type() == fs.ModeSymlink && !cluster.PathWithin(target, f.Dir)
			if leadsOut && slices.ContainsFunc(reserved, func(p string) bool { return cluster.PathWithin(p, name) }) {
				return reasonData
			}
		}
		return r.reason(name, e.IsDir())
	})
	if len(f.Files) > maxCodeFiles || f.Bytes > maxCodeBytes {
		return nil, f.tooLarge()
	}
	if err != nil {
		return nil, err
	}
	return f, f.checkFree(reserved)
}

// checkFree returns an error if a file is in the way of a folder at one of the paths.
func (f *Folder) checkFree(paths []string) error {
	for _, file := range f.Files {
		for _, p := range paths {
			blocksParent := !file.Info.IsDir() && cluster.PathWithin(p, file.Path)
			if file.Path == p || blocksParent {
				return fmt.Errorf("the code also has %q: give the data another path, or add /%[1]s to %s", file.Path, IgnoreFile)
			}
		}
	}
	return nil
}

func newFolder(dir string) (*Folder, error) {
	resolved, err := filepath.Abs(dir)
	if err == nil {
		resolved, err = filepath.EvalSymlinks(resolved)
	}
	if err != nil {
		return nil, err
	}
	if info, err := os.Stat(resolved); err != nil || !info.IsDir() {
		return nil, cmp.Or(err, fmt.Errorf("%s is not a folder: name the folder that has it", dir))
	}
	if err := private.Check(resolved); err != nil {
		return nil, err
	}
	return &Folder{Dir: resolved, leftOut: map[string]string{}}, nil
}

// walk lists the files for which leaveOut returns no reason. It stops after one more than limit.
func (f *Folder) walk(limit int, linkAdvice string, leaveOut func(name string, e fs.DirEntry) string) error {
	var badLink error
	err := fs.WalkDir(os.DirFS(f.Dir), ".", func(name string, e fs.DirEntry, err error) error {
		if err != nil || name == "." {
			return err
		}
		reason := leaveOut(name, e)
		if e.Type()&^(fs.ModeDir|fs.ModeSymlink) != 0 {
			reason = reasonSpecial
		}
		if reason != "" {
			f.leftOut[name] = reason
			if e.IsDir() {
				return fs.SkipDir
			}
			return nil
		}

		file := tree.LocalFile{Path: name}
		if file.Info, err = e.Info(); err != nil {
			return err
		}
		if e.Type() == fs.ModeSymlink {
			if file.Link, err = os.Readlink(filepath.Join(f.Dir, name)); err != nil {
				return err
			}
			if file.Link = f.relative(name, file.Link); !taskfs.StaysInside(name, file.Link) && badLink == nil {
				badLink = fmt.Errorf("the link %q leads out of the folder, to %q: %s", name, file.Link, linkAdvice)
			}
		}
		if e.Type().IsRegular() {
			f.Regular++
			f.Bytes += file.Info.Size()
		}
		if f.Files = append(f.Files, file); len(f.Files) > limit {
			return fs.SkipAll
		}
		return nil
	})
	if err != nil {
		return fmt.Errorf("read %s: %w", f.Dir, err)
	}
	return badLink
}

// relative rewrites a link's absolute target if that is inside the folder.
func (f *Folder) relative(link, target string) string {
	if inside, ok := strings.CutPrefix(target, f.Dir+"/"); ok && fs.ValidPath(inside) {
		return strings.Repeat("../", strings.Count(link, "/")) + inside
	}
	return target
}

func (f *Folder) tooLarge() error {
	files, bytes := map[string]int64{}, map[string]int64{}
	for _, file := range f.Files {
		top, _, _ := strings.Cut(file.Path, "/")
		files[top]++
		bytes[top] += file.Info.Size()
	}
	share := func(top string) float64 {
		return max(float64(files[top])/maxCodeFiles, float64(bytes[top])/maxCodeBytes)
	}
	tops := slices.SortedFunc(maps.Keys(files), func(a, b string) int { return cmp.Compare(share(b), share(a)) })
	var largest []string
	for _, top := range tops[:min(len(tops), 3)] {
		largest = append(largest, fmt.Sprintf("%q (%s, %s)", top, errtext.Count(int(files[top]), "file"),
			cli.FormatBytes(bytes[top])))
	}
	return fmt.Errorf("%s exceeds the limit for code, %d files or %s. The largest parts are %s: pass data with --data, "+
		"and add what the run does not need to %s", f.Dir, maxCodeFiles, cli.FormatBytes(maxCodeBytes),
		strings.Join(largest, ", "), IgnoreFile)
}

var notPlain = regexp.MustCompile(`[^a-z0-9]+`)

// Name returns a short, plain form of the folder's name.
func (f *Folder) Name() string {
	name := strings.Trim(fmt.Sprintf("%.30s", notPlain.ReplaceAllString(strings.ToLower(filepath.Base(f.Dir)), "-")), "-")
	if name == "" {
		return "run"
	}
	return name
}

// Has reports whether a path is among the files.
func (f *Folder) Has(name string) bool {
	return slices.ContainsFunc(f.Files, func(file tree.LocalFile) bool { return file.Path == name })
}

// LeftOut returns one line for each reason for which paths were left out.
func (f *Folder) LeftOut() (lines []string) {
	const shown = 8
	byReason := map[string][]string{}
	for _, name := range slices.Sorted(maps.Keys(f.leftOut)) {
		byReason[f.leftOut[name]] = append(byReason[f.leftOut[name]], name)
	}
	for _, reason := range slices.Sorted(maps.Keys(byReason)) {
		names := byReason[reason]
		slices.SortStableFunc(names, func(a, b string) int { return strings.Count(a, "/") - strings.Count(b, "/") })
		if len(names) > shown {
			names = append(names[:shown:shown], fmt.Sprintf("and %d more", len(names)-shown))
		}
		lines = append(lines, fmt.Sprintf("%s (%s)", strings.Join(names, ", "), reason))
	}
	return lines
}

// whyLeftOut returns the reason why a path or one of its parents was left out, or "".
func (f *Folder) whyLeftOut(name string) string {
	for ; fs.ValidPath(name) && name != "."; name = path.Dir(name) {
		if reason := f.leftOut[name]; reason != "" {
			return reason
		}
	}
	return ""
}

// rules holds the patterns that apply to a project.
type rules struct {
	dir           string
	own, defaults *gitignore.Matcher
	git           *gitignore.Matcher
	gitPrefix     string          // the project's path in its repository
	wanted        map[string]bool // paths that IgnoreFile brings back, and the folders in them
	tracked       map[string]bool // paths that Git tracks, and their parents
	hidden        map[string]bool // hidden folders that IgnoreFile does not bring back, and the folders in them
}

func readRules(dir string) (*rules, error) {
	r := &rules{
		dir: dir, own: gitignore.New(""), defaults: gitignore.New(""),
		wanted: map[string]bool{}, tracked: map[string]bool{}, hidden: map[string]bool{},
	}
	own, err := os.ReadFile(filepath.Join(dir, IgnoreFile))
	if err != nil && !os.IsNotExist(err) {
		return nil, err
	}
	r.own.AddPatternsWithSource(own, "", IgnoreFile)
	if errs := r.own.Errors(); len(errs) > 0 {
		return nil, errs[0]
	}
	for _, d := range defaults {
		r.defaults.AddPatternsWithSource([]byte(strings.ReplaceAll(d.patterns, " ", "\n")), "", d.reason)
	}

	root := repositoryOf(dir)
	r.git = gitignore.New(root)
	if root != dir {
		for name := range strings.SplitSeq(strings.TrimPrefix(dir[len(root):], "/"), "/") {
			r.gitPrefix = path.Join(r.gitPrefix, name)
			r.git.AddFromFile(filepath.Join(root, r.gitPrefix, ".gitignore"), r.gitPrefix)
		}
	}
	if r.gitPrefix != "" && r.git.MatchPath(r.gitPrefix, true) { // then it is not part of that repository
		r.git = gitignore.New(dir)
		r.gitPrefix = ""
	}
	for name := range strings.SplitSeq(git(dir, "ls-files", "-z", "--cached", "--recurse-submodules"), "\x00") {
		for ; fs.ValidPath(name) && name != "."; name = path.Dir(name) {
			r.tracked[name] = true
		}
	}
	return r, nil
}

// reason returns why a path is left out, or "". It must be called for a directory before its files.
func (r *rules) reason(name string, isDir bool) string {
	pattern := name
	if isDir {
		pattern += "/"
		r.git.AddFromFile(filepath.Join(r.dir, name, ".gitignore"), path.Join(r.gitPrefix, name))
	}
	own, byDefault := r.own.MatchDetail(pattern), r.defaults.MatchDetail(pattern)
	hidden := r.hides(name, isDir)
	switch {
	case name == cluster.NotesDir:
		return reasonTool
	case own.Ignored:
		return reasonIgnoreFile
	case hidden:
		return cmp.Or(byDefault.Source, reasonUntracked)
	case own.Matched:
		r.wanted[name] = true
		return ""
	case byDefault.Ignored && (!r.wanted[path.Dir(name)] || r.defaults.MatchPath(path.Base(name), isDir)):
		return byDefault.Source
	case r.wanted[path.Dir(name)]: // Git would leave out all of a folder that it ignores
		r.wanted[name] = isDir
		return ""
	case isDir && (exists(r.dir, name, "pyvenv.cfg") || exists(r.dir, name, "conda-meta")):
		return reasonEnvironment
	case !r.tracked[name] && r.git.MatchPath(path.Join(r.gitPrefix, name), isDir):
		return reasonGit
	}
	return ""
}

// hides reports whether a path is or lies in a hidden folder, where tools keep their tokens, and neither Git nor
// IgnoreFile asks for it. It must be called for a directory before its files.
func (r *rules) hides(name string, isDir bool) bool {
	isHiddenFolder := isDir && strings.HasPrefix(path.Base(name), ".")
	if !isHiddenFolder && !r.hidden[path.Dir(name)] {
		return false
	}

	pattern := name
	if isDir {
		pattern += "/"
	}
	own := r.own.MatchDetail(pattern)
	namesHidden := strings.HasPrefix(own.Pattern, "!.") || strings.Contains(own.Pattern, "/.") // unlike "!*/"
	if own.Negate && namesHidden {
		return false
	}
	r.hidden[name] = isDir
	return !r.tracked[name]
}

func exists(parts ...string) bool {
	_, err := os.Lstat(filepath.Join(parts...))
	return err == nil
}
