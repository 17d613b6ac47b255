package api_test

import (
	"testing"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/server/api/internal/auth"
	"github.com/rxvision/rxvision/server/people"
)

const callsFashion = `model "fashion" { capabilities = ["infer"] }`

func TestTaskSocketNeedsAToken(t *testing.T) {
	w := newTestServer(t) // without ACLs
	if r := w.do("GET", "/v1/jobs", "", cluster.TaskAPIHeader, "1"); r.status != 403 {
		t.Errorf("got %d %s, want 403", r.status, r.body)
	}
}

func TestRecalledCallersHaveTheirPresentRights(t *testing.T) {
	g := newACLServer(t)
	g.registerServer("s", state.CurrentRules)
	authenticator := auth.New(g.store)
	wantInfer := func(who string, s cluster.Submitter, want bool) {
		t.Helper()
		id, err := authenticator.Recall(s)
		rxtest.Must(t, err)
		if got := id.ACL.Allow(acl.ModelInfer, "", "fashion"); got != want {
			t.Errorf("%s may call the model: got %t, want %t", who, got, want)
		}
	}

	person, err := authenticator.Authenticate(g.token(callsFashion), nil)
	rxtest.Must(t, err)
	directory := people.Directory{Store: g.store}
	key, err := directory.CreateKey(t.Context(), person.Token, apitype.KeyRequest{Name: "k", Models: []string{"fashion"}})
	rxtest.Must(t, err)
	job := &cluster.JobACL{Namespace: "default", JobID: "web"}
	g.apply(&state.UpsertACLPolicies{Policies: []*cluster.ACLPolicy{
		{Name: "first", Rules: `node { policy = "read" }`, JobACL: job},
		{Name: "second", Rules: callsFashion, JobACL: job},
	}})
	wantInfer("a person", person.Submitter(), true)
	wantInfer("a key", cluster.Submitter{AccessorID: key.AccessorID}, true)
	wantInfer("a task", cluster.Submitter{Task: job}, true)
	wantInfer("an anonymous caller", cluster.Submitter{}, false)

	g.apply(&state.DeleteACLPolicies{Names: person.Policies})
	wantInfer("a demoted person", person.Submitter(), false)
	wantInfer("a demoted person's key", cluster.Submitter{AccessorID: key.AccessorID}, false)
}
