package attempt

import (
	"context"
	"net/http"
	"time"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// MaxAnswerTime is how long progress extends an attempt. Nothing holds a slot or memory for ever.
const MaxAnswerTime = time.Hour

// A watchdog cancels an attempt when that stops making progress. A nil one does nothing.
type watchdog struct {
	silence time.Duration
	since   time.Time
	timer   *time.Timer
	cancel  context.CancelCauseFunc
}

// watch returns the context for an attempt, and its watchdog. The caller must stop the watchdog.
func watch(ctx context.Context, silence time.Duration) (context.Context, *watchdog) {
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(silence, func() { cancel(errSilent) })
	return ctx, &watchdog{silence: silence, since: time.Now(), timer: timer, cancel: cancel}
}

// progress restarts the time limit. It is safe for concurrent use.
func (w *watchdog) progress() {
	if w != nil && time.Since(w.since) < MaxAnswerTime {
		w.timer.Reset(w.silence)
	}
}

func (w *watchdog) stop() {
	if w != nil {
		w.timer.Stop()
		w.cancel(nil)
	}
}

// explain returns the error that the client gets for errSilent.
func (w *watchdog) explain(model string, p Policy) error {
	if time.Since(w.since) > MaxAnswerTime+w.silence/2 {
		return oip.Errorf(http.StatusGatewayTimeout, "the answer of model %q took more than %s", model, MaxAnswerTime)
	}
	what := "made no progress"
	if p.Events != nil && p.Events.Request != nil {
		what = "sent no token"
	}
	return oip.Errorf(http.StatusGatewayTimeout, "model %q %s for %s (%s)", model, what, w.silence, p.SilenceSetting)
}
