package shell

import (
	"bytes"
	"os/exec"
	"strings"
	"testing"
)

func TestUserCommand(t *testing.T) {
	for want, line := range map[string][]string{
		"python train.py": Guest(VerbRun, "python", "train.py"),
		"shell":           Guest(VerbShell, Login(Terminal{})...),
		"a b c d run e":   {"a", "b", "c", "d", "run", "e"},
		"":                nil,
	} {
		if got := strings.Join(UserCommand(line), " "); got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

func TestLoginKeepsTheHomeOutOfTheResults(t *testing.T) {
	work, local, own := t.TempDir(), t.TempDir(), t.TempDir()
	spare := local + "/" + SpareHome
	for home, want := range map[string]string{own: own, work: spare, work + "/missing": spare} {
		line := Login(Terminal{}, "-c", `printf %s "$HOME"`)
		cmd := exec.Command(line[0], line[1:]...)
		cmd.Dir = work
		cmd.Env = append(cmd.Environ(), "HOME="+home, "NOMAD_TASK_DIR="+local, "SHELL=/usr/sbin/nologin")
		if got, err := cmd.Output(); string(got) != want {
			t.Errorf("with HOME=%s: got %q (%v), want %q", home, got, err, want)
		}
	}
}

func TestLargestMessageFits(t *testing.T) {
	var stream bytes.Buffer
	c := NewConn(&stream, &stream)
	c.Send(Message{Data: make([]byte, MaxData), Stderr: true})
	if m, err := c.Receive(); len(m.Data) != MaxData {
		t.Errorf("got %d bytes (%v), want %d", len(m.Data), err, MaxData)
	}
}
