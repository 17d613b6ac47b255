package artifact

import (
	"bytes"
	"fmt"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/taskfs"
)

// secret is a password that no error may contain.
const secret = "hunter2-hunter2"

func TestSources(t *testing.T) {
	for source, want := range map[string]string{
		"github.com/a/b":                 "git https://github.com/a/b.git ",
		"gitlab.com/a/b.git/c/d?ref=v1":  "git https://gitlab.com/a/b.git?ref=v1 c/d",
		"git::github.com/a/b//c":         "git https://github.com/a/b.git c",
		"git@host.example:a/b.git?ref=x": "git ssh://git@host.example/a/b.git?ref=x ",
		"https://github.com/a/b/c.zip":   "http https://github.com/a/b/c.zip ",
		"http://[::1]/a":                 "http http://[::1]/a ",
		"git::file:///srv/repo":          "not supported",
		"git::/srv/repo":                 "not supported",
		"http::file:///etc/hostname":     "not supported",
		"file::http://a/b":               "not supported",
		"hg::http://a/b":                 "not supported",
		"local/file":                     "not supported",
		"http://a/b.tar//../c":           "leads out",
		"http://a:" + secret + "/b@c/d":  "not a valid URL",
	} {
		s, err := ParseSource(source, nil)
		got := fmt.Sprint(err)
		if err == nil {
			got = fmt.Sprint(s.Getter, " ", s.URL, " ", s.Subdir)
		}
		if !strings.Contains(got, want) || strings.Contains(got+Describe(source), secret) {
			t.Errorf("%s: got %q and the description %q, want %q", source, got, Describe(source), want)
		}
	}
}

func TestDiskWatch(t *testing.T) {
	t.Parallel()
	dir, err := taskfs.Open(t.TempDir())
	rxtest.Must(t, err)
	defer dir.Close()
	rxtest.Must(t, dir.WriteFile("a", bytes.Repeat([]byte("x"), 2*slack), 0o600, -1, -1))
	if err := watchDisk(t.Context(), dir, Limits{MaxBytes: 10}); !strings.Contains(fmt.Sprint(err), "limit of 10 bytes") {
		t.Errorf("got error %v, want the size limit", err)
	}
}
