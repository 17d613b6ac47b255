package setupsync

import (
	"context"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// A site has one server for each letter of a string. Server a leads, and has a setup that the others lack.
type site struct {
	*testing.T
	names   string
	servers map[string]*Syncer
	healthy map[string]bool
}

func newSite(t *testing.T, names string) *site {
	s := &site{T: t, names: names, servers: map[string]*Syncer{}, healthy: map[string]bool{}}
	for name := range strings.SplitSeq(names, "") {
		dir := t.TempDir()
		s.healthy[name] = true
		s.servers[name] = New(Config{
			ID: name, Name: name, File: filepath.Join(dir, "setup"), Received: filepath.Join(dir, ReceivedFile),
			Ask:    func(ctx context.Context, query []byte) ([]byte, error) { return s.servers["a"].Answer(ctx, query) },
			Voters: func(context.Context) map[string]bool { return s.healthy },
		})
	}
	s.write("a", "")
	return s
}

func (s *site) write(server, suffix string) {
	rxtest.Must(s, os.WriteFile(s.servers[server].cfg.File+suffix, []byte("new"), 0o600))
}

// expect lets the healthy servers report for a minute, and checks which servers have received the setup by then.
func (s *site) expect(when, want string) {
	s.Helper()
	for range 20 {
		for name := range strings.SplitSeq(s.names, "") {
			if s.healthy[name] {
				rxtest.Must(s, s.servers[name].exchange(s.Context()))
			}
		}
		time.Sleep(3 * time.Second)
	}

	got := ""
	for name := range strings.SplitSeq(s.names, "") {
		if _, err := os.Stat(s.servers[name].cfg.Received); err == nil {
			got += name
		}
	}
	if got != want {
		s.Fatalf("%s: servers %q have received the setup, want %q", when, got, want)
	}
}

func TestHandOutWaitsForThePreviousServer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSite(t, "abcde")
		s.expect("at first", "d") // the first that finds a quorum of other reports

		s.write("d", PendingSuffix)
		s.write("d", "")
		s.expect("before the restart", "d")

		s.healthy["d"] = false
		rxtest.Must(t, os.Remove(s.servers["d"].cfg.File+PendingSuffix))
		s.expect("while the server is down", "d")

		s.healthy["d"] = true
		s.expect("after the restart", "de")
	})
}

func TestHandOutKeepsTheQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSite(t, "abc")
		s.healthy["c"] = false
		for range 3 {
			s.expect("while a server is down", "")
		}
		if got := strings.Join(s.servers["a"].Problems(), "\n"); !strings.Contains(got, "b is waiting for") {
			t.Errorf("got the problems %q, want one about the wait", got)
		}
	})
}

func TestHandOutWithTwoServers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { newSite(t, "ab").expect("although neither can be spared", "b") })
}
