package api_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestMembersSeeOtherTeamsOnlyAsTotals(t *testing.T) {
	g := newACLServer(t)
	g.registerServer("s", state.CurrentRules)
	g.apply(&state.SetClusterMeta{ClusterID: "c"})
	operator := g.managementToken()
	g.request("PUT", "/v1/teams/red", `{"GPUs":1}`, operator)
	g.request("PUT", "/v1/teams/blue", `{"GPUs":2}`, operator)
	g.request("PUT", "/v1/namespace/hidden", `{"Name":"hidden"}`, operator)
	var ann struct{ Secret string }
	rxtest.Must(t, json.Unmarshal([]byte(g.request("PUT", "/v1/people/ann", `{"Team":"red"}`, operator).body), &ann))
	for _, namespace := range []string{"blue", "red", "hidden"} {
		g.request("PUT", "/v1/jobs?namespace="+namespace, `{"Job":{"ID":"of-`+namespace+`","Type":"batch","TaskGroups":[`+
			`{"Name":"g","Tasks":[{"Name":"t","Driver":"exec","Config":{"command":"true"},`+
			`"Resources":{"Devices":[{"Name":"nvidia/gpu"}]}}]}]}}`, operator)
	}

	want := func(text string) {
		t.Helper()
		var q cluster.Queue
		rxtest.Must(t, json.Unmarshal([]byte(g.request("GET", "/v1/queue?namespace=*", "", ann.Secret).body), &q))
		got := []string{fmt.Sprint(q.FairShare)}
		for _, team := range q.Teams {
			got = append(got, fmt.Sprintf("%s=%d", team.Name, team.Waiting))
		}
		for _, w := range q.Waiting {
			got = append(got, w.JobID)
		}
		if strings.Join(got, " ") != text {
			t.Errorf("got the queue %q, want %q", got, text)
		}
	}
	if got := g.request("PUT", "/v1/queue/policy", "", ann.Secret); got.status != http.StatusForbidden {
		t.Errorf("a member adopts the policy: got status %d, want 403", got.status)
	}
	if got := g.request("GET", "/v1/queue?namespace=*", "", ""); got.status != http.StatusForbidden {
		t.Errorf("a stranger reads the queue: got status %d, want 403", got.status)
	}
	want("false blue=1 red=1 =1 of-red")
	g.request("PUT", "/v1/queue/policy", "", operator)
	want("true blue=1 red=1 =1 of-red")
}
