package cli

import (
	"fmt"
	"io"
	"log/slog"
	"os"
	"time"
)

// NewLogger returns a logger that writes text to a terminal and JSON lines to anything else.
func NewLogger(w io.Writer, level string) (*slog.Logger, error) {
	log, _, err := NewLeveledLogger(w, level)
	return log, err
}

// NewLeveledLogger is like NewLogger, but also returns the level so that it can be changed later.
func NewLeveledLogger(w io.Writer, level string) (*slog.Logger, *slog.LevelVar, error) {
	l := new(slog.LevelVar)
	if err := SetLevel(l, level); err != nil {
		return nil, nil, fmt.Errorf("--log-level %w", err)
	}
	options := &slog.HandlerOptions{Level: l}
	if IsTerminal(w) {
		options.ReplaceAttr = func(groups []string, a slog.Attr) slog.Attr {
			if a.Key == slog.TimeKey && len(groups) == 0 {
				a.Value = slog.StringValue(a.Value.Time().Format(time.TimeOnly))
			}
			return a
		}
		return slog.New(slog.NewTextHandler(w, options)), l, nil
	}
	log := slog.New(slog.NewJSONHandler(w, options))
	if w == os.Stderr {
		slog.SetDefault(log) // or libraries such as net/http would write plain text between the JSON lines
	}
	return log, l, nil
}

// SetLevel sets l to the named level.
func SetLevel(l *slog.LevelVar, level string) error {
	if err := l.UnmarshalText([]byte(level)); err != nil {
		return fmt.Errorf("%q: use debug, info, warn or error", level)
	}
	return nil
}
