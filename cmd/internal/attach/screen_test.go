package attach

import (
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/client"
)

func TestScreen(t *testing.T) {
	const editor = "\x1b[?1049h\x1b[2;3H\x1b[38;5;1mgrün ✓\x1b(B\x1b[m\x1b[2 q\x1b7\r\n\b\a" + resetScreen
	for name, c := range map[string]struct{ in, want string }{
		"drawing":          {editor, editor},
		"clipboard":        {"a\x1b]52;c;?\ab", "ab"},
		"title and report": {"a\x1b]2;rm -r\x1b\\\x1b[21tb", "ab"},
		"echoed request":   {"a\x1bP$q\nrm\n\x1b\\b", "ab"},
		"through tmux":     {"a\x1bPtmux;\x1b\x1b]52;c;?\a\x1b\\b", "ab"},
		"printer":          {"a\x1b[5ib", "ab"},
		"answerback":       {"a\x05b", "ab"},
		"ZMODEM":           {"**\x18B00", "**B00"},
		"8-bit controls":   {"\u009d52\x9d52", "52\uFFFD52"},
		"nested":           {"\x1b\x1b[5i]52", "]52"},
		"interrupted":      {"\x1b\x00]52", "]52"},
		"endless sequence": {"\x1b[" + strings.Repeat("1", maxSequence) + "m", "11m"},
		"endless string":   {"\x1b]" + strings.Repeat("x", maxString) + "b", "b"},
	} {
		t.Run(name, func(t *testing.T) {
			for _, size := range []int{1, 3, len(c.in)} {
				var got strings.Builder
				screen := Screen(&got)
				for chunk := range slices.Chunk([]byte(c.in), size) {
					screen.Write(chunk)
				}
				if got.String() != c.want {
					t.Errorf("in writes of %d bytes: got %q, want %q", size, &got, c.want)
				}
			}
		})
	}
}

func TestAttachEnds(t *testing.T) {
	for name, c := range map[string]struct {
		sent           string
		err            error
		exited, failed bool
	}{
		"exit":         {sent: "{}\n{\"ExitCode\":0}\n", exited: true},
		"killed task":  {sent: "{}\n"},
		"lost server":  {err: errors.New("lost"), failed: true},
		"garbage":      {sent: "\x1b]52\n", failed: true},
		"endless line": {sent: strings.Repeat(" ", 1<<20), failed: true},
	} {
		t.Run(name, func(t *testing.T) {
			user := NewUser(strings.NewReader(""), io.Discard, io.Discard)
			code, err := user.Attach(t.Context(), func(_ context.Context, cmd client.Command) (int, error) {
				io.WriteString(cmd.Stdout, c.sent)
				return 0, c.err
			})
			if (code != nil) != c.exited || (err != nil) != c.failed {
				t.Errorf("got code %v and error %v, want exited=%t and failed=%t", code, err, c.exited, c.failed)
			}
		})
	}
}
