// Package notify tells each team's webhook what happens to its runs and models.
//
// It has no queue. The leader compares what the state shows with what it has sent, so a message is retried for as long
// as the state shows its cause. Each team has a goroutine, so a dead receiver delays only its own messages.
package notify

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/panics"
	"github.com/rxvision/rxvision/internal/sleep"
)

// A team's webhook is the variable PathPrefix+TEAM in cluster.SystemNamespace, with the item URLItem.
const (
	PathPrefix = "webhooks/"
	URLItem    = "url"
)

const (
	pollInterval = 2 * time.Second // Slack accepts one message per second
	maxBackoff   = time.Minute
	sendTimeout  = 10 * time.Second
	maxMessage   = 3000 // bytes, after which further lines wait for the next message
	// handover is how far a new leader looks back. It may repeat a message of that period.
	handover = 15 * time.Second
)

// A Notifier sends the messages of all teams.
type Notifier struct {
	Store interface {
		State() *state.State
		IsLeader() bool
	}
	Decrypt func(*state.Snapshot, *cluster.Variable) (map[string]string, error)
	Logger  *slog.Logger
	Panics  *panics.Guard // may be nil
}

// Run sends messages while this server leads, until ctx is done.
func (n *Notifier) Run(ctx context.Context) error {
	var (
		wg       sync.WaitGroup
		followed sync.Map // teams
	)
	defer wg.Wait()
	for sleep.For(ctx, pollInterval) {
		if !n.Store.IsLeader() {
			continue
		}
		for _, hook := range n.Store.State().Snapshot().Variables(nil, cluster.SystemNamespace, PathPrefix) {
			if _, found := followed.LoadOrStore(hook.Path, true); !found {
				wg.Go(func() {
					defer followed.Delete(hook.Path)
					_ = n.Panics.Try("webhooks", hook.Path, func() error { return n.follow(ctx, hook) }) // Try logs a panic
				})
			}
		}
	}
	return nil
}

// follow sends a team's messages until it has no webhook, the state is replaced, or this server stops leading.
func (n *Notifier) follow(ctx context.Context, hook *cluster.Variable) error {
	first := n.Store.State().Snapshot()
	t := &team{name: strings.TrimPrefix(hook.Path, PathPrefix), sent: map[eventKey]bool{}}
	since := max(cluster.TimeOf(time.Now().Add(-handover)), cluster.Time(hook.CreateTime))
	for _, e := range t.events(first, time.Now()) {
		t.sent[e.key] = e.at < since
	}

	for pause := pollInterval; sleep.For(ctx, pause) && n.Store.IsLeader(); {
		snap := n.Store.State().Snapshot()
		hook = snap.Variable(nil, hook.Namespace, hook.Path)
		if hook == nil || snap.Abandoned() != first.Abandoned() {
			break
		}

		err := t.sendNews(snap, time.Now(), func(text string) error { return n.post(ctx, snap, hook, text) })
		if err == nil {
			pause = pollInterval
			continue
		}
		pause = min(2*pause, maxBackoff)
		n.Logger.Warn("a team's webhook has failed", "team", t.name, "error", err, "retry_in", pause)
	}
	return ctx.Err()
}

// sendNews sends one message with the events that have not been sent, if there are any.
func (t *team) sendNews(snap *state.Snapshot, now time.Time, send func(text string) error) error {
	var text strings.Builder
	current, sending := map[eventKey]bool{}, map[eventKey]bool{}
	for _, e := range t.events(snap, now) {
		current[e.key] = t.sent[e.key]
		if !t.sent[e.key] && !sending[e.key] && text.Len() < maxMessage {
			sending[e.key] = true
			text.WriteString(e.text + "\n")
		}
	}
	t.sent = current
	if len(sending) == 0 {
		return nil
	}

	if err := send(strings.TrimSpace(text.String())); err != nil {
		return err
	}
	maps.Copy(t.sent, sending)
	return nil
}

// post sends a message in the form of Slack's and Mattermost's incoming webhooks. Its errors omit the URL's path.
func (n *Notifier) post(ctx context.Context, snap *state.Snapshot, hook *cluster.Variable, text string) error {
	items, err := n.Decrypt(snap, hook)
	if err != nil {
		return err
	}
	body, err := json.Marshal(map[string]string{"text": text})
	if err != nil {
		return err
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, items[URLItem], bytes.NewReader(body))
	if err != nil {
		return errors.New("the URL is invalid: set it again with `rxvision team add`")
	}
	req.Header.Set("Content-Type", "application/json")

	client := http.Client{
		Timeout: sendTimeout,
		// Following a redirect would drop the body, and reveal the URL as the referrer.
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	res, err := client.Do(req)
	if failure, ok := errors.AsType[*url.Error](err); ok { // as all errors of Do are
		return failure.Err
	}
	defer res.Body.Close()
	if res.StatusCode >= http.StatusMultipleChoices {
		return fmt.Errorf("the receiver has answered with status %d", res.StatusCode)
	}
	return nil
}
