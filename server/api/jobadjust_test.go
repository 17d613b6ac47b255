package api_test

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestOnlyOperatorsExceedATeamsLimits(t *testing.T) {
	g := newACLServer(t)
	g.registerServer("s", state.CurrentRules)
	operator := g.managementToken()
	g.request("PUT", "/v1/teams/red", `{"MaxTime":3600000000000}`, operator)
	var ann struct{ Secret string }
	rxtest.Must(t, json.Unmarshal([]byte(g.request("PUT", "/v1/people/ann", `{"Team":"red"}`, operator).body), &ann))

	job := func(priority, limit string) string {
		return `{"Job":{"ID":"a","Type":"batch","Priority":` + priority + `,"TaskGroups":[{"Name":"g",` +
			`"Meta":{"rx_max_run_duration":"` + limit + `"},` +
			`"Tasks":[{"Name":"t","Driver":"exec","Config":{"command":"true"}}]}]}}`
	}
	const twoHours = `{"TimeLimit":7200000000000}`
	for _, step := range []struct{ name, token, path, body, want string }{
		{"member submits a long job", ann.Secret, "jobs", job("50", "2h"), "at most 1h"},
		{"operator submits", operator, "jobs", job("80", "1h"), "EvalID"},
		{"operator changes the team", operator, "teams/red", `{"GPUs":1}`, `"Name":"red"`},
		{"member scales", ann.Secret, "job/a/scale", `{"Count":9,"Target":{"Group":"g"}}`, "the priority 80"},
		{"member stops her runs", ann.Secret, "jobs/stop-mine", "", "[]"},
		{"member resubmits", ann.Secret, "jobs", job("80", "1h"), "at most 50"},
		{"member edits", ann.Secret, "jobs", job("50", "1h"), "EvalID"},
		{"member reverts", ann.Secret, "job/a/revert", `{"JobID":"a","JobVersion":0}`, "at most 50"},
		{"member raises the priority", ann.Secret, "job/a/adjust", `{"Priority":51}`, "at most 50"},
		{"member extends", ann.Secret, "job/a/adjust", twoHours, "at most 1h"},
		{"operator raises the priority", operator, "job/a/adjust", `{"Priority":51}`, `{"Priority":51}`},
		{"operator extends", operator, "job/a/adjust", twoHours, twoHours},
		{"member stops the run that is now hers", ann.Secret, "jobs/stop-mine", "", `["a"]`},
	} {
		got := g.request("PUT", "/v1/"+step.path+"?namespace=red", step.body, step.token)
		if !strings.Contains(got.body, step.want) {
			t.Fatalf("%s: got %d %s, want %s", step.name, got.status, got.body, step.want)
		}
	}
}
