package mlflow

import (
	"context"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"sync"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	// maxReconciles limits the links that are reconciled at once, in the region and in one namespace.
	maxReconciles          = 4
	maxNamespaceReconciles = 2
	// maxAliases limits the aliases of a registered model that a link follows.
	maxAliases = 64
	// maxRetryPause limits the pause after a failed reconciliation, which may have downloaded a large model.
	maxRetryPause = 30 * time.Second
	// pageSize is MLflow's limit on the results of one search. maxPages limits one poll.
	pageSize = 1000
	maxPages = 20
)

// A registeredModel is a model in MLflow's registry.
type registeredModel struct {
	Name    string
	Created int64 `json:"creation_timestamp"`
	Updated int64 `json:"last_updated_timestamp"` // changes with the versions, but not with the aliases
	Aliases []struct{ Alias, Version string }
}

// A poller notices the links that have changed on either side, and starts their reconciliation. Each namespace and each
// link has its own goroutine, so a large workspace or a long import does not delay the others.
type poller struct {
	*Bridge
	wg *sync.WaitGroup

	mu          sync.Mutex
	polling     map[string]bool   // namespaces
	reconciling map[string]string // namespaces, by model
	progress    map[string]linkProgress
}

// linkSides holds what a poll has seen of a link, in MLflow and here.
type linkSides struct {
	remote                registeredModel
	linkIndex, modelIndex uint64 // of the last changes; 0 if the model does not exist
}

func (s *linkSides) equal(other *linkSides) bool {
	a, b := s.remote, other.remote
	sameRemote := a.Name == b.Name && a.Created == b.Created && a.Updated == b.Updated
	sameLocal := s.linkIndex == other.linkIndex && s.modelIndex == other.modelIndex
	return sameRemote && sameLocal && slices.Equal(a.Aliases, b.Aliases)
}

// linkProgress is the result of a link's last reconciliation.
type linkProgress struct {
	sides *linkSides // as they were before it; nil if unknown
	tries int        // that have failed in a row
	retry time.Time
}

// isDue reports whether the link needs another reconciliation: a side is unknown or has changed, or a retry is due.
func (p linkProgress) isDue(sides *linkSides) bool {
	if sides == nil || p.sides == nil || !sides.equal(p.sides) {
		return true
	}
	return p.tries > 0 && !time.Now().Before(p.retry)
}

func newPoller(b *Bridge, wg *sync.WaitGroup) *poller {
	return &poller{
		Bridge: b, wg: wg,
		polling: map[string]bool{}, reconciling: map[string]string{}, progress: map[string]linkProgress{},
	}
}

// poll starts to poll each namespace that has links, unless it is still busy.
func (p *poller) poll(ctx context.Context) {
	snap := p.cfg.Store.State().Snapshot()
	p.mu.Lock()
	defer p.mu.Unlock()
	maps.DeleteFunc(p.progress, func(model string, _ linkProgress) bool { return snap.ModelLink(nil, model) == nil })
	for _, l := range snap.ModelLinks() {
		if p.polling[l.Namespace] {
			continue
		}
		p.polling[l.Namespace] = true
		p.wg.Go(func() {
			start := time.Now()
			p.cfg.Panics.Do("mlflow", l.Namespace, func() { p.pollNamespace(ctx, l.Namespace) })
			sleep.For(ctx, min(time.Since(start), pollInterval)) // leaves a busy MLflow some time for others
			p.mu.Lock()
			defer p.mu.Unlock()
			delete(p.polling, l.Namespace)
		})
	}
}

func (p *poller) pollNamespace(ctx context.Context, namespace string) {
	models, err := p.registeredModels(ctx, namespace)
	snap := p.cfg.Store.State().Snapshot()
	for _, l := range snap.ModelLinks() {
		if l.Namespace != namespace {
			continue
		}
		if err != nil {
			p.start(l, nil, func() error { return p.report(ctx, l.Model, err) })
			continue
		}

		sides := &linkSides{remote: models[l.Name], linkIndex: l.ModifyIndex}
		if m := snap.Model(nil, l.Model); m != nil {
			sides.modelIndex = m.ModifyIndex
		}
		p.start(l, sides, func() error { return p.reconcile(ctx, l.Model) })
	}
}

// registeredModels returns a workspace's linked models by name. Of too many aliases, it keeps only one too many.
func (b *Bridge) registeredModels(ctx context.Context, namespace string) (map[string]registeredModel, error) {
	if err := b.ensureWorkspace(ctx, namespace); err != nil {
		return nil, err
	}
	linked := map[string]bool{}
	for _, l := range b.cfg.Store.State().Snapshot().ModelLinks() {
		if l.Namespace == namespace {
			linked[l.Name] = true
		}
	}

	models := map[string]registeredModel{}
	query := object{"max_results": pageSize}
	for range maxPages {
		var page struct {
			Models []registeredModel `json:"registered_models"`
			Next   string            `json:"next_page_token"`
		}
		if err := b.call(ctx, namespace, http.MethodGet, "registered-models/search", query, &page); err != nil {
			return nil, err
		}
		for _, m := range page.Models {
			if linked[m.Name] {
				m.Aliases = slices.Clone(m.Aliases[:min(len(m.Aliases), maxAliases+1)])
				models[m.Name] = m
			}
		}
		if page.Next == "" {
			return models, nil
		}
		query["page_token"] = page.Next
	}
	return nil, fmt.Errorf("the workspace has more than %d registered models: delete some", maxPages*pageSize)
}

// hasRoom reports whether the limits allow a reconciliation of the link now. The caller holds p.mu.
func (p *poller) hasRoom(l *cluster.ModelLink) bool {
	if p.reconciling[l.Model] != "" {
		return false
	}
	siblings := 0
	for _, namespace := range p.reconciling {
		if namespace == l.Namespace {
			siblings++
		}
	}
	return len(p.reconciling) < maxReconciles && siblings < maxNamespaceReconciles
}

// start runs work for a link in the background, if that is due. If a limit is reached, a later poll starts it. The
// sides are nil if MLflow could not be read.
func (p *poller) start(l *cluster.ModelLink, sides *linkSides, work func() error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	last := p.progress[l.Model]
	if !last.isDue(sides) || !p.hasRoom(l) {
		return
	}

	p.reconciling[l.Model] = l.Namespace
	p.wg.Go(func() {
		next := linkProgress{sides: sides}
		if p.cfg.Panics.Catch("mlflow", l.Model, work) != nil {
			next.tries = last.tries + 1
			next.retry = time.Now().Add(sleep.Pause(pollInterval, maxRetryPause, last.tries))
		}
		p.mu.Lock()
		defer p.mu.Unlock()
		p.progress[l.Model] = next
		delete(p.reconciling, l.Model)
	})
}
