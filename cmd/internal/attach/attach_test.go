package attach

import (
	"strings"
	"testing"
)

func newTestWriter() (*lineWriter, *strings.Builder) {
	out := new(strings.Builder)
	return &lineWriter{Printer: &Printer{Out: out, Err: out, Format: Plain}}, out
}

func TestLines(t *testing.T) {
	for name, c := range map[string]struct{ in, want string }{
		"bar":        {"\r1/3\r2/3\r3/3\ndone\n", "3/3\ndone\n"},
		"nested bar": {"epoch\n\r1/2\x1b[A\n\r2/2\x1b[A\n\rend\n", "epoch\nend\n"},
		"Keras":      {"1/2\b\b\b\r2/2\n", "2/2\n"},
		"CRLF":       {"a\r\n\r\nb", "a\n\nb\n"},
		"controls":   {"\x1b[31mrød\x1b[0m \x1b]0;title\a\n", "rød \\x1b]0;title\\a\n"},
	} {
		t.Run(name, func(t *testing.T) {
			w, out := newTestWriter()
			for _, b := range []byte(c.in) {
				_, _ = w.Write([]byte{b})
			}
			w.Flush()
			if out.String() != c.want {
				t.Errorf("got %q, want %q", out, c.want)
			}
		})
	}
}
