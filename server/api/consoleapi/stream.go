package consoleapi

import (
	"context"
	"encoding/json"
	"net/http"
	"time"

	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
	"github.com/rxvision/rxvision/server/console"
)

// showChanges streams lines of console.Changes. The stream ends if it loses changes, and the console then reloads.
func (h *Handlers) showChanges(r *endpoint.Request) (any, error) {
	if err := r.Acquire(h.streams); err != nil {
		return nil, err
	}
	return endpoint.Stream(func(w http.ResponseWriter) error {
		watcher, line := console.Watch(h.store.State())
		defer watcher.Close()
		w.Header().Set("Content-Type", "application/x-ndjson")
		w.Header().Set("Cache-Control", "no-store")
		for {
			line.Leader = h.answersReads(r.Context())
			if err := json.NewEncoder(w).Encode(line); err != nil {
				return err
			}
			if err := http.NewResponseController(w).Flush(); err != nil {
				return err
			}
			var err error
			if line, err = awaitChanges(r.Context(), r.Caller.ACL, watcher); err != nil {
				return err
			}
			if err := r.Reauthorize(); err != nil { // the token may have expired
				return err
			}
		}
	}), nil
}

// answersReads reports whether the server has a leader, or is a standby, which needs none.
func (h *Handlers) answersReads(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, changeSpacing)
	defer cancel()
	leader, _ := h.store.Leader()
	return leader != "" || h.store.ReadIndex(ctx, false) == nil
}

// awaitChanges waits until there are changes that the caller may see, but at most for changeHeartbeat.
// All streams look at the same moments, so that their pages can share one summary.
func awaitChanges(ctx context.Context, caller *acl.ACL, watcher *console.Watcher) (*console.Changes, error) {
	wait, cancel := context.WithTimeout(ctx, changeHeartbeat)
	defer cancel()
	for sleep.For(ctx, time.Until(time.Now().Truncate(changeSpacing).Add(changeSpacing))) {
		line, err := watcher.Next(wait, caller)
		if err != nil || len(line.Topics) > 0 || wait.Err() != nil {
			return line, err
		}
	}
	return nil, ctx.Err()
}
