// Package attach prints the output of a job that a command follows.
package attach

import (
	"bytes"
	"fmt"
	"io"
	"regexp"
	"strings"
	"sync"
	"time"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/internal/cli"
)

const (
	// maxLine is the length at which a line is split, in bytes.
	maxLine = 64 << 10
	// barInterval is how often an unfinished line is printed where it cannot be redrawn.
	barInterval = 30 * time.Second
	eraseLine   = "\r\x1b[K"
)

// A Printer merges the output of tasks and notices into whole lines. On a terminal, it also shows the newest unfinished
// line, such as a progress bar. Its methods may be called concurrently.
type Printer struct {
	Out, Err io.Writer
	// Format returns the text for a line of a task, and whether it belongs on Err. The line is not escaped.
	Format func(s client.LogSource, line string) (text string, toErr bool)
	// WholeLines turns off the drawing of unfinished lines.
	WholeLines bool
	// Verbatim passes on the standard output of a job's only task unchanged, as for a file or a pipe.
	Verbatim bool

	mu    sync.Mutex
	drawn io.Writer // the terminal that shows an unfinished line
}

// Plain is a Format that keeps the two streams apart, and adds only the label.
func Plain(s client.LogSource, line string) (text string, toErr bool) {
	if text = Clean(line); s.Label != "" {
		text = "[" + cli.Escape(s.Label) + "] " + text
	}
	return text, s.Stream == "stderr"
}

var styleSequence = regexp.MustCompile("\x1b\\[[0-9;?]*[mKhl]")

// Clean makes a line of a task's output safe to print. It removes colors.
func Clean(line string) string {
	if !strings.ContainsFunc(line, func(r rune) bool { return r < ' ' || r > '~' }) {
		return line
	}
	return cli.Escape(styleSequence.ReplaceAllString(line, ""))
}

// Notice prints a line of our own.
func (p *Printer) Notice(format string, args ...any) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.erase()
	fmt.Fprintln(p.Err, "==>", cli.Escape(fmt.Sprintf(format, args...)))
}

// Output returns the writer for a stream, for client.FollowOptions.
func (p *Printer) Output(s client.LogSource) io.Writer { return &lineWriter{Printer: p, source: s} }

// Pause holds back all output while f runs.
func (p *Printer) Pause(f func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.erase()
	f()
}

func (p *Printer) erase() {
	if p.drawn != nil {
		fmt.Fprint(p.drawn, eraseLine)
		p.drawn = nil
	}
}

func (p *Printer) format(s client.LogSource, line []byte) (io.Writer, string) {
	text, toErr := p.Format(s, string(line))
	if toErr {
		return p.Err, text
	}
	return p.Out, text
}

// A lineWriter interprets one stream as a terminal with a single line would.
type lineWriter struct {
	*Printer
	source   client.LogSource
	line     []byte
	finished []byte    // lines that are still to be written
	to       io.Writer // where they belong
	returned bool      // the next text replaces the line
	redrawn  bool      // the line has been replaced before
	up       int       // lines that the cursor has moved up, as it does for nested progress bars
	since    time.Time // of the last line that was printed
}

var cursorUp = []byte("\x1b[A")

func (w *lineWriter) Write(data []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.Verbatim && w.source.Label == "" && w.source.Stream == "stdout" {
		return w.Out.Write(data)
	}
	for _, b := range data {
		switch {
		case b == '\n' && w.up > 0:
			w.up--
			w.returned = true
		case b == '\n':
			w.finishLine()
		case b == '\r', b == '\b':
			w.returned = true
		default:
			w.add(b)
		}
	}
	w.flush()
	w.showUnfinished()
	return len(data), nil
}

func (w *lineWriter) add(b byte) {
	if w.returned {
		w.line = w.line[:0]
		w.returned = false
		w.redrawn = true
	}
	w.line = append(w.line, b)
	if rest, ok := bytes.CutSuffix(w.line, cursorUp); ok {
		w.line = rest
		w.up++
	}
	if len(w.line) == maxLine {
		w.finishLine()
	}
}

func (w *lineWriter) finishLine() {
	w.print()
	w.line = w.line[:0]
	w.returned = false
	w.redrawn = false
}

func (w *lineWriter) print() {
	var text string
	w.to, text = w.format(w.source, w.line)
	w.finished = append(append(w.finished, text...), '\n')
}

// flush writes the lines that print has collected.
func (w *lineWriter) flush() {
	if len(w.finished) > 0 {
		w.erase()
		_, _ = w.to.Write(w.finished) // the job's result still counts
		w.finished = w.finished[:0]
		w.since = time.Now()
	}
}

func (w *lineWriter) showUnfinished() {
	if len(w.line) == 0 {
		return
	}
	to, text := w.format(w.source, w.line)
	if w.WholeLines || !cli.IsTerminal(to) {
		if w.since.IsZero() {
			w.since = time.Now()
		}
		if time.Since(w.since) > barInterval && w.redrawn {
			w.print()
			w.flush()
		}
		return
	}
	w.erase()
	if width := cli.Columns(to); width > 0 { // a line that wraps could not be erased
		text = fmt.Sprintf("%.*s", width-1, text)
	}
	fmt.Fprint(to, text)
	w.drawn = to
}

// Flush prints an unfinished line.
func (w *lineWriter) Flush() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if len(bytes.TrimSpace(w.line)) > 0 {
		w.finishLine()
		w.flush()
	}
}
