package attempt

import (
	"cmp"
	"context"
	"log/slog"
	"net/http"
	"slices"
	"time"

	"github.com/rxvision/rxvision/gateway/canary"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// An attempt is a request addressed to one replica.
type attempt struct {
	model   string
	version *routing.Version
	replica *routing.Replica
	since   time.Time // when the replica was chosen
	message wire.Request

	repeatable, inSequence bool // see Policy

	span     *tracing.Span // of the request, or nil
	memory   Memory
	watchdog *watchdog // nil if silence is not limited
}

// resource identifies what the attempt asks for, apart from its body.
func (at *attempt) resource() string {
	const maxPath = 2 << 10
	return at.version.InferPath + " " + errtext.ClipTo(at.message.Path, maxPath)
}

func (at *attempt) addHeader(name, value string) {
	at.message.Header = append(at.message.Header, http1.Field{Name: name, Value: value})
}

// An outcome is how an attempt has ended. A stream that has begun gets its verdict only after the last event.
type outcome struct {
	verdict
	response *wire.Response // nil if the verdict has an error
	events   *eventStream   // set if a stream has begun; it must be delivered
}

func failure(err error) outcome { return outcome{verdict: verdict{err: err}} }

// judge classifies the response or the error in f, and updates the health of the replica.
func (c *Client) judge(ctx context.Context, at *attempt, f facts, took time.Duration) outcome {
	e := at.replica
	f.model = at.model
	f.alloc = e.Alloc
	f.protocol = at.message.Protocol
	f.repeatable = at.repeatable
	f.inSequence = at.inSequence
	f.onCanary = at.version.Rollout != nil
	if f.err != nil {
		f.ended = context.Cause(ctx)
	}
	o := outcome{verdict: classify(f)}
	if o.err == nil {
		o.response = f.response
	}

	switch o.health {
	case measured:
		e.Succeeded(took)
		if f.response.Status == http.StatusOK {
			e.QueueTime.Add(f.response.Header(oip.HeaderQueueTime))
		}
	case working:
		e.Recovered()
	case full:
		e.MarkBusy(time.Now())
	case failing:
		c.cfg.Outliers.Failed(at.version, e)
	case unreachable:
		c.cfg.Outliers.Unreachable(e)
	}
	return o
}

// count records the score in r, unless that is nil.
func (s score) count(r *canary.Rollout, took time.Duration) {
	if r == nil || s == ignored {
		return
	}
	switch {
	case s == failed:
		r.Count(canary.Failed)
	case r.SlowUs > 0 && took.Microseconds() > r.SlowUs:
		r.Count(canary.Slow)
	case s == answered:
		r.Count(canary.Answered)
	}
}

// send makes an attempt and reads the whole response, which allows a retry if the replica dies mid-response.
func (c *Client) send(ctx context.Context, at attempt) outcome {
	span := at.span.Call("attempt")
	for name, value := range span.Header {
		at.message.Header = slices.Clip(at.message.Header) // a hedged attempt may share the slice
		at.addHeader(name, value)
	}

	e, memory := at.replica, at.memory
	buffer := wire.GetBuffer()
	var reserved int64
	call := http1.Call{
		Key: e.Key, Host: e.Address,
		Method: cmp.Or(at.message.Method, http.MethodPost), Path: cmp.Or(at.message.Path, at.version.InferPath),
		Header: at.message.Header, Body: at.message.Body, MaxResponse: c.cfg.MaxBody, Buffer: *buffer,
		Reserve: func(more int64) error {
			err := memory.Reserve(more)
			if err == nil {
				reserved += more
			}
			return err
		},
	}
	if w := at.watchdog; w != nil {
		call.Progress = func() {
			w.progress()
			e.Progressed()
		}
	}

	startedAt := time.Now()
	reply, err := c.whole.Do(ctx, &call)
	if err == nil { // the buffer's first part is charged only now, when it holds something
		err = call.Reserve(int64(cap(*buffer)))
	}
	if err == nil && cap(reply.Body) > cap(*buffer) {
		*buffer = reply.Body
	}

	a := &wire.Response{Reply: reply, Version: at.version, Replica: e, Buffer: buffer}
	o := c.judge(ctx, &at, facts{response: a, err: err}, time.Since(startedAt))
	if o.err != nil {
		wire.PutBuffer(buffer)
		_ = memory.Reserve(-reserved) // releasing cannot fail
	}
	span.End(o.err, slog.String("rxvision.alloc", e.Alloc))
	return o
}

// hedge sends the request to at.replica. If there is no response within HedgeAfter, it also sends the request to a
// second replica. It returns whichever response arrives first.
func (c *Client) hedge(ctx context.Context, at attempt, budget *Budget) outcome {
	ctx, cancel := context.WithCancel(ctx)
	outcomes := make(chan outcome, 2)
	running := 0
	start := func(e *routing.Replica) {
		running++
		to := at
		to.replica = e
		to.message = at.message.Addressed(at.version, e)
		go func() {
			if e != at.replica {
				e.InFlight.Add(1)
				defer e.InFlight.Add(-1)
			}
			outcomes <- c.send(ctx, to)
		}()
	}
	defer func() { // wait for the losing attempt, which still uses the request's buffer
		cancel()
		for range running {
			if loser := <-outcomes; loser.response != nil {
				wire.PutBuffer(loser.response.Buffer)
			}
		}
	}()
	start(at.replica)
	timer := time.NewTimer(c.cfg.HedgeAfter)
	defer timer.Stop()
	for {
		select {
		case <-timer.C:
			_, other := routing.Pick([]*routing.Version{at.version}, []*routing.Replica{at.replica}, time.Now())
			takesSame := at.version.FeaturesOf(other).Same(at.version.FeaturesOf(at.replica))
			if other != nil && takesSame && budget.spend() {
				c.Hedges.Add(1)
				start(other)
			}
		case o := <-outcomes:
			running--
			if o.err == nil || running == 0 {
				return o
			}
		}
	}
}
