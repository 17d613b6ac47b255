package routing

import (
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/gateway/canary"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/inference/engine"
	"github.com/rxvision/rxvision/internal/inference/oip"
	inference "github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/inference/task"
)

// buildModel builds a Model from its route, carrying state over from the current table. It also adds the model's
// replicas to the given map.
func (r *Router) buildModel(route *pb.ModelRoute, live map[string]*Replica) (*Model, error) {
	old := r.Table().Models[route.Name]
	if old == nil {
		old = &Model{State: r.newState(), CanaryMetrics: new(canary.Metrics)}
	}
	m := &Model{
		Name:          route.Name,
		aliases:       route.Aliases,
		Rollouts:      canary.Update(old.Rollouts, route.Trials, old.CanaryMetrics),
		CanaryMetrics: old.CanaryMetrics,
		State:         old.State,
	}
	for _, rollout := range m.Rollouts {
		m.Canaries = append(m.Canaries, &Version{Number: rollout.Version, Rollout: rollout})
	}
	for _, vr := range route.Versions {
		v, features, err := newVersion(route.Name, vr)
		if err != nil {
			return nil, err
		}
		m.addVersion(v)
		for _, ep := range vr.Endpoints {
			m.Namespace = cmp.Or(m.Namespace, ep.Namespace)
			owner := m.versionOf(ep, v)
			f := features[int(ep.Features)%len(features)]
			if !ep.Ready {
				owner.addFeatures(nil, f)
				owner.Starting++
				continue
			}
			replica := r.replica(ep)
			live[replica.Key] = replica
			owner.addFeatures(replica, f)
			owner.Ready = append(owner.Ready, replica)
		}
	}
	m.Tenant = cmp.Or(m.Namespace, "model "+m.Name)
	m.All = slices.Concat(m.Versions, m.Canaries)
	for _, v := range m.All {
		if v.Features != nil && v.Features.Err == nil {
			v.Metadata.Inputs = tensorsOf(v.Features.Request)
		}
	}
	return m, nil
}

// replica returns the existing replica for an endpoint, or a new one.
func (r *Router) replica(ep *pb.Endpoint) *Replica {
	key := ep.AllocId + " " + ep.Address
	if e := r.reuse[key]; e != nil && e.Namespace == ep.Namespace {
		return e
	}
	return &Replica{
		Alloc: ep.AllocId, Address: ep.Address, Key: key, Namespace: ep.Namespace,
		Protocol: ep.Protocol, ServedName: ep.ServedName, Slots: int64(ep.Slots),
	}
}

// newVersion builds a Version from its route. The caller adds the replicas, whose numbers index the features.
func newVersion(model string, route *pb.VersionRoute) (*Version, []*Features, error) {
	record := new(cluster.ModelVersion)
	if err := cluster.Unmarshal(route.Record, record); err != nil {
		return nil, nil, err
	}
	features, err := newFeatures(record, route.Features)
	if err != nil {
		return nil, nil, err
	}
	v := &Version{
		Number:    route.Version,
		InferPath: ModelPath(model, route.Version) + "/infer",
		Metadata:  metadataOf(record),
		Steps:     record.Steps(),
		Cached:    isCached(route.Config),
		Wakes:     route.Wakes,
		Obstacle:  route.Obstacle,
		Features:  features[min(1, len(route.Features))],
	}
	var server struct {
		Protocol     string
		Engine       string
		StartTimeout time.Duration `json:"rx_model_start_timeout"`
		Timeout      time.Duration `json:"rx_model_timeout"`
		QueueTimeout time.Duration `json:"rx_model_queue_timeout"`
	}
	if json.Unmarshal(route.Config, &server) == nil && server.Protocol == cluster.ProtocolOIP {
		v.Described = new(atomic.Pointer[oip.ModelMetadata])
	}
	v.Protocol = server.Protocol
	v.Timeout = server.Timeout
	v.QueueTimeout = server.QueueTimeout
	v.Traits, _ = engine.TraitsOf(server.Engine)
	if v.Protocol != "" {
		v.StartTimeout = cmp.Or(server.StartTimeout, inference.DefaultStartTimeout)
	}
	if v.Protocol == cluster.ProtocolOpenAI {
		v.Metadata.Properties = map[string]string{inference.ProtocolProperty: v.Protocol}
		maps.Copy(v.Metadata.Properties, record.Properties)
	}
	v.OpenAI = v.Protocol == cluster.ProtocolOpenAI || len(task.OfTexts(record.Properties)) > 0
	v.Created = time.Unix(0, record.CreateTime)
	if v.Cached {
		v.CacheKey = fmt.Sprintf("%s/%d/%s/%x", model, route.Version, record.Digest, sha256.Sum256(route.Config))
	}
	return v, features, nil
}

// addVersion adds v to the model. It also copies v into each entry of m.Canaries that has the same version number. Call
// it before adding replicas to v, or those entries would inherit them. If a rollout mirrors v's requests, its entry is
// added to v.Shadows.
func (m *Model) addVersion(v *Version) {
	m.Versions = append(m.Versions, v)
	m.Cached = m.Cached || v.Cached
	for _, c := range m.Canaries {
		rollout := c.Rollout
		if rollout.Version == v.Number {
			*c = *v
			c.Rollout = rollout
			c.CacheKey += "/" + rollout.Id
			c.Shadows = nil
		}
		if rollout.Incumbent == v.Number && rollout.Shadow > 0 {
			v.Shadows = append(v.Shadows, c)
		}
	}
}

// versionOf returns the Version that should hold the endpoint. A canary belongs in its rollout's Version, and any other
// endpoint belongs in v.
func (m *Model) versionOf(ep *pb.Endpoint, v *Version) *Version {
	for _, c := range m.Canaries {
		if c.Rollout.Id == ep.Trial && c.Number == v.Number {
			return c
		}
	}
	return v
}

// isCached reports whether a task's config block enables Triton's response_cache setting.
func isCached(config []byte) bool {
	var c struct {
		Cache struct {
			Enable bool `json:"enable"`
		} `json:"response_cache"`
	}
	return json.Unmarshal(config, &c) == nil && c.Cache.Enable // an unparsable block disables caching
}

func tensorsOf(specs []cluster.TensorSpec) []oip.TensorMetadata {
	out := make([]oip.TensorMetadata, len(specs))
	for i, s := range specs {
		out[i] = oip.TensorMetadata{Name: s.Name, Datatype: oip.Datatype(s.Datatype), Shape: s.Shape}
	}
	return out
}

func metadataOf(v *cluster.ModelVersion) oip.ModelMetadata {
	return oip.ModelMetadata{
		Name: v.Model, Versions: []string{strconv.FormatUint(v.Version, 10)}, Platform: v.Platform,
		Inputs: tensorsOf(v.Inputs), Outputs: tensorsOf(v.Outputs), Properties: v.Properties,
	}
}

// haveSeveralTenants reports whether requests of several tenants can run or wait.
func haveSeveralTenants(models map[string]*Model) bool {
	first := ""
	for _, m := range models {
		if slices.ContainsFunc(m.All, (*Version).Served) {
			if first = cmp.Or(first, m.Tenant); first != m.Tenant {
				return true
			}
		}
	}
	return false
}
