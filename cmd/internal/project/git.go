package project

import (
	"context"
	"os/exec"
	"path/filepath"
	"strings"
	"time"
)

// gitTimeout limits one call of git.
const gitTimeout = 10 * time.Second

// repositoryOf returns the top of the Git repository that has dir, or else dir.
func repositoryOf(dir string) string {
	for at := dir; at != filepath.Dir(at); at = filepath.Dir(at) {
		if exists(at, ".git") {
			return at
		}
	}
	return dir
}

// git returns the output of a command, or "" if there is no repository or the command fails.
func git(dir string, args ...string) string {
	if !exists(repositoryOf(dir), ".git") {
		return ""
	}
	ctx, cancel := context.WithTimeout(context.Background(), gitTimeout)
	defer cancel()
	options := []string{"-C", dir, "--no-optional-locks", "-c", "core.fsmonitor=false"}
	out, err := exec.CommandContext(ctx, "git", append(options, args...)...).Output()
	if err != nil {
		return ""
	}
	return string(out)
}

// Commit returns the commit that the folder is based on, with the suffix "-dirty" if it differs from that. Without Git,
// it returns "".
func (f *Folder) Commit() (commit string) {
	for line := range strings.Lines(git(f.Dir, "status", "--porcelain=v2", "--branch", "--no-ahead-behind", "--", ".")) {
		if id, ok := strings.CutPrefix(line, "# branch.oid "); ok && !strings.HasPrefix(id, "(") {
			commit = strings.TrimSpace(id)
		}
		if commit != "" && !strings.HasPrefix(line, "#") && !strings.HasSuffix(line, ResultsDir+"/\n") {
			return commit + "-dirty"
		}
	}
	return commit
}
