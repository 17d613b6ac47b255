package cli

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"regexp"
	"strconv"
	"strings"

	"golang.org/x/term"
)

// IsTerminal reports whether w is a terminal.
func IsTerminal(w io.Writer) bool {
	f, ok := w.(interface{ Fd() uintptr })
	return ok && term.IsTerminal(int(f.Fd()))
}

// terminal sanitizes terminal output, which includes names, events and descriptions written by tasks and other users.
// It allows color and erase-line sequences and replaces other control characters with U+FFFD.
type terminal struct{ *os.File }

var (
	// harmless matches the escape sequences that this program itself uses.
	harmless = regexp.MustCompile("\x1b\\[([0-9;]*m|K)")
	control  = regexp.MustCompile(`[^\P{Cc}\n\r\t]`)
)

func (s terminal) Write(text []byte) (int, error) {
	var clean []byte
	rest := text
	for len(rest) > 0 {
		next := harmless.FindIndex(rest)
		if next == nil {
			next = []int{len(rest), len(rest)}
		}
		clean = append(clean, control.ReplaceAll(rest[:next[0]], []byte("\uFFFD"))...)
		clean = append(clean, rest[next[0]:next[1]]...)
		rest = rest[next[1]:]
	}
	if _, err := s.File.Write(clean); err != nil {
		return 0, err
	}
	return len(text), nil
}

// Escape escapes the characters that could control a terminal or reorder the text. It does so even if the output is
// not a terminal, because it may reach one through a pipe.
func Escape(text string) string {
	var b strings.Builder
	for _, r := range text {
		if strconv.IsGraphic(r) || r == '\t' {
			b.WriteRune(r)
		} else {
			b.WriteString(strings.Trim(strconv.QuoteRune(r), "'"))
		}
	}
	return b.String()
}

// output wraps f in a sanitizing writer if f is a terminal.
func output(f *os.File) io.Writer {
	if IsTerminal(f) {
		return terminal{f}
	}
	return f
}

// TerminalFile returns the terminal behind a command's output, or nil if there is none. Writes to the result are not
// sanitized.
func TerminalFile(w io.Writer) *os.File {
	t, _ := w.(terminal)
	return t.File
}

// Columns returns the terminal's width, or 0 (no wrapping) if w is not a terminal.
func Columns(w io.Writer) int {
	f, ok := w.(interface{ Fd() uintptr })
	if !ok {
		return 0
	}
	width, _, err := term.GetSize(int(f.Fd()))
	if err != nil {
		return 0
	}
	return width
}

// PrintJSON writes v as indented JSON.
func PrintJSON(w io.Writer, v any) error {
	e := json.NewEncoder(w)
	e.SetIndent("", "  ")
	return e.Encode(v)
}

// FormatBytes formats a size in human-readable units.
func FormatBytes(n int64) string {
	switch {
	case n >= 1<<30:
		return fmt.Sprintf("%.1f GiB", float64(n)/(1<<30))
	case n >= 1<<20:
		return fmt.Sprintf("%.1f MiB", float64(n)/(1<<20))
	case n >= 1<<10:
		return fmt.Sprintf("%.1f KiB", float64(n)/(1<<10))
	}
	return fmt.Sprintf("%d B", n)
}
