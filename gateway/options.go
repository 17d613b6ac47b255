package gateway

import (
	"bytes"
	"context"
	"strconv"
	"time"

	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// formatTimeout formats d as a value for oip.HeaderTimeout.
func formatTimeout(d time.Duration) string {
	const limit = 99_999_999
	if us := max(1, d.Microseconds()); us <= limit {
		return strconv.FormatInt(us, 10) + "u"
	}
	return strconv.FormatInt(min(d.Milliseconds(), limit), 10) + "m"
}

// applyTimeout limits the call's context by the value of its timeout header, if any.
func (c *call) applyTimeout(header string) (context.CancelFunc, error) {
	if header == "" {
		return func() {}, nil
	}
	limit, ok := oip.ParseTimeout(header)
	if !ok {
		return nil, oip.Errorf(400, "%s: expected up to 8 digits and one of H, M, S, m, u, n, got %q",
			oip.HeaderTimeout, errtext.Clip(header))
	}
	// Do not use WithTimeoutCause here. The gateway's own timeouts have a custom cause, and countCanary recognizes a
	// client's timeout by the lack of one.
	ctx, cancel := context.WithTimeout(c.ctx, limit)
	c.ctx = ctx
	return cancel, nil
}

// readOptions copies the request options that concern the gateway: priority, queue timeout and sequence.
func (c *call) readOptions(r *oip.Request) {
	c.priority = r.Priority()
	c.queueTimeout = r.Timeout()
	c.sequence, _, _ = r.Sequence()
	if c.sequence != "" {
		c.keepTogether(c.sequence)
	}
}

// keepTogether sends all requests of a sequence or a conversation to one side of a rollout.
func (c *call) keepTogether(id string) {
	if c.drawn {
		c.rollout = c.target.AssignSequence(c.ref, id)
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
