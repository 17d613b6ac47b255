package console

import (
	"context"
	"errors"
	"slices"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
)

// Changes is a line of the console's stream. It names no records: a page reloads the summaries that it shows.
type Changes struct {
	Topics []string // what has changed since the previous line: jobs, allocations, nodes, models or tenants
	Index  uint64   // the log index up to which changes have been announced
	Leader bool     // whether the server knows a leader, or is a standby
}

// topicOf maps a table to its topic.
var topicOf = map[string]string{
	state.TableJobs:          "jobs",
	state.TableSummaries:     "jobs",
	state.TableDeployments:   "jobs",
	state.TableCheckpoints:   "jobs",
	state.TableAllocs:        "allocations",
	state.TableNodes:         "nodes",
	state.TableModels:        "models",
	state.TableModelVersions: "models",
	state.TableAliasMoves:    "models",
	state.TableNamespaces:    "tenants",
	state.TableQuotas:        "tenants",
}

// maxBacklog is the number of log entries by which a Watcher may fall behind.
const maxBacklog = 4096

// A Watcher follows the changes of a state for one stream. It is not safe for concurrent use.
type Watcher struct {
	state *state.State
	index uint64
	sets  *state.Subscription // of the changes after index
}

// Watch returns a Watcher, which the caller must close, and the first line of its stream.
func Watch(s *state.State) (*Watcher, *Changes) {
	snap, sets := s.Subscribe(maxBacklog)
	w := &Watcher{state: s, index: snap.Index(nil), sets: sets}
	return w, &Changes{Index: w.index}
}

// Close ends the subscription.
func (w *Watcher) Close() { w.sets.Close() }

// Next waits until something changes or ctx is done. It returns the topics since the previous call that the caller may
// see, which may be none. It fails if changes were lost.
func (w *Watcher) Next(ctx context.Context, caller *acl.ACL) (*Changes, error) {
	backlog := w.sets
	set, err := backlog.Next(ctx)
	defer backlog.Close()
	var snap *state.Snapshot
	snap, w.sets = w.state.Subscribe(maxBacklog)
	changed := map[string]bool{}
	for table, topic := range topicOf {
		if snap.Index(nil, table) > w.index {
			changed[topic] = true
		}
	}
	w.index = snap.Index(nil)

	// The rest of the backlog is skipped once every changed topic has been found.
	line := &Changes{Index: w.index}
	arrived, cancel := context.WithCancel(ctx)
	cancel() // Next returns only what has already arrived
	if err != nil && errors.Is(err, ctx.Err()) {
		set, err = backlog.Next(arrived) // a change may have come just before the new subscription
	}
	for ; err == nil && set.Index <= w.index && len(line.Topics) < len(changed); set, err = backlog.Next(arrived) {
		line.add(caller, set, changed)
	}
	if err != nil && !errors.Is(err, arrived.Err()) {
		return nil, err
	}
	return line, nil
}

// add adds those of the given topics in which the caller may see a change.
func (c *Changes) add(caller *acl.ACL, set *state.ChangeSet, topics map[string]bool) {
	for _, change := range set.Changes {
		topic := topicOf[change.Table]
		if !topics[topic] || slices.Contains(c.Topics, topic) {
			continue
		}
		if maySee(caller, change.New) || maySee(caller, change.Old) {
			c.Topics = append(c.Topics, topic)
		}
	}
}

func maySee(caller *acl.ACL, record any) bool {
	inNamespace := func(name string) bool {
		return caller.Allow(acl.ListJobs, name, "") || caller.Allow(acl.ReadJob, name, "")
	}
	switch r := record.(type) {
	case *cluster.Job:
		return inNamespace(r.Namespace)
	case *cluster.JobSummary:
		return inNamespace(r.Namespace)
	case *cluster.Deployment:
		return inNamespace(r.Namespace)
	case *cluster.CheckpointSet:
		return inNamespace(r.Key.Namespace)
	case *cluster.Namespace:
		return inNamespace(r.Name)
	case *cluster.Allocation: // it also changes the state of a node's GPUs
		return inNamespace(r.Namespace) || caller.Allow(acl.NodeRead, "", "")
	case *cluster.Node:
		return caller.Allow(acl.NodeRead, "", "")
	case *cluster.Quota:
		return caller.Allow(acl.QuotaRead, "", "")
	case *cluster.Model:
		return caller.Allow(acl.ModelRead, "", r.Name)
	case *cluster.ModelVersion:
		return caller.Allow(acl.ModelRead, "", r.Model)
	case *cluster.AliasMove:
		return caller.Allow(acl.ModelRead, "", r.Model)
	}
	return false
}
