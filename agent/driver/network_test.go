package driver

import (
	"os"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/containerconfig"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestWithNodeAddress(t *testing.T) {
	for name, c := range map[string]struct{ hosts, want string }{
		"Debian":       {"127.0.0.1\tlocalhost\n127.0.1.1 gpu.lab gpu", "10.0.0.5 gpu.lab\n10.0.0.5 gpu\n"},
		"one line":     {"127.0.0.1 localhost gpu gpu2 # gpu", "10.0.0.5 gpu\n127.0.0.1 gpu2\n"},
		"real address": {"10.0.0.6 gpu\n10.0.0.7 nas.lab nas\n", "10.0.0.6 gpu\n10.0.0.7 nas.lab nas\n"},
		"IPv6":         {"# comment\n\n::1 localhost\n", "::1 localhost\n"},
	} {
		t.Run(name, func(t *testing.T) {
			if got, want := withNodeAddress(c.hosts, "gpu", "10.0.0.5"), "127.0.0.1 localhost\n"+c.want; got != want {
				t.Errorf("got %q, want %q", got, want)
			}
		})
	}
}

func TestMembersOfAGangKnowEachOther(t *testing.T) {
	gang := &cluster.GangMembers{Addresses: make([]string, 2)}
	c := &Config{Alloc: &cluster.Allocation{Name: "j.g[1]", GangMembers: gang}}
	name, lines := c.ownHosts("gpu")
	if name != "rank-1" {
		t.Errorf("got the name %q, want rank-1", name)
	}
	if want := cluster.GangAddress(0) + " rank-0\n" + cluster.GangAddress(1) + " rank-1\n"; lines != want {
		t.Errorf("got %q, want %q", lines, want)
	}
}

func TestTeamsContainerKnowsItsGangAndTheNodesHosts(t *testing.T) {
	dir := AllocDir(t.TempDir())
	gang := &cluster.GangMembers{Addresses: make([]string, 2)}
	c := &Config{
		Alloc: &cluster.Allocation{Name: "j.g[1]", GangMembers: gang}, Dir: dir.Task("t"), Private: t.TempDir(),
		Network: Network{Team: true, Address: "172.25.0.2", NodeAddress: "10.0.0.5"},
	}
	b := containerBuilder{task: c, cfg: new(containerconfig.Config), binds: map[string]containerconfig.Volume{}}
	rxtest.Must(t, b.joinGroup())
	hosts, err := os.ReadFile(dir.Hosts())
	rxtest.Must(t, err)

	if b.config.Hostname != "rank-1" {
		t.Errorf("got the name %q, want rank-1", b.config.Hostname)
	}
	if got := strings.Count(string(hosts), " rank-1\n"); got != 1 {
		t.Errorf("got %d addresses for rank-1, want 1", got)
	}
	for want := range strings.Lines(cluster.GangAddress(0) + " rank-0\n" + c.Network.nodeHosts()) {
		if !strings.Contains(string(hosts), want) {
			t.Errorf("got %q, want the line %q", hosts, want)
		}
	}
}
