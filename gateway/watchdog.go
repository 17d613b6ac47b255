package gateway

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

const (
	// wholeFactor is how much longer a generated answer may take if it is not streamed, and thus shows no progress.
	wholeFactor = 10
	// maxAnswerTime is how long progress extends an attempt. Nothing holds a slot or memory for ever.
	maxAnswerTime = time.Hour
)

// limits holds the time limits of a relayed call. Waiting and working are separate: under one limit, each request of
// an overloaded model would get its slot just before its time is up.
type limits struct {
	wait    time.Duration // for a slot
	silence time.Duration // from the start of an attempt to its first progress, and between any two signs of it
	setting string        // where silence comes from
}

func limitsOf(v *routing.Version, timeout time.Duration) limits {
	l := limits{wait: cmp.Or(v.QueueTimeout, timeout/2), silence: timeout, setting: "the gateway's --timeout"}
	if v.Timeout > 0 {
		l.silence = v.Timeout
		l.setting = "its rx_model_timeout"
	}
	return l
}

// errSilent ends an attempt that has made no progress for too long.
var errSilent = fmt.Errorf("no progress: %w", http1.ErrRequestTimeout)

// A watchdog cancels a relayed call's attempt when that stops making progress. A nil one does nothing.
type watchdog struct {
	call   *call
	since  time.Time
	timer  *time.Timer
	cancel context.CancelCauseFunc
}

// watch replaces the call's watchdog, and returns the context for an attempt.
func (c *call) watch() context.Context {
	if !c.relayed() {
		return c.ctx
	}
	c.watchdog.stop()
	ctx, cancel := context.WithCancelCause(c.ctx)
	timer := time.AfterFunc(c.limits.silence, func() { cancel(errSilent) })
	c.watchdog = &watchdog{call: c, since: time.Now(), timer: timer, cancel: cancel}
	return ctx
}

// progress restarts the time limit. It is safe for concurrent use.
func (w *watchdog) progress() {
	if w != nil && time.Since(w.since) < maxAnswerTime {
		w.timer.Reset(w.call.limits.silence)
	}
}

func (w *watchdog) stop() {
	if w != nil {
		w.timer.Stop()
		w.cancel(nil)
	}
}

// explain replaces errSilent by the error for the client.
func (w *watchdog) explain(err error) error {
	if !errors.Is(err, errSilent) {
		return err
	}
	c := w.call
	c.final = true // a repeated request would be as slow
	if time.Since(w.since) > maxAnswerTime+c.limits.silence/2 {
		return oip.Errorf(http.StatusGatewayTimeout, "the answer of model %q took more than %s", c.model, maxAnswerTime)
	}
	what := "made no progress"
	if c.request != nil && c.request.Events {
		what = "sent no token"
	}
	return oip.Errorf(http.StatusGatewayTimeout, "model %q %s for %s (%s)",
		c.model, what, c.limits.silence, c.limits.setting)
}
