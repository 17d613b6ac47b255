// Package routing maintains the gateway's routing table and chooses replicas.
//
// A [Router] follows the servers and publishes immutable [Table] snapshots. [Pick] and [PickSequence] choose among a
// table's replicas, skipping those that an [OutlierDetector] has ejected. The package never talks to a worker.
package routing

import (
	"cmp"
	"iter"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/gateway/canary"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/engine"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// Table is an immutable snapshot of all routes.
type Table struct {
	Models  map[string]*Model
	Loaded  bool // false until routes arrive from a server or from disk
	Shared  bool // the models that are served have several tenants
	changed chan struct{}
}

// Changed returns a channel that is closed when a newer table replaces t.
func (t *Table) Changed() <-chan struct{} { return t.changed }

// Model holds the routes of one model.
type Model struct {
	Name      string
	Namespace string // of its replicas; "" without any
	Tenant    string // Namespace, or else a name of its own
	aliases   map[string]uint64
	Versions  []*Version // newest first, without canaries
	Rollouts  []*canary.Rollout
	Canaries  []*Version // one per rollout
	All       []*Version // Versions, then Canaries
	Cached    bool       // some version uses the response cache

	// These survive route updates for as long as the model exists.
	CanaryMetrics *canary.Metrics
	State         any // owned by the caller; see NewRouter
}

// Version is a model version and its replicas. The canaries of a rollout form a Version of their own, so that
// no request reaches them by accident and their responses are cached separately.
type Version struct {
	Number    uint64
	InferPath string // URL path at a worker
	Metadata  oip.ModelMetadata
	Steps     []*cluster.ModelRef // if this is an ensemble, the models that its replicas run as steps
	Cached    bool                // responses may be cached
	CacheKey  string              // cache key prefix; identifies the model version and its configuration

	// Features is nil unless the gateway fills inputs from a feature store. Metadata then lists the inputs that callers
	// send. While jobs or their versions differ, it describes one replica; see FeaturesOf.
	Features        *Features
	replicaFeatures map[*Replica]*Features

	Protocol string // of the servers behind the proxies; empty for workers
	OpenAI   bool   // the version serves a route of the OpenAI API
	Created  time.Time

	Timeout, QueueTimeout time.Duration // set by the job of its servers, or 0
	StartTimeout          time.Duration // how long a request may wait for the first server; 0 for workers
	Traits                engine.Traits

	// Described is nil unless the replicas are other servers of the Open Inference Protocol. Only they know the model's
	// inputs and outputs, and it caches their answer.
	Described *atomic.Pointer[oip.ModelMetadata]

	Ready    []*Replica
	Starting int    // live replicas that are not ready
	Wakes    bool   // replicas are on their way, or will start on demand
	Obstacle string // why there are no replicas

	Rollout *canary.Rollout // set if the replicas are canaries
	Shadows []*Version      // canaries that receive copies of this version's requests
}

// Served reports whether v has replicas, or will get some.
func (v *Version) Served() bool { return len(v.Ready) > 0 || v.Starting > 0 || v.Wakes }

// RolloutID returns the ID of v's rollout, or "" if its replicas are not canaries.
func (v *Version) RolloutID() string {
	if v.Rollout == nil {
		return ""
	}
	return v.Rollout.Id
}

// ErrNoRoutes is returned until the first routes are loaded.
var ErrNoRoutes = oip.Errorf(503, "the gateway has not received routes from a server yet: check its --server flag")

// Candidates returns the versions that may answer a request, best first. The ref is a version number, an alias or "".
// The rollout is the result of [Model.Assign], or nil.
func (t *Table) Candidates(name, ref string, rollout *canary.Rollout) ([]*Version, *oip.Error) {
	m := t.Models[name]
	if m == nil {
		if !t.Loaded {
			return nil, ErrNoRoutes
		}
		return nil, oip.Errorf(404, "unknown model %q", errtext.Clip(name))
	}
	versions, missing := m.Resolve(ref)
	return m.withCanaries(versions, rollout), missing
}

// withCanaries adds canaries to the versions that may answer a request. If the request is assigned to a rollout, that
// rollout's canaries come first. Canaries of other related rollouts come last, as a fallback. For example, a rollout
// from version 1 to version 2 is related if the list contains either version.
func (m *Model) withCanaries(versions []*Version, assigned *canary.Rollout) []*Version {
	if len(m.Canaries) == 0 {
		return versions
	}
	var own, fallback []*Version
	for _, c := range m.Canaries {
		related := func(v *Version) bool { return v.Number == c.Number || v.Number == c.Rollout.Incumbent }
		switch {
		case c.Rollout.Same(assigned):
			own = append(own, c)
		case slices.ContainsFunc(versions, related):
			fallback = append(fallback, c)
		}
	}
	return slices.Concat(own, versions, fallback)
}

// Assign returns the rollout whose canaries should answer a request, or nil. Call it once per request.
func (m *Model) Assign(ref string, header func(name string) string) *canary.Rollout {
	versions, missing := m.Resolve(ref)
	if missing != nil {
		return nil
	}
	return canary.Assign(m.Rollouts, Preferred(versions).Number, header)
}

// AssignSequence is like Assign, but returns the same rollout for all requests of a sequence.
func (m *Model) AssignSequence(ref, sequence string) *canary.Rollout {
	versions, missing := m.Resolve(ref)
	if missing != nil {
		return nil
	}
	return canary.AssignSequence(m.Rollouts, Preferred(versions).Number, sequence)
}

// Resolve returns the versions that ref denotes, newest first.
func (m *Model) Resolve(ref string) ([]*Version, *oip.Error) {
	if ref == "" {
		return m.Versions, nil
	}
	number, isAlias := m.aliases[ref]
	if !isAlias {
		n, err := strconv.ParseUint(ref, 10, 64)
		if err != nil {
			return nil, oip.Errorf(404, "model %q has no version or alias %q; available: %s",
				m.Name, errtext.Clip(ref), m.references())
		}
		number = n
	}
	i := slices.IndexFunc(m.Versions, func(v *Version) bool { return v.Number == number })
	if i < 0 {
		return nil, oip.Errorf(404, "model %q has no version %q; available: %s", m.Name, errtext.Clip(ref), m.references())
	}
	return m.Versions[i : i+1], nil
}

// references lists the newest versions and the aliases, for use in error messages.
func (m *Model) references() string {
	const limit = 10 // per list
	var versions []string
	for _, v := range m.Versions {
		versions = append(versions, strconv.FormatUint(v.Number, 10))
	}
	versions = slices.Compact(versions)
	text := "version " + strings.Join(versions[:min(limit, len(versions))], ", ")
	if aliases := slices.Sorted(maps.Keys(m.aliases)); len(aliases) > 0 {
		text += " and alias " + strings.Join(aliases[:min(limit, len(aliases))], ", ")
	}
	return text
}

// Preferred returns the first version that has ready replicas. It falls back to the first version with starting
// replicas, and finally to versions[0].
func Preferred(versions []*Version) *Version {
	for _, v := range versions {
		if len(v.Ready) > 0 {
			return v
		}
	}
	for _, v := range versions {
		if v.Starting > 0 {
			return v
		}
	}
	return versions[0]
}

// Outlook indicates whether a replica is likely to become available if a request waits.
type Outlook int

// Outlooks, from worst to best.
const (
	NoReplicaExpected Outlook = iota
	ReplicaPossible           // worth a short wait
	ReplicaExpected           // one is starting or has been requested
)

// Unavailable explains why none of the versions has a usable replica, and whether waiting may help. The ref is the
// version or alias that the caller has named, or "".
func Unavailable(name, ref string, versions []*Version) (*oip.Error, Outlook) {
	ready := 0
	starting := 0
	wakes := false
	obstacle := ""
	for _, v := range versions {
		ready += len(v.Ready)
		if v.Obstacle == "" { // otherwise they keep exiting
			starting += v.Starting
		}
		wakes = wakes || v.Wakes || v.Starting > 0
		obstacle = cmp.Or(obstacle, v.Obstacle)
	}
	switch {
	case ready > 0:
		return oip.Errorf(503, "model %q: none of its %d replicas is responding; retry later", name, ready), ReplicaPossible
	case starting > 0:
		return oip.Errorf(503, "model %q: %d replicas are starting, none is ready yet", name, starting), ReplicaExpected
	case obstacle != "" && wakes:
		return oip.Errorf(503, "model %q: %s", name, obstacle), ReplicaPossible
	case obstacle != "":
		return oip.Errorf(503, "model %q: %s", name, obstacle), NoReplicaExpected
	case wakes:
		return oip.Errorf(503, "model %q: a replica has been requested but has not started yet", name), ReplicaExpected
	case ref != "" && len(versions) > 0:
		return oip.Errorf(503, "model %q: no job serves version %d; run `rxvision model deploy %[1]s:%[2]d`",
			name, versions[0].Number), NoReplicaExpected
	}
	return oip.Errorf(503, "model %q is registered, but no job serves it; run `rxvision model deploy %s`",
		name, name), NoReplicaExpected
}

// Replicas iterates over all ready replicas.
func (t *Table) Replicas() iter.Seq[*Replica] {
	return func(yield func(*Replica) bool) {
		for _, m := range t.Models {
			for _, v := range m.All {
				for _, e := range v.Ready {
					if !yield(e) {
						return
					}
				}
			}
		}
	}
}

// Host is a replica that serves a model version, directly or as a step of an ensemble.
type Host struct {
	*Replica
	Path     string    // URL path of the version
	Features *Features // nil for a step
}

// ModelPath returns the URL path of a model version at a worker.
func ModelPath(name string, number uint64) string {
	return "/v2/models/" + url.PathEscape(name) + "/versions/" + strconv.FormatUint(number, 10)
}

// Hosts returns two lists of ready replicas for the versions that ref selects. The first holds the model's own
// replicas, in routing order. The second holds replicas of ensembles that run the model as a step. Hosts fails if
// there is no such version.
func (t *Table) Hosts(name, ref string) (own, steps []Host, err error) {
	if _, missing := t.Candidates(name, ref, nil); missing != nil {
		return nil, nil, missing
	}
	m := t.Models[name]
	versions, _ := m.Resolve(ref)
	wanted := func(number uint64) bool {
		return slices.ContainsFunc(versions, func(v *Version) bool { return v.Number == number })
	}
	add := func(to []Host, v *Version, number uint64) []Host {
		for _, e := range v.Ready {
			h := Host{Replica: e, Path: ModelPath(name, number)}
			if v.Metadata.Name == name {
				h.Features = v.FeaturesOf(e)
			}
			to = append(to, h)
		}
		return to
	}
	for _, v := range m.All {
		if wanted(v.Number) {
			own = add(own, v, v.Number)
		}
	}
	for _, graph := range t.Models {
		for _, v := range graph.All {
			for _, step := range v.Steps {
				if step.Name == name && wanted(step.Version) {
					steps = add(steps, v, step.Version)
				}
			}
		}
	}
	return own, steps, nil
}
