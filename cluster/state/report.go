package state

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"unicode/utf8"

	"github.com/rxvision/rxvision/cluster"
)

const (
	// maxReportBytes keeps an update within a log entry. A larger one would fail those of other nodes with it.
	maxReportBytes = 512 << 10
	maxAddress     = 512 // bytes
)

var reportedStatuses = []string{
	cluster.AllocClientPending, cluster.AllocClientRunning, cluster.AllocClientComplete, cluster.AllocClientFailed,
	cluster.AllocClientLost,
}

// AdmitReport turns a node's report of an allocation into an update for UpdateAllocs, or explains why it must stay out
// of the log. The report must come from cluster.UnmarshalReport, and is modified.
//
// An allocation that the state does not know is admitted, because this server may be behind. The state machine checks
// its node later.
func (s *Snapshot) AdmitReport(nodeID string, r *cluster.Allocation) (*cluster.Allocation, error) {
	known := first[cluster.Allocation](s.txn, nil, TableAllocs, "id", r.ID)
	if known != nil && known.NodeID != nodeID {
		return nil, fmt.Errorf("it runs on node %s", known.NodeID)
	}
	if !slices.Contains(reportedStatuses, r.ClientStatus) {
		return nil, fmt.Errorf("a node cannot report the status %.40q", r.ClientStatus)
	}

	u := &cluster.Allocation{
		ID: r.ID, NodeID: nodeID, Epoch: r.Epoch, Revision: r.Revision,
		ClientStatus: r.ClientStatus, ClientDescription: r.ClientDescription, TaskStates: r.TaskStates,
		DeploymentStatus: r.DeploymentStatus, NetworkStatus: r.NetworkStatus, Checkpoints: r.Checkpoints,
	}
	if r.ClientTerminal() && r.Cause.Party() != "" { // a newer agent may know other causes
		u.Cause = r.Cause
	}
	if r.ClientReason.Text() != "" {
		u.ClientReason = r.ClientReason
	}
	if r.Progress != nil && r.Progress.Valid() {
		u.Progress = r.Progress
	}
	if job := s.JobOf(cmp.Or(known, u)); job != nil { // u names no job
		g := job.Group(known.TaskGroup)
		maps.DeleteFunc(u.TaskStates, func(task string, _ *cluster.TaskState) bool { return g.Task(task) == nil })
		if servesAsReported(g, r.Serving) {
			u.Serving = r.Serving
		}
	}

	// A task can cause long events. Its status must get through without them.
	if s.EntrySize(u) > maxReportBytes {
		u = u.Unpacked()
		for _, task := range u.TaskStates { // order does not matter
			task.Events = nil
		}
		if size := s.EntrySize(u); size > maxReportBytes {
			return nil, fmt.Errorf("it has %d bytes, and the limit is %d", size, maxReportBytes)
		}
	}
	return u, nil
}

// servesAsReported reports whether an endpoint is for the model version that the group was given. Gateways would
// otherwise send the node the requests for any model. An address that is not UTF-8 would fail all updates of routes.
func servesAsReported(g *cluster.TaskGroup, e *cluster.Serving) bool {
	if e == nil {
		return false
	}
	t := g.Task(e.Task)
	if t == nil || !t.Serves() {
		return false
	}
	sameModel := t.Model.Name == e.Model && t.Model.Version == e.Version
	validAddress := len(e.Address) <= maxAddress && utf8.ValidString(e.Address)
	return sameModel && validAddress
}
