package proc

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"os"
	"time"
	"unicode/utf8"
)

// Limits of a spool.
const (
	spoolFiles     = 8
	spoolFileBytes = 8 << 20
	spoolLineBytes = 64 << 10 // longer lines are split
)

// A Spool is a second copy of a log, for a log collector. The command cannot reach it, so the collector can trust the
// files' names, types and headers. The files are named and rotated like the log's, with limits of their own:
//
//	#RANDOM LABELS
//	2026-01-02T15:04:05.123456789Z a line of output
//
// The header makes each file unique, because collectors recognize a file by its first bytes. All other lines start
// with the time at which they were read, so the command cannot write a header. Blank lines are omitted.
type Spool struct {
	Dir    string // created at the first line; "" disables the spool
	Labels string // text for the header, without line breaks
}

// openLogFiles returns a writer to the log and its spool. Its Write never fails.
func openLogFiles(l LogFiles) (io.WriteCloser, error) {
	log, err := openRotator(l)
	if err != nil {
		return nil, err
	}
	log.reserve()
	if l.Spool.Dir == "" {
		return log, nil
	}
	return &spooler{Spool: l.Spool, log: log, maxBytes: spoolFileBytes}, nil
}

// spooler writes to a log and its spool.
type spooler struct {
	Spool
	log      *rotator
	files    *rotator // nil until the first line; used only to open and rotate the files
	maxBytes int64
	partial  []byte // start of a line whose end has not arrived
	last     time.Time
	lost     int   // bytes that could not be written since the last success
	cause    error // of the loss
}

func (s *spooler) Write(p []byte) (int, error) {
	var out []byte
	s.partial = append(s.partial, p...)
	rest := s.partial
	for {
		line, after, complete := bytes.Cut(rest, []byte{'\n'})
		if len(line) > spoolLineBytes {
			n := spoolLineBytes
			for n > spoolLineBytes-utf8.UTFMax && !utf8.RuneStart(line[n]) {
				n--
			}
			line = rest[:n]
			after = rest[n:]
		} else if !complete {
			break
		}
		out = s.appendLine(out, line)
		rest = after
	}
	s.partial = append(s.partial[:0], rest...)
	s.store(out)
	return s.log.Write(p)
}

// appendLine appends a line with its time. Times increase strictly, so that a store keeps the lines in order and does
// not take equal lines for duplicates.
func (s *spooler) appendLine(out, line []byte) []byte {
	if len(bytes.TrimSpace(line)) == 0 {
		return out
	}
	now := time.Now().UTC()
	if !now.After(s.last) && s.last.Sub(now) < time.Second { // follow a clock that was set back
		now = s.last.Add(time.Nanosecond)
	}
	s.last = now
	out = append(now.AppendFormat(out, time.RFC3339Nano), ' ')
	return append(append(out, line...), '\n')
}

// store writes complete lines. If that fails, it drops them and reports the loss with the next lines.
func (s *spooler) store(lines []byte) {
	size := len(lines)
	if size == 0 {
		return
	}
	if s.lost > 0 {
		note := fmt.Appendf(nil, "[rxvision: up to %d bytes of this log were lost: %v]", s.lost, s.cause)
		lines = append(s.appendLine([]byte{'\n'}, note), lines...) // the failed write may have ended within a line
	}
	if s.cause = s.writeFile(lines); s.cause != nil {
		s.lost += size
		return
	}
	s.lost = 0
}

func (s *spooler) writeFile(lines []byte) (err error) {
	if s.files == nil {
		if err := os.MkdirAll(s.Dir, 0o700); err != nil {
			return err
		}
		if s.files, err = openRotator(LogFiles{Dir: s.Dir, Name: s.log.Name, MaxFiles: spoolFiles}); err != nil {
			return err
		}
	}
	f := s.files
	if f.size >= s.maxBytes {
		if err := f.next(); err != nil {
			return err
		}
	}
	var header []byte
	if f.size == 0 {
		header = fmt.Appendf(nil, "#%s %s\n", rand.Text(), s.Labels)
		lines = append(header, lines...)
	}
	n, err := f.file.Write(lines)
	if n < len(header) {
		return errors.Join(err, f.file.Truncate(0))
	}
	f.size += int64(n)
	return err
}

// Close also stores a last line that has no line break.
func (s *spooler) Close() error {
	s.store(s.appendLine(nil, s.partial))
	if s.files == nil {
		return s.log.Close()
	}
	return errors.Join(s.files.Close(), s.log.Close())
}
