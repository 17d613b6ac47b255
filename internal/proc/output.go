package proc

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
)

// outputLimit is the default size limit for each stream that Output captures.
const outputLimit = 1 << 20

// ExitError is returned by Output when the command fails.
type ExitError struct {
	Path   string
	Status ExitStatus
	Text   string // the last line of standard error
}

func (e *ExitError) Error() string { return fmt.Sprintf("%s: %v: %s", e.Path, e.Status, e.Text) }

// Output runs a short command to completion and returns its standard output. It returns an error if the output
// exceeds Spec.Stdout.MaxBytes (1 MiB by default), and an ExitError if the command fails. The command is killed when
// ctx is done or the caller dies.
//
// Output ignores Spec.Stderr, Spec.StatusFile and all fields of Spec.Stdout except MaxBytes. Spec.Dir defaults to "/".
func Output(ctx context.Context, spec Spec) ([]byte, error) {
	return WatchOutput(ctx, spec, func(*Process) {})
}

// WatchOutput is like Output, and calls started once the command runs.
func WatchOutput(ctx context.Context, spec Spec, started func(*Process)) ([]byte, error) {
	dir, err := os.MkdirTemp("", "rx-output-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	spec.StatusFile = filepath.Join(dir, "status")
	spec.Stdout = LogFiles{Dir: dir, Name: "stdout", MaxFiles: 1, MaxBytes: cmp.Or(spec.Stdout.MaxBytes, outputLimit)}
	spec.Stderr = LogFiles{Dir: dir, Name: "stderr", MaxFiles: 1, MaxBytes: outputLimit}
	spec.DieWithParent = true
	if spec.Dir == "" {
		spec.Dir = "/"
	}
	p, err := Start(spec)
	if err != nil {
		return nil, err
	}
	defer p.Detach()
	started(p)
	st, err := p.Wait(ctx)
	if ctx.Err() != nil && err != nil {
		_, stopErr := p.Stop(ctx, unix.SIGKILL, 0)
		return nil, errors.Join(fmt.Errorf("%s: %w", spec.Path, err), stopErr)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", spec.Path, err)
	}
	out, err := readLog(spec.Stdout)
	if err != nil {
		return nil, err
	}
	if !st.Success() {
		text, _ := readLog(spec.Stderr) // best effort: only used in the message
		lines := strings.Split(strings.TrimSpace(string(text)), "\n")
		return out, &ExitError{spec.Path, st, lines[len(lines)-1]}
	}
	return out, nil
}

// readLog reads a stream that Output captured. A missing file means that the stream exceeded its limit, because log
// rotation then deletes the first file.
func readLog(l LogFiles) ([]byte, error) {
	text, err := os.ReadFile(filepath.Join(l.Dir, l.Name+".0"))
	if errors.Is(err, os.ErrNotExist) {
		return nil, fmt.Errorf("more than %d bytes of %s", l.MaxBytes, l.Name)
	}
	return text, err
}
