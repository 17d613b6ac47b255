package sshproxy

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"golang.org/x/crypto/ssh"

	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/shell"
)

func TestSessionRequests(t *testing.T) {
	text := func(s string) []byte { return ssh.Marshal(struct{ Text string }{s}) }
	var s session
	for _, kind := range []string{"auth-agent-req@openssh.com", "x11-req", "env", "subsystem"} {
		if _, ok := s.apply(&ssh.Request{Type: kind, Payload: text("other")}); ok {
			t.Errorf("%s was granted", kind)
		}
	}

	got, _ := s.apply(&ssh.Request{Type: "exec", Payload: text("ls")})
	if want := shell.Login(shell.Terminal{}, "-c", "ls"); !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
	if _, ok := s.apply(&ssh.Request{Type: "shell"}); ok {
		t.Error("a second command was granted")
	}
}

func TestInstallKeepsTheUsersFile(t *testing.T) {
	const own = "Host lab\n  User me"
	dir := t.TempDir()
	target := filepath.Join(dir, "dotfile")
	c := Config(filepath.Join(dir, "config"))
	rxtest.Must(t, os.WriteFile(target, []byte(own), 0o600))
	rxtest.Must(t, os.Symlink(target, string(c)))
	expect := func(want string) {
		t.Helper()
		if got, _ := os.ReadFile(target); string(got) != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}

	if c.Install([]string{"it's"}) == nil {
		t.Error("a quote was accepted")
	}
	expect(own)
	for range 2 {
		rxtest.Must(t, c.Install([]string{"proxy"}))
		expect(c.includeLine() + own)
	}
	rxtest.Must(t, c.Remove())
	expect(own)
}

func TestOtherHostsAreLeftAlone(t *testing.T) {
	rxtest.Require(t, rxtest.Integration, rxtest.Programs("ssh"))
	c := Config(filepath.Join(t.TempDir(), "with space", "config"))
	rxtest.Must(t, os.Mkdir(filepath.Dir(string(c)), 0o700))
	rxtest.Must(t, c.Install([]string{"true"})) // as if there were a run of each name
	for name, want := range map[string]bool{"build": false, "v1.2.rx": true, "example.com": false, "a'b'": false} {
		options, _ := exec.Command("ssh", "-G", "-F", string(c), name).Output()
		if got := strings.Contains(string(options), "proxycommand"); got != want {
			t.Errorf("%q leads to a run: got %t, want %t", name, got, want)
		}
	}
}
