package attach

import (
	"io"
	"regexp"
	"strings"
	"unicode"
	"unicode/utf8"
)

const (
	escape = '\x1b'
	// maxSequence and maxString are the lengths at which an unfinished sequence or string is abandoned.
	maxSequence = 128
	maxString   = 1 << 16
)

var (
	unfinishedSequence = regexp.MustCompile(`^\x1b(\[[ -?]*|[ -/]*)$`)
	// drawingSequence matches what moves the cursor, edits or colors the screen, or sets a mode or a character set. The
	// few queries among them have only numbers as their answers.
	drawingSequence = regexp.MustCompile(`^\x1b([78=>DEHMc]|[()][0AB]|\[[?<>]?[0-9;:]*([@A-MPSTXZ\x60a-hlmnrsu]| q|!p))$`)
)

// resetScreen turns off the modes that a program may leave behind: colors, line drawing, a hidden cursor, special
// codes for keys, and reports of the mouse, the focus and pastes.
const resetScreen = "\x1b[m\x0f\x1b(B\x1b[?25h\x1b[>4m\x1b[<9u\x1b[?1;1000;1002;1003;1004;1006;2004l"

// Screen returns a writer through which a task can draw on a terminal, as editors do, and nothing else. It drops all
// other sequences, such as those that reach the clipboard, transfer files, or make the terminal type a text.
func Screen(terminal io.Writer) io.Writer { return &screen{terminal: terminal} }

type screen struct {
	terminal io.Writer
	partial  []byte // the start of a character
	sequence []byte // an unfinished escape sequence
	skip     int    // while inside a control string, how many more characters to drop
}

func (s *screen) Write(p []byte) (int, error) {
	var out []byte
	rest := append(s.partial, p...)
	for utf8.FullRune(rest) {
		r, size := utf8.DecodeRune(rest)
		rest = rest[size:]
		out = s.add(out, r)
	}
	s.partial = rest

	if _, err := s.terminal.Write(out); err != nil {
		return 0, err
	}
	return len(p), nil
}

// add appends to out what a character completes. Only whole sequences are passed on, so that the terminal cannot
// split the stream in another way.
func (s *screen) add(out []byte, r rune) []byte {
	switch {
	case r == escape:
		s.skip = 0
		s.sequence = []byte{escape}
	case s.skip > 0 && r == '\a':
		s.skip = 0
	case s.skip > 0:
		s.skip--
	case len(s.sequence) == 1 && strings.ContainsRune("]PX^_k", r):
		s.sequence = nil
		s.skip = maxString
	case s.sequence != nil:
		s.sequence = utf8.AppendRune(s.sequence, r)
		if len(s.sequence) < maxSequence && unfinishedSequence.Match(s.sequence) {
			return out
		}
		if drawingSequence.Match(s.sequence) {
			out = append(out, s.sequence...)
		}
		s.sequence = nil
	case !unicode.IsControl(r) || strings.ContainsRune("\a\b\t\n\v\f\r\x0e\x0f", r):
		out = utf8.AppendRune(out, r)
	}
	return out
}
