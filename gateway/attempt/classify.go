package attempt

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"

	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

var (
	// errSilent ends an attempt that has made no progress for too long.
	errSilent = fmt.Errorf("no progress: %w", http1.ErrRequestTimeout)
	// errNoSlot means that other gateways hold all slots of the replica.
	errNoSlot = fmt.Errorf("no free slot: %w", wire.ErrNotStarted)
	// errUnreachable means that connecting to the replica failed.
	errUnreachable = errors.New("unreachable")
)

// opAlert is the net.OpError.Op that crypto/tls uses for an alert from the peer.
const opAlert = "remote error"

// facts holds all that classify needs to know about an attempt.
type facts struct {
	model, alloc string
	protocol     wire.Protocol
	repeatable   bool
	inSequence   bool
	onCanary     bool

	response   *wire.Response
	errorEvent bool  // the response stands for a stream that began with an error
	err        error // why there is no response, or why its stream broke off
	ended      error // why the attempt's context has ended, or nil
}

// A verdict holds the consequences of an attempt.
type verdict struct {
	next    step
	health  health
	score   score
	suspect bool  // the request may have crashed the replica
	err     error // nil if the client may get the response
}

// A step names the next action of a request after an attempt.
type step int

const (
	finish         step = iota // return the response or the error
	secondOpinion              // ask another replica, to learn who is at fault; see doubt
	findSequence               // ask the next replica whether it holds the sequence
	awaitSlot                  // queue again, as if there had been no attempt
	retryUnstarted             // try another replica; this one did no work, so the limits on retries do not apply
	retryBusy                  // try another replica, but do not wait for one
	retryBroken                // try another replica, and no canary of the same rollout
)

// health describes the state of a replica after an attempt.
type health int

const (
	unknown  health = iota
	measured        // it works, and its latency can be compared with that of others
	working         // it works, but the latency depends on the request
	full            // it has no free slot
	late            // it is failing if it has answered nothing for long, while others have
	failing
	unreachable
)

// A score is how an attempt counts for a rollout, if the replica is a canary.
type score int

const (
	ignored   score = iota
	answered        // or slow
	abandoned       // by the client; it counts only if it was slow already
	failed
)

// classify returns the verdict on an attempt. It is pure, and nothing else decides what a status or an error means for
// retries, ejection, quarantine and rollouts.
func classify(f facts) verdict {
	if f.err != nil {
		return classifyError(f)
	}

	a := f.response
	declined := ""
	if a.Status == http.StatusServiceUnavailable {
		declined = a.Header(route.HeaderDeclined)
	}
	switch {
	case f.protocol != wire.Tensors && declined == route.DeclinedBusy:
		return verdict{next: awaitSlot, health: full, err: errNoSlot}
	case f.protocol == wire.Opaque && declined == "": // any status is the service's answer
		return classifyAnswer(f, working)
	case a.Status == http.StatusServiceUnavailable:
		err := fmt.Errorf("replica %s is not ready: %w: %.2000s", f.alloc, wire.ErrNotStarted, a.Body)
		return verdict{next: retryUnstarted, err: err}
	case a.Status == http.StatusTooManyRequests:
		message, _ := openai.ReadFailure(a.Status, a.Body)
		return verdict{next: retryBusy, err: oip.Errorf(429, "all replicas of model %q are busy: %s", f.model, message)}
	case f.protocol == wire.Tensors:
		return classifyTensors(f)
	case a.Status == http.StatusBadGateway && !f.errorEvent: // the server behind the proxy has dropped the request
		return classifyBroken(f, fmt.Errorf("replica %s: its server did not respond", f.alloc))
	case a.Status == http.StatusOK:
		return classifyAnswer(f, working)
	}
	return classifyAnswer(f, unknown)
}

// classifyTensors handles a response whose status shows who is at fault.
func classifyTensors(f facts) verdict {
	a := f.response
	v := verdict{health: measured, score: scoreOf(a)}
	switch {
	case a.Status == http.StatusGatewayTimeout: // the request's own timeout
		v.health = late
	case a.Status >= http.StatusInternalServerError:
		v.health = failing
	case f.inSequence && a.Status == http.StatusBadRequest && a.Code() == oip.CodeUnknownSequence:
		v.next = findSequence // the sequence may have started before this replica did
	}
	return v
}

// classifyAnswer handles a response whose status may blame the wrong side.
func classifyAnswer(f facts, h health) verdict {
	a := f.response
	doubtful := a.Status >= http.StatusInternalServerError || (a.Rejected() && f.onCanary)
	if doubtful && f.repeatable {
		return verdict{next: secondOpinion, health: h}
	}
	return verdict{health: h, score: scoreOf(a)}
}

func scoreOf(a *wire.Response) score {
	switch {
	case a.Status == http.StatusGatewayTimeout:
		return abandoned
	case a.Status >= http.StatusInternalServerError:
		return failed
	case a.Rejected(): // package mirror asks the incumbent
		return ignored
	}
	return answered
}

func classifyError(f facts) verdict {
	if noMemory, ok := errors.AsType[wire.MemoryError](f.err); ok {
		return verdict{err: noMemory}
	}
	big, isTooLarge := errors.AsType[*http.MaxBytesError](f.err)
	op, ok := errors.AsType[*net.OpError](f.err)
	isRefused := ok && op.Op == opAlert
	isUnsent := isRefused || errors.Is(f.err, http1.ErrNotSent)
	err := fmt.Errorf("replica %s: %w", f.alloc, f.err)
	if isUnsent {
		err = fmt.Errorf("replica %s: %w: %w", f.alloc, wire.ErrNotStarted, f.err)
	}

	switch {
	case errors.Is(f.err, wire.ErrClientGone):
		return verdict{score: abandoned, err: f.err}
	case errors.Is(f.ended, errSilent) && f.repeatable:
		return verdict{next: secondOpinion, score: failed, err: errSilent}
	case errors.Is(f.ended, errSilent):
		return verdict{score: failed, err: errSilent}
	case f.ended != nil:
		return classifyEnded(f, err)
	case isTooLarge:
		err = oip.Errorf(502, "the model's response exceeds the limit of %d bytes: raise %s", big.Limit, wire.BodySetting)
		return verdict{score: failed, err: err}
	case oip.StatusOf(f.err) != 0: // the answer has arrived, but is of no use
		return verdict{score: failed, err: f.err}
	case isRefused || errors.Is(f.err, errUnreachable):
		return verdict{next: retryUnstarted, health: unreachable, err: err}
	case isUnsent:
		return verdict{next: retryUnstarted, health: failing, err: err}
	}
	return classifyBroken(f, err)
}

// classifyEnded handles an attempt that was canceled, or whose request ran out of time.
func classifyEnded(f facts, err error) verdict {
	v := verdict{score: abandoned, err: err}
	if f.protocol == wire.Tensors { // no time is left for a second opinion
		v.health = late
	}

	//nolint:errorlint // Gateway timeouts wrap DeadlineExceeded; client timeouts do not.
	gatewayTimeout := errors.Is(f.ended, context.DeadlineExceeded) && f.ended != context.DeadlineExceeded
	switch {
	case errors.Is(err, wire.ErrNotStarted):
		v.score = ignored
	case gatewayTimeout:
		v.score = failed
	}
	return v
}

// classifyBroken handles a request that was sent and then dropped.
func classifyBroken(f facts, err error) verdict {
	if !f.repeatable {
		err = oip.Errorf(502, "the request may have taken effect, although model %q did not answer: %v", f.model, err)
		return verdict{health: failing, score: failed, err: err}
	}
	return verdict{next: retryBroken, health: failing, score: failed, suspect: !errors.Is(err, http1.ErrUnread), err: err}
}
