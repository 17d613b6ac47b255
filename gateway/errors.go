package gateway

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// clientError returns the HTTP status and the error to send to the client for err.
func (g *Gateway) clientError(c *call, err error) (int, error) {
	status := oip.StatusOf(err)
	switch {
	case errors.Is(context.Cause(c.ctx), errShuttingDown):
		return http.StatusServiceUnavailable, errShuttingDown
	case errors.Is(err, wire.ErrClientGone):
		return 499, err
	case errors.Is(err, context.DeadlineExceeded):
		limit := g.cfg.Timeout
		by := "the gateway's --timeout"
		if end, ok := c.ctx.Deadline(); ok && (end.Sub(c.startedAt) < limit || c.timeout == 0) {
			limit = end.Sub(c.startedAt).Round(time.Millisecond)
			by = "the request's " + oip.HeaderTimeout
		}
		var why *oip.Error
		if errors.As(err, &why) {
			return http.StatusGatewayTimeout, fmt.Errorf("no response within %s (%s): %s", limit, by, why.Message)
		}
		return http.StatusGatewayTimeout, fmt.Errorf("no response within %s (%s)", limit, by)
	case status == http.StatusServiceUnavailable && errors.Is(context.Cause(c.ctx), context.DeadlineExceeded):
		return status, err // something was unavailable until the deadline, and the client is still there
	case c.ctx.Err() != nil:
		return 499, err // the client disconnected
	case status == 0:
		return http.StatusInternalServerError, err
	}
	return status, err
}
