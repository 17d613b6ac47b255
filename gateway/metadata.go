package gateway

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/gateway/attempt"
	"github.com/rxvision/rxvision/gateway/fill"
	"github.com/rxvision/rxvision/gateway/queue"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// Limits on metadata queries to replicas.
const (
	maxQueries      = 64 // concurrent queries across all callers
	queryTimeout    = 2 * time.Second
	maxQueryBytes   = 4 << 20          // per response
	maxQueryObjects = 10_000           // per response; an empty one takes a hundred times its size once it is decoded
	maxDescribed    = 256 << 10        // bytes of metadata from a tenant's own server, which grow when they are decoded
	executionTTL    = 10 * time.Second // how long a replica's execution details are cached
)

// queryLimiter limits the concurrent queries. A namespace gets a quarter, because its own servers may be slow.
type queryLimiter struct {
	all        *semaphore.Weighted
	namespaces sync.Map // of *semaphore.Weighted, by name
}

func (l *queryLimiter) acquire(ctx context.Context, namespace string) (release func(), err error) {
	entry, _ := l.namespaces.LoadOrStore(namespace, semaphore.NewWeighted(maxQueries/4))
	own := entry.(*semaphore.Weighted)
	if own.Acquire(ctx, 1) != nil {
		return nil, context.Cause(ctx)
	}
	if l.all.Acquire(ctx, 1) != nil {
		own.Release(1)
		return nil, context.Cause(ctx)
	}
	return func() {
		l.all.Release(1)
		own.Release(1)
	}, nil
}

// queryReplica sends a GET request to a replica and decodes the JSON response. The error has status 502 if the
// replica does not respond.
func (g *Gateway) queryReplica(ctx context.Context, e *routing.Replica, path string, into any) error {
	release, err := g.queries.acquire(ctx, e.Namespace)
	if err != nil {
		return err
	}
	defer release()
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	reply, err := g.attempts.Get(ctx, e, path, maxQueryBytes)
	if err == nil && reply.Status != http.StatusOK {
		return (&wire.Response{Reply: reply}).AsError()
	}
	if err == nil && bytes.Count(reply.Body, []byte("{")) > maxQueryObjects {
		err = fmt.Errorf("its response has more than %d objects", maxQueryObjects)
	}
	if err == nil {
		err = json.Unmarshal(reply.Body, into)
	}
	if err != nil {
		return oip.Errorf(http.StatusBadGateway, "replica %s could not be queried: %v", e.Alloc, err)
	}
	return nil
}

// configuration fetches a model's configuration from a replica.
func (g *Gateway) configuration(c *call) (json.RawMessage, error) {
	return g.askAnyReplica(c, "/config")
}

// describedByServer returns the metadata of a version whose replicas are other servers.
func (g *Gateway) describedByServer(c *call, v *routing.Version) (m oip.ModelMetadata, err error) {
	if known := v.Described.Load(); known != nil {
		return *known, nil
	}
	text, err := g.askAnyReplica(c, "")
	if err != nil {
		return m, err
	}
	if m, err = decodeMetadata(text); err != nil {
		return m, oip.Errorf(http.StatusBadGateway, "cannot decode the replica's response: %v", err)
	}
	if slices.Equal(m.Versions, v.Metadata.Versions) { // during a rollout, another version may have answered
		v.Described.Store(new(m))
	}
	return m, nil
}

func decodeMetadata(text []byte) (m oip.ModelMetadata, err error) {
	if len(text) > maxDescribed {
		return m, fmt.Errorf("the metadata has more than %d bytes", maxDescribed)
	}
	if err := json.Unmarshal(text, &m); err != nil {
		return m, err
	}
	if max(len(m.Inputs), len(m.Outputs)) > oip.MaxTensors {
		return m, fmt.Errorf("the model has more than %d inputs or outputs", oip.MaxTensors)
	}
	return m, nil
}

// askAnyReplica fetches the JSON below the model's path from a replica. If the model is scaled to zero, the call wakes
// the model and waits for a replica. Waking is worthwhile because clients usually send inferences right afterwards.
func (g *Gateway) askAnyReplica(c *call, suffix string) (text json.RawMessage, err error) {
	ticket := g.queue.Ticket(c.forQueue(queue.Policy{}))
	defer ticket.Close()
	for {
		t := g.router.Table()
		hosts, steps, missing := t.Hosts(c.model, c.ref)
		if missing != nil {
			return nil, missing
		}
		outlook := routing.ReplicaPossible // applies if the hosts do not respond
		if len(hosts) == 0 {
			versions, _ := t.Models[c.model].Resolve(c.ref)
			var why *oip.Error
			why, outlook = routing.Unavailable(c.model, c.ref, versions)
			if outlook == routing.NoReplicaExpected && len(steps) == 0 {
				return nil, why
			}
			if err = why; outlook == routing.NoReplicaExpected {
				hosts = steps
				outlook = routing.ReplicaPossible
			}
		}
		now := time.Now()
		slices.SortStableFunc(hosts, func(a, b routing.Host) int {
			return cmp.Compare(ejectionRank(a, now), ejectionRank(b, now))
		})
		for _, h := range hosts[:min(len(hosts), attempt.Max)] {
			err = g.queryReplica(c.ctx, h.Replica, h.Path+suffix, &text)
			if err == nil && h.Features != nil && suffix != "" {
				return fill.ConfigWithKeys(h.Features, text)
			}
			if status := oip.StatusOf(err); status != http.StatusBadGateway && status != http.StatusServiceUnavailable {
				return text, err
			}
		}
		if err := ticket.Hold(c.ctx, t, err, outlook); err != nil {
			return nil, err
		}
	}
}

func ejectionRank(h routing.Host, now time.Time) int {
	if h.Usable(now) {
		return 0
	}
	return 1
}

// statistics sums a model's statistics across its replicas. If the call names no model, it covers all models the
// caller may read. Unresponsive replicas are skipped, but it is an error if none responds.
func (g *Gateway) statistics(c *call, header func(name string) string) (s oip.StatisticsResponse, err error) {
	t := g.router.Table()
	var hosts []routing.Host
	mayRead := func(string) bool { return true } // filters the models that replicas report
	if c.model != "" {
		own, steps, err := t.Hosts(c.model, c.ref)
		if err != nil {
			return s, err
		}
		if hosts = append(own, steps...); len(hosts) == 0 {
			versions, _ := t.Models[c.model].Resolve(c.ref)
			why, _ := routing.Unavailable(c.model, c.ref, versions)
			return s, why
		}
	} else {
		models, err := g.visibleModels(c, header, acl.ModelRead)
		if err != nil {
			return s, err
		}
		names := map[string]bool{}
		for _, m := range models {
			names[m.Name] = true
		}
		mayRead = func(name string) bool {
			// A built-in operation is reported as "ENSEMBLE/OPERATION". Check the ensemble's name.
			name, _, _ = strings.Cut(name, "/")
			return names[name]
		}
		for _, m := range t.Models {
			for _, v := range m.All {
				if !names[m.Name] && !slices.ContainsFunc(v.Steps, func(step *cluster.ModelRef) bool {
					return names[step.Name]
				}) {
					continue
				}
				for _, e := range v.Ready {
					hosts = append(hosts, routing.Host{Replica: e, Path: "/v2/models"})
				}
			}
		}
	}
	type key struct{ name, version string }
	var (
		mu   sync.Mutex
		sums = map[key]*oip.ModelStatistics{}
		all  errgroup.Group
	)
	all.SetLimit(maxQueries)
	for _, h := range hosts {
		all.Go(func() error {
			var one oip.StatisticsResponse
			if err := g.queryReplica(c.ctx, h.Replica, h.Path+"/stats", &one); err != nil {
				return err
			}
			mu.Lock()
			defer mu.Unlock()
			for i := range one.Models {
				m := &one.Models[i]
				k := key{m.Name, m.Version}
				if !mayRead(m.Name) {
					continue
				}
				if sums[k] == nil {
					sums[k] = &oip.ModelStatistics{
						Name: m.Name, Version: m.Version, Batches: []oip.BatchStatistics{}, Memory: []oip.MemoryUsage{},
					}
				}
				sums[k].Add(m)
			}
			return nil
		})
	}
	if err := all.Wait(); err != nil && len(sums) == 0 {
		return s, err
	}
	s.Models = []oip.ModelStatistics{}
	for _, k := range slices.SortedFunc(maps.Keys(sums), func(a, b key) int {
		return cmp.Or(cmp.Compare(a.name, b.name), cmp.Compare(len(a.version), len(b.version)),
			cmp.Compare(a.version, b.version))
	}) {
		s.Models = append(s.Models, *sums[k])
	}
	return s, nil
}

// index lists model versions, using the state names of Triton's repository extension.
func index(models []*routing.Model, onlyReady bool) []oip.ModelIndex {
	list := []oip.ModelIndex{}
	for _, m := range models {
		for _, v := range m.Versions {
			same := slices.DeleteFunc(slices.Clone(m.All), func(o *routing.Version) bool { return o.Number != v.Number })
			entry := oip.ModelIndex{Name: m.Name, Version: strconv.FormatUint(v.Number, 10), State: "READY"}
			if s := routing.Preferred(same); len(s.Ready) == 0 {
				why, _ := routing.Unavailable(m.Name, entry.Version, same)
				entry.State = "UNAVAILABLE"
				entry.Reason = why.Message
				if s.Starting > 0 {
					entry.State = "LOADING"
				}
			}
			if !onlyReady || entry.State == "READY" {
				list = append(list, entry)
			}
		}
	}
	return list
}

// errControl is the response to load and unload requests.
var errControl = oip.Errorf(http.StatusForbidden,
	"this API cannot load or unload models: use `rxvision model deploy` and `rxvision model undeploy`")

// executions returns the execution details, such as the provider, for each replica of v. Results are cached so that
// frequent metadata requests put little load on workers.
func (g *Gateway) executions(ctx context.Context, v *routing.Version) []oip.Replica {
	list := make([]oip.Replica, len(v.Ready))
	var all errgroup.Group
	all.SetLimit(maxQueries)
	for i, e := range v.Ready {
		list[i].Alloc = e.Alloc
		if v.Described != nil { // a tenant's own server has no such details, and could fill the cache with false ones
			continue
		}
		if last := e.Execution.Load(); last != nil && time.Since(last.Fetched) < executionTTL {
			list[i].Execution = last.Execution
			continue
		}
		all.Go(func() error {
			var m struct{ Execution json.RawMessage }
			err := g.queryReplica(ctx, e, routing.ModelPath(v.Metadata.Name, v.Number), &m)
			if len(m.Execution) <= maxDescribed {
				_ = json.Unmarshal(m.Execution, &list[i].Execution) // other servers report none
			}
			if err == nil || ctx.Err() == nil {
				e.Execution.Store(&routing.Execution{Execution: list[i].Execution, Fetched: time.Now()})
			}
			return nil
		})
	}
	_ = all.Wait() // unresponsive replicas are listed without details
	return list
}

func (g *Gateway) describeServer() oip.ServerMetadata {
	return oip.ServerMetadata{Name: "rxvision-gateway", Version: g.cfg.Version, Extensions: extensions}
}

// extensions lists the supported Triton extensions. Of the model_repository calls, only the index call is supported.
// Requests to load a model are rejected, as in Triton with model control disabled.
var extensions = []string{
	"binary_tensor_data", "classification", "schedule_policy", "model_configuration", "model_repository", "statistics",
}

// Ready returns an error if the gateway cannot serve inferences, as /v2/health/ready does.
func (g *Gateway) Ready() error {
	if g.stopping.Load() {
		return errStopping
	}
	if g.cfg.CheckReady != nil {
		if err := g.cfg.CheckReady(); err != nil {
			return err
		}
	}
	if !g.router.Table().Loaded {
		return routing.ErrNoRoutes
	}
	return nil
}

// metadata returns the version that would serve c, along with its metadata.
func (g *Gateway) metadata(c *call) (m oip.ModelMetadata, v *routing.Version, err error) {
	versions, missing := g.router.Table().Candidates(c.model, c.ref, c.grant.Rollout)
	if missing != nil {
		return m, nil, missing
	}
	v = routing.Preferred(versions)
	c.result.Version = v.Number
	m = v.Metadata
	if v.Described != nil {
		if m, err = g.describedByServer(c, v); err != nil {
			return m, nil, err
		}
	}
	if c.ref == "" {
		m.Versions = nil
		for _, v := range slices.Backward(versions) {
			if v.Rollout == nil {
				m.Versions = append(m.Versions, strconv.FormatUint(v.Number, 10))
			}
		}
	}
	return m, v, nil
}

// modelReady returns an error if the model has no usable replica.
func (g *Gateway) modelReady(c *call) error {
	versions, missing := g.router.Table().Candidates(c.model, c.ref, c.grant.Rollout)
	if missing != nil {
		return missing
	}
	v, _ := routing.Pick(versions, nil, time.Now())
	if v == nil {
		why, _ := routing.Unavailable(c.model, c.ref, versions)
		return why
	}
	c.result.Version = v.Number
	return nil
}
