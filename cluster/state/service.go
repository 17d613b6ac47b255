package state

import (
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
)

// hasServices reports whether the job defines any service.
func hasServices(j *cluster.Job) bool {
	return slices.ContainsFunc(j.TaskGroups, func(g *cluster.TaskGroup) bool {
		return g != nil && len(g.AllServices()) > 0
	})
}

// Services returns the service registrations in a namespace ("*" for all), sorted by namespace, name and ID.
func (s *Snapshot) Services(ws WatchSet, namespace string) (all []*cluster.ServiceRegistration) {
	var prefix []string
	if namespace != "*" {
		prefix = []string{namespace, ""}
	}
	var last cluster.JobKey
	for _, j := range list[cluster.Job](s.txn, ws, TableJobVersions, "services_prefix", prefix...) {
		if j.Key() != last {
			last = j.Key()
			all = append(all, s.JobServices(ws, last)...)
		}
	}
	slices.SortFunc(all, func(a, b *cluster.ServiceRegistration) int {
		return slices.Compare([]string{a.Namespace, a.ServiceName, a.ID}, []string{b.Namespace, b.ServiceName, b.ID})
	})
	return all
}

// JobServices returns a job's service registrations.
func (s *Snapshot) JobServices(ws WatchSet, k cluster.JobKey) (all []*cluster.ServiceRegistration) {
	for _, a := range s.AllocsByJob(ws, k) {
		all = append(all, s.AllocServices(ws, a)...)
	}
	return all
}

// AllocServices returns the service registrations of a running allocation. A task's services are included only while
// that task runs. A group's services stay while its tasks restart; otherwise a template that lists its own group would
// restart its task forever. Both kinds are withdrawn during their shutdown delay. Services in Consul are not included.
func (s *Snapshot) AllocServices(ws WatchSet, a *cluster.Allocation) (all []*cluster.ServiceRegistration) {
	pending := a.ClientStatus == cluster.AllocClientPending
	if a.ServerTerminal() || (!pending && a.ClientStatus != cluster.AllocClientRunning) {
		return nil
	}
	j := s.JobVersion(nil, a.JobKey(), a.JobVersion)
	if j == nil || j.Group(a.TaskGroup) == nil {
		return nil
	}
	services := j.Group(a.TaskGroup).AllServices()
	if len(services) == 0 || pending && !mainTaskStarted(j.Group(a.TaskGroup), a.Unpacked()) {
		return nil
	}
	n := s.Node(ws, a.NodeID)
	if n == nil {
		return nil
	}
	var scope *cluster.ServiceScope // the services of a task share its variables, and its limit on substitutions
	for _, svc := range services {
		if svc.Provider == cluster.ServiceProviderConsul {
			continue
		}
		if scope == nil || scope.Task != svc.TaskName {
			scope = &cluster.ServiceScope{Node: n, Job: j, Alloc: a, Task: svc.TaskName}
		}
		if svc.TaskName != "" {
			a = a.Unpacked()
			t := a.TaskStates[svc.TaskName]
			if leaving, _ := t.Leaving(); t == nil || t.State != cluster.TaskStateRunning || leaving {
				continue
			}
			scope.Network = t.Network
		} else if groupLeaving(j.Group(a.TaskGroup), a) {
			continue
		}
		r := &cluster.ServiceRegistration{
			ServiceName: scope.Name(svc), Namespace: a.Namespace, NodeID: a.NodeID, Datacenter: n.Datacenter,
			JobID: a.JobID, AllocID: a.ID, CreateIndex: a.CreateIndex, ModifyIndex: a.ModifyIndex, Tags: scope.Tags(svc),
		}
		// Ignore the error: a port that cannot be resolved is registered as 0.
		r.Address, r.Port, _ = scope.Endpoint(svc.AddressMode, svc.Address, svc.PortLabel)
		where := "group-" + a.TaskGroup
		if svc.TaskName != "" {
			where = svc.TaskName
		}
		r.ID = strings.Join([]string{"_nomad-task", a.ID, where, r.ServiceName, svc.PortLabel}, "-")
		all = append(all, r)
	}
	return all
}

// groupLeaving reports whether a task of the allocation waits for the group's shutdown delay.
func groupLeaving(g *cluster.TaskGroup, a *cluster.Allocation) bool {
	if g.ShutdownDelay == nil { // unpacking is expensive
		return false
	}
	states := a.Unpacked().TaskStates
	return slices.ContainsFunc(g.Tasks, func(t *cluster.Task) bool {
		_, leaving := states[t.Name].Leaving()
		return leaving
	})
}

// mainTaskStarted reports whether a main task of the unpacked allocation has ever run.
func mainTaskStarted(g *cluster.TaskGroup, a *cluster.Allocation) bool {
	return slices.ContainsFunc(g.Tasks, func(t *cluster.Task) bool {
		state := a.TaskStates[t.Name]
		return t.Lifecycle == nil && state != nil && state.StartedAt != 0
	})
}
