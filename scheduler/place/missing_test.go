package place

import (
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
)

func TestReasonsHideTheHostsDirectories(t *testing.T) {
	const reason = "stat /marker/dir/file: no such file"
	n := &cluster.Node{
		Drivers: map[string]*cluster.DriverInfo{"docker": {HealthDescription: reason}},
		Attributes: map[string]string{
			cluster.AttrProvider + "cuda": "false", cluster.AttrProvider + "cuda.reason": reason,
			cluster.AttrNetworkProblem + cluster.NetworkBridge: reason,
		},
	}
	d := newDemand(&cluster.Job{}, &cluster.TaskGroup{Networks: []*cluster.NetworkResource{{Mode: cluster.NetworkBridge}}})
	d.drivers = []string{"docker"}
	d.providers = []string{"cuda"}
	code, detail := d.filterInDetail(n)
	if code != cluster.FilterMissingDrivers {
		t.Errorf("got the code %q", code)
	}
	for _, got := range []string{detail, d.missingProvider(n), d.missingNetwork(n)} {
		if want := ": stat .../file: no such file"; !strings.HasSuffix(got, want) {
			t.Errorf("got %q, want it to end in %q", got, want)
		}
	}
}
