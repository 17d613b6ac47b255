package client

import (
	"context"
	"errors"
	"time"

	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	// maxTurnWait limits how long an upload waits for a server that is at one of its limits.
	maxTurnWait = time.Hour
	// noticeInterval is the least time between two notices about one upload.
	noticeInterval = 30 * time.Second
)

// A busyError is a response with status 429. The request has had no effect.
type busyError struct{ error }

func (e busyError) Unwrap() error { return e.error }

func isBusy(err error) bool { return errors.As(err, new(busyError)) }

// OnWait returns a client that calls notice when an upload starts to wait for its turn, and then about twice a minute.
// The calls for different uploads may overlap.
func (c *Client) OnWait(notice func(waited time.Duration)) *Client {
	with := *c
	with.onWait = notice
	return &with
}

// inTurn repeats an upload while the server is at a limit. The first attempt skips the server's queue, so that the
// user learns of the wait at once.
func (c *Client) inTurn(ctx context.Context, upload func(*Client) error) error {
	first := *c
	first.skipQueue = true
	err := upload(&first)

	start := time.Now()
	var noticed time.Time
	pauses := sleep.Backoff(50*time.Millisecond, 2*time.Second)
	for isBusy(err) && time.Since(start) < maxTurnWait {
		if c.onWait != nil && time.Since(noticed) >= noticeInterval {
			noticed = time.Now()
			c.onWait(time.Since(start))
		}
		if !sleep.For(ctx, pauses.Next()) {
			return context.Cause(ctx)
		}
		err = upload(c)
	}
	return err
}
