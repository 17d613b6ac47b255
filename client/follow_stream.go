package client

import (
	"cmp"
	"context"
	"errors"
	"io"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	// resumeBytes is how much of a log's end is read again after an interruption, before all of it is.
	resumeBytes = 1 << 20
	// finalAttempts is how often the output of a task that has ended is requested.
	finalAttempts = 3
	retryPause    = time.Second
)

var errGap = errors.New("the output does not continue where it stopped")

// A stream copies one log of a task, and repeats or skips nothing if its connection breaks.
type stream struct {
	api    *Client
	log    TaskLog
	out    io.Writer
	notice func(format string, args ...any)

	started bool
	file    int // with offset, the end of what has been copied
	offset  int64
	end     tail
}

// run copies the log until the channel is closed, which must happen once the task has ended.
func (s *stream) run(ctx context.Context, ended <-chan struct{}) error {
	if buffered, ok := s.out.(interface{ Flush() }); ok {
		defer buffered.Flush()
	}
	for failures := 0; ; {
		select {
		case <-ended:
			s.log.Follow = false
		default:
			s.log.Follow = true
		}
		err := s.readUntil(ctx, ended)
		if !s.log.Follow && err != nil {
			failures++
		}
		switch {
		case ctx.Err() != nil, cluster.CodeOf(err) == cluster.CodeForbidden, err == nil && !s.log.Follow:
			return err
		case !s.log.Follow && !s.started && s.readStored(ctx) == nil:
			return nil
		case !s.log.Follow && (!Temporary(err) || failures == finalAttempts):
			return err
		case s.log.Follow:
			sleep.OrWake(ctx, retryPause, ended)
		default:
			sleep.For(ctx, retryPause)
		}
	}
}

// readUntil is like read, but stops following when the task ends. The node of a lost task would never end the stream.
func (s *stream) readUntil(ctx context.Context, ended <-chan struct{}) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if s.log.Follow {
		go func() {
			select {
			case <-ended:
				cancel()
			case <-ctx.Done():
			}
		}()
	}
	return s.read(ctx)
}

func (s *stream) read(ctx context.Context) error {
	if !s.started {
		return s.api.ReadLogFrames(ctx, s.log, s.copy)
	}
	for _, s.log.Last = range []int64{resumeBytes, 0} {
		first := true
		err := s.api.ReadLogFrames(ctx, s.log, func(f LogFrame) error {
			gap := first && cmp.Or(cmp.Compare(f.File, s.file), cmp.Compare(f.Offset, s.offset)) > 0
			first = false
			if gap && s.log.Last > 0 {
				return errGap
			}
			if gap {
				s.notice("some output may be missing, because the node keeps only the newest")
			}
			return s.copy(f)
		})
		if !errors.Is(err, errGap) {
			return err
		}
	}
	return nil
}

// copy prints the part of a frame that is new.
func (s *stream) copy(f LogFrame) error {
	end := f.Offset + int64(len(f.Data))
	if s.started && cmp.Or(cmp.Compare(f.File, s.file), cmp.Compare(end, s.offset)) <= 0 {
		return nil
	}
	if s.started && f.File == s.file && f.Offset < s.offset {
		f.Data = f.Data[s.offset-f.Offset:]
	}
	s.started = true
	s.file, s.offset = f.File, end
	_, err := io.MultiWriter(s.out, &s.end).Write(f.Data)
	return err
}

// readStored copies the end of the log from the history.
func (s *stream) readStored(ctx context.Context) error {
	body, err := s.api.StoredTaskLog(ctx, s.log)
	if err != nil {
		return err
	}
	defer body.Close()
	_, err = io.Copy(io.MultiWriter(s.out, &s.end), body)
	return err
}
