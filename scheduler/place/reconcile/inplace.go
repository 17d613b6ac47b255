package reconcile

import (
	"bytes"
	"encoding/json"
	"maps"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// updatable reports whether an allocation can adopt the job's version without a restart. The settings that it was
// started with (see launchSpec) must be unchanged, and its node must still satisfy the job.
func (r *Reconciler) updatable(g *Group, a *cluster.Allocation) bool {
	return r.sameStart(g, a) && r.canStay(g, a)
}

// canStay reports whether a running allocation's node still meets the job's requirements.
func (r *Reconciler) canStay(g *Group, a *cluster.Allocation) bool {
	v := r.cluster.JobVersion(a.JobKey(), a.JobVersion)
	if v == nil || v.Group(g.Name) == nil {
		return false
	}
	return r.cluster.CanStay(r.cluster.Node(a.NodeID), r.in.Job, g.Spec, v.Group(g.Name))
}

// sameStart reports whether an allocation's launch spec matches that of the current job. The result is cached by job
// version.
func (r *Reconciler) sameStart(g *Group, a *cluster.Allocation) bool {
	if a.JobCreateIndex != r.in.Job.CreateIndex {
		return false
	}
	same, known := g.same[a.JobVersion]
	if !known {
		old := r.cluster.JobVersion(a.JobKey(), a.JobVersion)
		compatible := old != nil && old.Type == r.in.Job.Type && old.Group(g.Name) != nil
		same = compatible && !r.stopsBorrowing(old) &&
			sameStart(old, old.Group(g.Name), r.in.Job, g.Spec)
		if g.same == nil {
			g.same = map[uint64]bool{}
		}
		g.same[a.JobVersion] = same
	}
	return same
}

// stopsBorrowing reports whether an old version of the job may borrow GPUs, and the current one may not. Its
// allocations must then be placed again, or they would keep the borrowed GPUs for good.
func (r *Reconciler) stopsBorrowing(old *cluster.Job) bool {
	borrows := func(j *cluster.Job) bool { return j.Preemptible() && !j.ServesModel() && !j.ForRelease() }
	return r.in.TakesTurns && borrows(old) && !borrows(r.in.Job)
}

// launchSpec holds the settings that cannot change without a restart. All others (counts, policies, kill timeout,
// constraints) are updated in place.
type launchSpec struct {
	Meta     map[string]string
	Disk     *cluster.EphemeralDisk
	Networks []*cluster.NetworkResource
	Tasks    []taskSpec
	Payload  []byte
	Gang     int // gang size passed to the tasks, or 0 if not a gang
	Volumes  []*cluster.VolumeRequest
	Proxies  []*cluster.SidecarProxy // the tasks' variables and Envoy's bootstrap file depend on them
	Gateways []*cluster.Gateway
	Tenant   uint64 // selects the caches that the tasks use
}

type taskSpec struct {
	Name, Driver, User, Config string
	Kind                       string
	Env, Meta                  map[string]string
	Resources                  *cluster.Resources
	LogConfig                  *cluster.LogConfig
	Artifacts                  []*cluster.Artifact
	Templates                  []*cluster.Template
	Vault                      *cluster.Vault
	Secrets                    []*cluster.Secret
	Leader                     bool
	Model                      *cluster.ModelRef
	DispatchPayload            *cluster.DispatchPayloadConfig
	Identities                 []*cluster.WorkloadIdentity
	Lifecycle                  *cluster.TaskLifecycle
	VolumeMounts               []*cluster.VolumeMount
	CSIPlugin                  *cluster.TaskCSIPlugin
}

func launchSpecOf(j *cluster.Job, g *cluster.TaskGroup) launchSpec {
	f := launchSpec{Disk: g.EphemeralDisk, Networks: g.Networks, Meta: merged(j.Meta, g.Meta), Payload: j.Payload}
	f.Volumes = g.VolumeRequests()
	// Canary settings configure the deployment, not the tasks.
	maps.DeleteFunc(f.Meta, func(key, _ string) bool { return strings.HasPrefix(key, cluster.MetaCanary) })
	for _, s := range g.Services {
		if sidecar := s.Sidecar(); sidecar != nil {
			f.Proxies = append(f.Proxies, sidecar.Proxy)
		} else if s.Proxied() {
			f.Gateways = append(f.Gateways, s.Connect.Gateway)
		}
	}
	if g.Workspace != nil {
		f.Tenant = g.Workspace.Tenant
	}
	if g.Gang != nil {
		f.Gang = g.Count
	}
	for _, t := range g.Tasks {
		config, model := pinned(t)
		tf := taskSpec{
			Name: t.Name, Driver: t.Driver, User: t.User, Config: config,
			Env: t.Env, Meta: t.Meta, Resources: withoutAffinities(t.Resources), LogConfig: t.LogConfig,
			Artifacts: t.Artifacts, Templates: withSplay(t.Templates), Vault: t.Vault, Secrets: t.Secrets,
			Leader: t.Leader, Model: model, DispatchPayload: t.DispatchPayload, Identities: t.DeclaredIdentities(),
			Kind: t.Kind, Lifecycle: t.Lifecycle, VolumeMounts: t.VolumeMounts,
			CSIPlugin: t.CSIPluginConfig,
		}
		f.Tasks = append(f.Tasks, tf)
	}
	return f
}

// pinned returns the task's config and model in a form that ignores how the job named the model version. Reverting a
// job replaces a model alias with the version number that it stood for. The task still runs the same model, so this
// must not count as a change.
func pinned(t *cluster.Task) (config string, model *cluster.ModelRef) {
	if t.Model == nil || t.Model.Version == 0 {
		return string(t.Config), t.Model
	}
	m := *t.Model
	m.Reference = ""
	m.Alias = ""
	fields := map[string]json.RawMessage{}
	if err := json.Unmarshal(t.Config, &fields); err != nil {
		return string(t.Config), &m // no driver accepts such a config
	}
	delete(fields, "model")
	rest, _ := json.Marshal(fields) // cannot fail: the values were just decoded
	return string(rest), &m
}

// withSplay returns the templates with the default splay where there is none. A job that has run since 0.1.0 has
// none, and submitting it unchanged must not restart its tasks.
func withSplay(templates []*cluster.Template) (out []*cluster.Template) {
	for _, t := range templates {
		if t != nil && t.Splay == nil {
			t = new(*t)
			t.Splay = new(5 * time.Second)
		}
		out = append(out, t)
	}
	return out
}

// withoutAffinities returns r without device affinities. A running task keeps its devices when affinities change.
func withoutAffinities(r *cluster.Resources) *cluster.Resources {
	if r == nil || len(r.Devices) == 0 {
		return r
	}
	plain := *r
	plain.Devices = make([]*cluster.RequestedDevice, len(r.Devices))
	for i, d := range r.Devices {
		own := *d
		own.Affinities = nil
		plain.Devices[i] = &own
	}
	return &plain
}

func merged(outer, inner map[string]string) map[string]string {
	m := maps.Clone(outer)
	if m == nil {
		m = map[string]string{}
	}
	maps.Copy(m, inner)
	return m
}

func sameStart(oldJob *cluster.Job, old *cluster.TaskGroup, job *cluster.Job, g *cluster.TaskGroup) bool {
	return bytes.Equal(cluster.Marshal(launchSpecOf(oldJob, old)), cluster.Marshal(launchSpecOf(job, g)))
}
