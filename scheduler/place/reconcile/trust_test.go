package reconcile

import (
	"testing"

	"github.com/rxvision/rxvision/cluster"
)

// An update in place would let a user enter a task that still has the servers' cache.
func TestLosingTrustReplacesTasks(t *testing.T) {
	g := &cluster.TaskGroup{Workspace: &cluster.Workspace{Tenant: 7 | cluster.TrustedTenant}}
	trusted := &cluster.Job{TaskGroups: []*cluster.TaskGroup{g}}
	copied := trusted.Untrusted()
	if sameStart(trusted, g, copied, copied.TaskGroups[0]) {
		t.Error("a user's copy of the job takes over the running tasks")
	}
}
