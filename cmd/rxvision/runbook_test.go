package main

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
)

// TestRunbookCommands checks that the subcommands and flags in the runbooks exist. The night shift in e2e runs only
// the runbooks of its faults.
func TestRunbookCommands(t *testing.T) {
	command := regexp.MustCompile(`(?m)^\$ (?:.*[ (])?rxvision ([a-z][^|;)#\n]*)`)
	names, _ := filepath.Glob(filepath.Join(moduleRoot, "monitoring/runbooks/*.md")) // the pattern is valid
	root := newRoot()
	checked := 0
	for _, name := range names {
		text, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range command.FindAllStringSubmatch(strings.ReplaceAll(string(text), "\\\n", ""), -1) {
			checked++
			cmd, args, err := root.Find(strings.Fields(m[1]))
			if err != nil || !cmd.Runnable() {
				t.Errorf("%s: no such command: rxvision %s", name, m[1])
				continue
			}
			for _, arg := range args {
				flag, _, _ := strings.Cut(strings.TrimLeft(arg, "-"), "=")
				if strings.HasPrefix(arg, "--") && cmd.Flag(flag) == nil {
					t.Errorf("%s: %s has no flag %s", name, cmd.CommandPath(), arg)
				}
			}
		}
	}
	if checked < 20 {
		t.Errorf("found only %d commands in %d runbooks", checked, len(names))
	}
}
