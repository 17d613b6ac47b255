package attempt

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

func (f facts) responds(status int) facts {
	body := []byte(`{"code":"` + oip.CodeUnknownSequence + `"}`)
	f.response = &wire.Response{Reply: &http1.Reply{Status: status, Body: body}, Fields: http.Header{}}
	return f
}

func (f facts) declines(why string) facts {
	f = f.responds(http.StatusServiceUnavailable)
	f.response.Fields.Set(route.HeaderDeclined, why)
	return f
}

func (f facts) fails(err error) facts {
	f.err = err
	return f
}

func (f facts) ends(cause error) facts {
	f.ended = cause
	return f.fails(cause)
}

func TestClassify(t *testing.T) {
	var (
		tensors    = facts{repeatable: true}
		sequence   = facts{repeatable: true, inSequence: true}
		chat       = facts{protocol: wire.OpenAI, repeatable: true}
		chatCanary = facts{protocol: wire.OpenAI, repeatable: true, onCanary: true}
		errorEvent = facts{protocol: wire.OpenAI, repeatable: true, errorEvent: true}
		get        = facts{protocol: wire.Opaque, repeatable: true}
		post       = facts{protocol: wire.Opaque}
		timedOut   = tensors.ends(http1.ErrRequestTimeout)
		refused    = errors.Join(http1.ErrNotSent, errUnreachable)
		alert      = &net.OpError{Op: opAlert, Err: io.EOF}
		noMemory   = wire.MemoryError{Err: oip.Errorf(429, "no memory")}
	)
	for _, c := range []struct {
		name    string
		facts   facts
		next    step
		health  health
		score   score
		suspect bool
		err     string
	}{
		{"served", tensors.responds(200), finish, measured, answered, false, ""},
		{"rejected", tensors.responds(400), finish, measured, ignored, false, ""},
		{"model error", tensors.responds(500), finish, failing, failed, false, ""},
		{"expired at the worker", tensors.responds(504), finish, late, abandoned, false, ""},
		{"queue full", tensors.responds(429), retryBusy, unknown, ignored, false, "are busy"},
		{"draining", tensors.responds(503), retryUnstarted, unknown, ignored, false, "not ready"},
		{"busy proxy", tensors.declines(route.DeclinedBusy), retryUnstarted, unknown, ignored, false, "not ready"},
		{"unknown sequence", sequence.responds(400), findSequence, measured, ignored, false, ""},

		{"refused", tensors.fails(refused), retryUnstarted, unreachable, ignored, false, "not started"},
		{"TLS alert", tensors.fails(alert), retryUnstarted, unreachable, ignored, false, "not started"},
		{"not sent", tensors.fails(http1.ErrNotSent), retryUnstarted, failing, ignored, false, "not started"},
		{"not read", tensors.fails(http1.ErrUnread), retryBroken, failing, failed, false, "replica"},
		{"crash", tensors.fails(io.EOF), retryBroken, failing, failed, true, "EOF"},
		{"too large", tensors.fails(&http.MaxBytesError{}), finish, unknown, failed, false, "exceeds the limit"},
		{"no memory", tensors.fails(noMemory), finish, unknown, ignored, false, "no memory"},
		{"client's timeout", tensors.ends(context.DeadlineExceeded), finish, late, abandoned, false, "deadline"},
		{"gateway's timeout", timedOut, finish, late, failed, false, "replica"},
		{"timeout while connecting", timedOut.fails(refused), finish, late, ignored, false, "not started"},

		{"chat served", chat.responds(200), finish, working, answered, false, ""},
		{"chat rejected", chat.responds(400), finish, unknown, ignored, false, ""},
		{"chat rejected by a canary", chatCanary.responds(400), secondOpinion, unknown, ignored, false, ""},
		{"chat error", chat.responds(500), secondOpinion, unknown, ignored, false, ""},
		{"chat dropped", chat.responds(502), retryBroken, failing, failed, true, "did not respond"},
		{"chat without a slot", chat.declines(route.DeclinedBusy), awaitSlot, full, ignored, false, "no free slot"},
		{"chat silent", chat.ends(errSilent), secondOpinion, unknown, failed, false, "no progress"},
		{"chat canceled", chat.ends(context.Canceled), finish, unknown, abandoned, false, "canceled"},
		{"error as the first event", errorEvent.responds(502), secondOpinion, unknown, ignored, false, ""},
		{"error as a later event", chat.fails(oip.Errorf(502, "bad")), finish, unknown, failed, false, "bad"},
		{"client stops reading", chat.fails(wire.ErrClientGone), finish, unknown, abandoned, false, "stopped reading"},

		{"GET error", get.responds(503), secondOpinion, working, ignored, false, ""},
		{"GET limited", get.responds(429), finish, working, ignored, false, ""},
		{"POST error", post.responds(503), finish, working, failed, false, ""},
		{"POST declined", post.declines(route.DeclinedDraining), retryUnstarted, unknown, ignored, false, "not ready"},
		{"POST dropped", post.fails(io.EOF), finish, failing, failed, false, "may have taken effect"},
		{"POST silent", post.ends(errSilent), finish, unknown, failed, false, "no progress"},
	} {
		t.Run(c.name, func(t *testing.T) {
			got := classify(c.facts)
			if want := (verdict{c.next, c.health, c.score, c.suspect, got.err}); got != want {
				t.Errorf("got %+v, want %+v", got, want)
			}
			if want := cmp.Or(c.err, "<nil>"); !strings.Contains(fmt.Sprint(got.err), want) {
				t.Errorf("got the error %v, want %s", got.err, want)
			}
		})
	}
}
