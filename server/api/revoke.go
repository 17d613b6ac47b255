package api

import (
	"context"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// watchAccess cancels the context of an authorized request once check refuses its token. Otherwise a removed
// person could keep following a log, or finish an upload much later. The caller must call stop when the request ends;
// it returns the refusal, if there was one.
//
// WebSockets check for themselves, and the operator's routes may replace the state that holds the token.
func (s *Server) watchAccess(r *request, check func(*request) error) (stop func() error) {
	if r.caller.Token == nil || r.route.socket || strings.HasPrefix(r.route.pattern, "/v1/operator/") {
		return func() error { return nil }
	}
	unwatched := r.Request
	ctx, cancel := context.WithCancelCause(r.Context())
	r.Request = r.WithContext(ctx)

	probe := *r // the handler changes its own request
	probe.Request = r.Clone(ctx)
	watch := time.AfterFunc(heartbeat, func() {
		cancel(everyHeartbeat(ctx, func() error {
			if err := check(&probe); isRefusal(err) {
				return err
			}
			return nil
		}))
	})

	return func() error {
		r.Request = unwatched
		watch.Stop()
		cancel(nil)
		if err := context.Cause(ctx); isRefusal(err) {
			return err
		}
		return nil
	}
}

func isRefusal(err error) bool { return err != nil && cluster.CodeOf(err) == cluster.CodeForbidden }
