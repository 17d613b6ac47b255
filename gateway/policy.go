package gateway

import (
	"bytes"
	"cmp"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/gateway/attempt"
	"github.com/rxvision/rxvision/gateway/mirror"
	"github.com/rxvision/rxvision/gateway/queue"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/inference/route"
)

// A policy holds all that differs between kinds of requests. An adapter chooses it once, with one of the functions in
// this file, and each stage gets its own part.
type policy struct {
	priority  uint64 // 1 is the highest; 0 means none
	cacheable bool
	queue     queue.Policy
	attempt   attempt.Policy
	mirror    mirror.Policy
}

// tensorPolicy returns the policy for tensors, with the options in r. It keeps a sequence on one side of a rollout.
func tensorPolicy(c *call, r *oip.Request) policy {
	sequence, _, _ := r.Sequence()
	inSequence := sequence != ""
	if inSequence {
		c.grant.KeepTogether(c.ref, sequence)
	}
	return policy{
		priority:  r.Priority(),
		cacheable: !inSequence,
		queue:     queue.Policy{Timeout: r.Timeout(), Sequence: sequence},
		attempt:   attempt.Policy{Timeout: c.timeout, Repeatable: true, Hedge: !inSequence, InSequence: inSequence},
		mirror:    mirror.Policy{Compare: !inSequence, Recheck: true, InSequence: inSequence},
	}
}

// mayHaveOptions reports whether the JSON of a request may contain options for the gateway.
// Most requests have none and are forwarded without being decoded.
func mayHaveOptions(body []byte, headerLen int) bool {
	if headerLen >= 0 && headerLen <= len(body) {
		body = body[:headerLen]
	}
	if !bytes.Contains(body, []byte(`"parameters"`)) {
		return false
	}
	for _, name := range []string{`"priority"`, `"timeout"`, `"sequence_id"`} {
		if bytes.Contains(body, []byte(name)) {
			return true
		}
	}
	return false
}

// openAIPolicy returns the policy for r. It keeps a conversation on one side of a rollout.
func (g *Gateway) openAIPolicy(c *call, r *openai.Request) (policy, error) {
	p, err := g.slotPolicy(c)
	if err != nil {
		return p, err
	}

	generates := c.route.Streams // two answers to one request may differ
	p.cacheable = !generates
	p.attempt.Repeatable = true
	p.attempt.Hedge = !generates
	p.attempt.Generates = generates
	p.mirror.Compare = !generates && c.route.Codec == route.JSON

	if g.allServing(c, func(v *routing.Version) bool { return v.Traits.StreamIsEqual }) {
		r.PreferEvents()
	}
	if r.Events {
		p.attempt.Events = &attempt.Events{Request: r, Write: c.stream.writeEvents}
	} else if generates {
		p.attempt.Silence = min(route.WholeFactor*p.attempt.Silence, attempt.MaxAnswerTime)
		p.attempt.SilenceSetting = fmt.Sprintf("%d times %s, up to an hour", route.WholeFactor, p.attempt.SilenceSetting)
	}
	if beginning := r.Beginning(); beginning != nil {
		p.queue.Affinity = routing.Hash(beginning)
		c.grant.KeepTogether(c.ref, string(beginning))
	}
	return p, nil
}

// allServing reports whether some version may serve a call, and all such versions meet a condition.
func (g *Gateway) allServing(c *call, meets func(*routing.Version) bool) bool {
	versions, _ := g.router.Table().Candidates(c.model, c.ref, c.grant.Rollout) // the queue reports the error
	fails := func(v *routing.Version) bool { return v.Served() && !meets(v) }
	return slices.ContainsFunc(versions, meets) && !slices.ContainsFunc(versions, fails)
}

// servicePolicy returns the policy for a plain HTTP service. Unlike inference, its requests may have side effects.
func (g *Gateway) servicePolicy(c *call, accept string) (policy, error) {
	p, err := g.slotPolicy(c)
	p.attempt.Repeatable = c.method == http.MethodGet || c.method == http.MethodHead
	p.attempt.Hedge = p.attempt.Repeatable && !strings.Contains(accept, "text/event-stream")
	p.attempt.Events = &attempt.Events{Begin: c.beginParts, Write: c.stream.writeEvents}
	return p, err
}

// slotPolicy returns the time limits of a call that takes a replica's slot, and applies them to the call's stream. It
// fails if the model does not serve the route. Waiting and working are limited separately: under one limit, each
// request of an overloaded model would get its slot just before its time is up.
func (g *Gateway) slotPolicy(c *call) (p policy, _ error) {
	versions, missing := c.grant.Model.Resolve(c.ref)
	if missing != nil {
		return p, missing
	}
	v := routing.Preferred(versions)
	backend := route.BackendOf(v.Protocol)
	if isServed := len(v.Ready) > 0 || v.Wakes; isServed && c.route.On&backend == 0 {
		return p, oip.Errorf(http.StatusBadRequest, "model %q does not serve %s: call %s",
			c.model, errtext.Clip(c.path), backend.Example(c.model))
	}

	timeout := g.cfg.Timeout
	wait := cmp.Or(v.QueueTimeout, timeout/2)
	p.queue = queue.Policy{Timeout: max(timeout, wait), NeedsSlot: true, SlotTimeout: wait, Affinity: rand.Uint64()}
	p.attempt = attempt.Policy{Silence: timeout, SilenceSetting: "the gateway's --timeout"}
	if v.Timeout > 0 {
		p.attempt = attempt.Policy{Silence: v.Timeout, SilenceSetting: "its rx_model_timeout"}
	}
	c.stream.timeout = max(timeout, p.attempt.Silence)
	return p, nil
}
