package hook

import (
	"bytes"
	"compress/zlib"
	"context"
	"crypto/sha1"
	"crypto/sha256"
	"fmt"
	"regexp"
	"strings"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/cluster"
)

// gitView is the directory in driver.Dir.Data to which the link .git leads.
const gitView = "@git"

// gitConfig takes the version of the format. Scripts that find a repository expect an origin, but its real address
// could hold a password.
const gitConfig = `[core]
repositoryformatversion = %d
bare = false
[status]
showUntrackedFiles = no
[remote "origin"]
url = unknown
`

var commitID = regexp.MustCompile(`^([0-9a-f]{40}|[0-9a-f]{64})$`)

// commitOf returns the commit of a task's code, or "", and whether the code differs from it.
func commitOf(spec Spec) (commit string, dirty bool) {
	commit, dirty = strings.CutSuffix(spec.Job.Meta[cluster.CommitKey], "-dirty")
	if !runsProject(spec) || !commitID.MatchString(commit) {
		return "", false
	}
	return commit, dirty
}

// gitHook creates a Git repository that knows only the ID of its commit. GIT_DIR would do without a link, but would
// also apply to the repositories that the run clones.
type gitHook struct{ base }

func newGit(b base) Hook { return &gitHook{b} }

func (h *gitHook) BeforeStart(_ context.Context, c *driver.Config) error {
	commit, dirty := commitOf(h.task.Spec())
	if commit == "" {
		return nil
	}
	if c.Sandbox.Image { // the image's user may not be the owner
		c.Env.AddDefaults(map[string]string{
			"GIT_CONFIG_COUNT": "1", "GIT_CONFIG_KEY_0": "safe.directory", "GIT_CONFIG_VALUE_0": c.WorkDir,
		})
	}
	if err := c.AddFiles(gitView, gitFiles(commit, dirty)); err != nil {
		return fmt.Errorf("create the Git repository: %w", err)
	}
	return nil
}

// gitFiles returns the files of a repository whose HEAD is a commit. Git reads an empty commit in its place; see
// git-replace(1). For dirty code, that commit has a file, which then appears as deleted.
func gitFiles(commit string, dirty bool) map[string][]byte {
	files := map[string][]byte{
		"HEAD":                []byte("ref: refs/heads/rxvision\n"),
		"refs/heads/rxvision": []byte(commit + "\n"),
		"config":              fmt.Appendf(nil, gitConfig, 0),
	}
	sum := sha1.New()
	if len(commit) == 2*sha256.Size {
		sum = sha256.New()
		files["config"] = fmt.Appendf(nil, gitConfig+"[extensions]\nobjectformat = sha256\n", 1)
	}

	objectPath := func(id string) string { return "objects/" + id[:2] + "/" + id[2:] }
	add := func(kind, content string) []byte {
		object := fmt.Appendf(nil, "%s %d\x00%s", kind, len(content), content)
		var packed bytes.Buffer
		w := zlib.NewWriter(&packed)
		_, _ = w.Write(object) // a buffer cannot fail
		w.Close()

		sum.Reset()
		sum.Write(object)
		id := sum.Sum(nil)
		files[objectPath(fmt.Sprintf("%x", id))] = packed.Bytes()
		return id
	}

	var entries string
	if dirty {
		entries = "100644 uncommitted-changes\x00" + string(add("blob", "The code differs from the commit.\n"))
	}
	text := fmt.Sprintf("tree %x\nauthor %s\ncommitter %[2]s\n\nA run has only the ID of its commit\n",
		add("tree", entries), fmt.Sprintf("rxvision <> %d +0000", time.Now().Unix()))
	replacement := fmt.Sprintf("%x", add("commit", text))
	files["refs/replace/"+commit] = []byte(replacement + "\n")
	files[objectPath(commit)] = files[objectPath(replacement)] // some commands check that it exists
	return files
}
