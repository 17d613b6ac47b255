package project

import (
	"fmt"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/errtext"
)

// CheckCommand returns an error if a command names a script that the run would not have. The paths in elsewhere are
// those of the folders that it gets from other sources.
func (f *Folder) CheckCommand(command, elsewhere []string) error {
	if strings.ContainsAny(command[0], " \t") && !f.Has(path.Clean(command[0])) {
		return fmt.Errorf("%q is not a program: remove the quotes, or use sh -c '...'", command[0])
	}
	i := slices.IndexFunc(command, isScript)
	if i < 0 || slices.Contains(command[:i], "-c") || !runsScripts(command[:i]) {
		return nil
	}
	script := path.Clean(command[i])
	if inside, ok := strings.CutPrefix(script, f.Dir+"/"); ok {
		return fmt.Errorf("the run gets its own copy of the folder: write %q instead of %q", inside, script)
	}
	holdsScript := func(folder string) bool { return cluster.PathWithin(script, folder) }
	if path.IsAbs(script) || slices.ContainsFunc(elsewhere, holdsScript) {
		return nil
	}
	if err := f.Require(script); err != nil || i > 0 {
		return err
	}

	info, err := os.Stat(filepath.Join(f.Dir, script))
	if err == nil && (info.Mode()&0o100 == 0 || !strings.Contains(command[0], "/")) {
		return fmt.Errorf("%q cannot be run as a program: put python or sh before it, or make it executable and write ./%s",
			script, script)
	}
	return err
}

func isScript(word string) bool {
	return (path.Ext(word) == ".py" || path.Ext(word) == ".sh") && !strings.ContainsAny(word, "={") && word[0] != '-'
}

// runsScripts reports whether the words before a script are a known interpreter with its options. For any other
// program, the name of a script could mean something else.
func runsScripts(words []string) bool {
	if len(words) == 0 {
		return true
	}
	program := strings.TrimRight(path.Base(words[0]), "0123456789.")
	known := []string{"python", "torchrun", "accelerate", "deepspeed", "sh", "bash"}
	return slices.Contains(known, program) && !slices.Contains(words, "-m")
}

// Require returns an error unless the run gets a file.
func (f *Folder) Require(name string) error {
	if reason := f.whyLeftOut(name); reason != "" {
		return fmt.Errorf("%q is left out (%s): add a line with ! and its name or folder to %s", name, reason, IgnoreFile)
	}
	if !filepath.IsLocal(name) {
		return fmt.Errorf("%q is outside %s: start the run from a folder that has it", name, f.Dir)
	}
	if exists(f.Dir, name) {
		return nil
	}
	var similar []string
	for _, file := range f.Files {
		if path.Ext(file.Path) == path.Ext(name) {
			similar = append(similar, file.Path)
		}
	}
	return fmt.Errorf("%s has no file %q%s", f.Dir, name, errtext.DidYouMean(name, similar))
}
