// Package sendfiles sends files and folders to a served model, with enough requests at a time to keep it busy.
package sendfiles

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/rxvision/rxvision/cmd/internal/private"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/sleep"
)

// DefaultParallel is the default of Sender.Parallel.
const DefaultParallel = 16

const (
	maxHeldBytes = 256 << 20 // of the files that are being sent
	lookAhead    = 4         // results that may wait for an earlier one, per parallel request
	maxFirstBad  = 20        // failures without any success, after which the model is at fault
	flushEvery   = time.Second
	firstPause   = 50 * time.Millisecond
	maxPause     = 2 * time.Second
	quietTime    = 2 * time.Second // without a result, after which the reason is printed
	retryTime    = 2 * time.Minute // per file, while the model is overloaded or unreachable
)

// A Sender sends files, and reports their results in the order of the files.
type Sender[T any] struct {
	Parallel int
	// Extensions lists the files of a folder to send, in lower case and with the dot. If it is nil, all are sent.
	// Hidden files never are. A file that is named by itself always is.
	Extensions []string
	Notices    io.Writer // for progress and failures

	// Send is called concurrently. The other functions are not.
	Send func(ctx context.Context, content []byte) (T, error)
	// Done gets the result for a file, or why it has none.
	Done func(file string, result T, err error) error
	// Flush writes what Done has collected. It is called about once a second, and at the end.
	Flush func() error

	lastRetry atomic.Pointer[error] // why a file is being sent again; nil after an answer
}

type outcome[T any] struct {
	file   string
	result T
	err    error
}

// Run sends the files at the given paths, and those in the folders among them. A bad file is reported, and does not
// stop it. It stops at an error that would affect every file. It returns nil if every file has a result.
func (s *Sender[T]) Run(ctx context.Context, paths []string) error {
	if info, err := os.Stat(paths[0]); len(paths) == 1 && (err != nil || !info.IsDir()) {
		return s.runOne(ctx, paths[0])
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var total, skipped atomic.Int64
	go func() { // counting takes long on a network's disk, and must not delay the work
		n := int64(0)
		for range s.files(ctx, paths, new(atomic.Int64)) {
			n++
		}
		total.Store(n)
	}()

	var done, failed int64
	var explained time.Time
	start, flushed := time.Now(), time.Now()
	bar := cli.NewProgress(s.Notices, "==> sending", func(total int64) string {
		rate := float64(done) / time.Since(start).Seconds()
		left := time.Duration(float64(total-done)/rate) * time.Second
		return fmt.Sprintf("of %d, %.1f/s, %s left ", total, rate, left)
	})
	flush := func() error {
		bar.Clear()
		flushed = time.Now()
		return s.Flush()
	}

	for next := range s.start(ctx, s.files(ctx, paths, &skipped)) {
		var o outcome[T]
		select {
		case o = <-next:
		case <-time.After(quietTime):
			if why := s.lastRetry.Load(); why != nil && time.Since(explained) > retryTime {
				explained = time.Now()
				bar.Clear()
				fmt.Fprintf(s.Notices, "==> retrying for up to %s: %v\n", retryTime, *why)
			}
			o = <-next
		}
		if o.err != nil && (ctx.Err() != nil || affectsAll(o.err) || (failed == done && failed+1 >= maxFirstBad)) {
			err := fmt.Errorf("stopped after %s, at %s: %w", errtext.Count(int(done), "file"), o.file, o.err)
			return errors.Join(flush(), err)
		}
		done++
		if o.err != nil {
			failed++
			bar.Clear()
			fmt.Fprintf(s.Notices, "%q: %v\n", o.file, o.err)
		}
		err := s.Done(o.file, o.result, o.err)
		if err == nil && time.Since(flushed) >= flushEvery {
			err = flush()
		}
		if err != nil {
			return err
		}
		bar.Set(min(done, total.Load()-1), total.Load())
	}
	return errors.Join(flush(), context.Cause(ctx), s.summarize(done, failed, skipped.Load()))
}

func (s *Sender[T]) runOne(ctx context.Context, file string) error {
	content, err := cli.ReadInput(file)
	if err != nil {
		return err
	}
	result, err := s.Send(ctx, content)
	if err != nil {
		return fmt.Errorf("%s: %w", file, err)
	}
	return errors.Join(s.Done(file, result, nil), s.Flush())
}

func (s *Sender[T]) summarize(done, failed, skipped int64) error {
	if skipped > 0 {
		fmt.Fprintf(s.Notices, "==> left out %s whose extension is none of %s\n",
			errtext.Count(int(skipped), "file"), strings.Join(s.Extensions, " "))
	}
	switch {
	case done == 0:
		return errors.New("found no file to send")
	case failed > 0:
		return fmt.Errorf("%d of %s failed", failed, errtext.Count(int(done), "file"))
	}
	return nil
}

// start sends the files in the background. It yields a channel for the outcome of each, in order.
func (s *Sender[T]) start(ctx context.Context, files iter.Seq2[string, error]) <-chan chan outcome[T] {
	outcomes := make(chan chan outcome[T], lookAhead*s.Parallel)
	slots, memory := semaphore.NewWeighted(int64(s.Parallel)), semaphore.NewWeighted(maxHeldBytes)
	var reached atomic.Bool
	go func() {
		defer close(outcomes)
		for file, err := range files {
			size := int64(0)
			if info, err := os.Stat(file); err == nil {
				size = min(info.Size(), maxHeldBytes)
			}
			if slots.Acquire(ctx, 1) != nil || memory.Acquire(ctx, size) != nil {
				return
			}

			next := make(chan outcome[T], 1)
			go func() {
				defer slots.Release(1)
				defer memory.Release(size)
				o := outcome[T]{file: file, err: err}
				if err == nil {
					o.result, o.err = s.sendPatiently(ctx, file, &reached)
				}
				next <- o
			}()
			select {
			case outcomes <- next:
			case <-ctx.Done():
				return
			}
		}
	}()
	return outcomes
}

// unreachable marks the error of a request that got no response.
type unreachable struct{ error }

// sendPatiently retries while the model is overloaded or starting. Once a request has reached the server, it also
// waits for a server that is gone.
func (s *Sender[T]) sendPatiently(ctx context.Context, file string, reached *atomic.Bool) (result T, err error) {
	content, err := cli.ReadInput(file)
	if err != nil {
		return result, err
	}
	deadline := time.Now().Add(retryTime)
	for pauses := sleep.Backoff(firstPause, maxPause); ; {
		result, err = s.Send(ctx, content)
		status := oip.StatusOf(err)
		if err != nil && status == 0 {
			err = unreachable{err}
		} else {
			reached.Store(true)
		}
		passes := isBusy(status) || (err != nil && status == 0 && reached.Load())
		s.lastRetry.Store(nil)
		if passes {
			s.lastRetry.Store(new(err))
		}
		if !passes || time.Now().After(deadline) || !sleep.For(ctx, pauses.Next()) {
			return result, err
		}
	}
}

func isBusy(status int) bool {
	return status == http.StatusTooManyRequests || status == http.StatusServiceUnavailable
}

// affectsAll reports whether an error is not the fault of a file.
func affectsAll(err error) bool {
	status := oip.StatusOf(err)
	denied := slices.Contains([]int{http.StatusUnauthorized, http.StatusForbidden, http.StatusNotFound}, status)
	return denied || status == http.StatusServiceUnavailable || errors.As(err, new(unreachable))
}

// files yields each file to send, or a path that cannot be read with its error. It counts those that it leaves out for
// their extension.
func (s *Sender[T]) files(ctx context.Context, paths []string, skipped *atomic.Int64) iter.Seq2[string, error] {
	return func(yield func(string, error) bool) {
		for _, path := range paths {
			if info, err := os.Stat(path); err == nil && info.IsDir() {
				if !s.walk(ctx, path, []fs.FileInfo{info}, skipped, yield) {
					return
				}
			} else if !yield(path, nil) {
				return
			}
		}
	}
}

// walk yields the files below a folder, by name. It follows links, except those to one of the parents.
func (s *Sender[T]) walk(
	ctx context.Context, dir string, parents []fs.FileInfo, skipped *atomic.Int64, yield func(string, error) bool,
) bool {
	if err := private.Check(dir); err != nil {
		return yield(dir, err)
	}
	entries, err := os.ReadDir(dir)
	if err != nil {
		return yield(dir, err)
	}
	for _, e := range entries {
		if strings.HasPrefix(e.Name(), ".") {
			continue
		}
		path := filepath.Join(dir, e.Name())
		info, err := os.Stat(path)
		more := true
		switch {
		case err == nil && info.IsDir():
			if !slices.ContainsFunc(parents, func(parent fs.FileInfo) bool { return os.SameFile(parent, info) }) {
				more = s.walk(ctx, path, append(parents, info), skipped, yield)
			}
		case s.Extensions != nil && !slices.Contains(s.Extensions, strings.ToLower(filepath.Ext(path))):
			skipped.Add(1)
		case err == nil && !info.Mode().IsRegular():
			more = yield(path, errors.New("not a regular file"))
		default:
			more = yield(path, err)
		}
		if !more || ctx.Err() != nil {
			return false
		}
	}
	return true
}
