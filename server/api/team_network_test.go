package api

import (
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/server/jobspec"
)

func TestInfiniBandWarning(t *testing.T) {
	const denied, granted = cluster.HostNetworkDenied, cluster.HostNetworkGranted
	for name, c := range map[string]struct{ grant, infiniBand, lines, want string }{
		"without a grant":    {denied, "true", "count = 2", "`rxvision team add red --host-network`, and then use"},
		"an unused grant":    {granted, "true", "count = 2", "network: use `run --host-network`"},
		"host mode":          {granted, "true", "count = 2\nnetwork { mode = \"host\" }", ""},
		"one member":         {denied, "true", "count = 1", ""},
		"without InfiniBand": {denied, "", "count = 2", ""},
	} {
		t.Run(name, func(t *testing.T) {
			team := &cluster.Namespace{Name: "red", Meta: map[string]string{cluster.MetaHostNetwork: c.grant}}
			node := &cluster.Node{
				ID: "n", Name: "n", Datacenter: "dc1", NodePool: "default", NodeResources: &cluster.NodeResources{},
				Attributes: map[string]string{cluster.AttrInfiniBand: c.infiniBand},
			}
			st := state.NewState()
			for i, cmd := range []state.Command{
				&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{team}}, &state.RegisterNode{Node: node},
			} {
				if result, err := st.Apply(uint64(i+1), state.EncodeCommand(cmd)); err != nil || result.Err != nil {
					t.Fatal(err, result.Err)
				}
			}

			parsed, _, err := jobspec.Parse("job.hcl", []byte(`job "j" {
			  type = "batch"
			  namespace = "red"
			  group "g" {
			    `+c.lines+`
			    meta { rx_gang = true }
			    task "t" {
			      driver = "exec"
			      config { command = "true" }
			    }
			  }
			}`), jobspec.ParseOptions{})
			rxtest.Must(t, err)
			j, _, err := jobspec.FromAPI(parsed, jobspec.Options{Drivers: jobspec.Drivers(), Namespace: team})
			rxtest.Must(t, err)

			got := strings.Join(infiniBandWarning(st.Snapshot(), j), "")
			if !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
				t.Errorf("got the warning %q, want %q", got, c.want)
			}
		})
	}
}
