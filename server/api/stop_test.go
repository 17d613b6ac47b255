package api_test

import (
	"math"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/server/api"
	"github.com/rxvision/rxvision/server/identity"
)

func TestStopTimeIsLimited(t *testing.T) {
	w := newTestServer(t)
	w.registerServer("s", state.CurrentRules)
	w.apply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{
		{Name: "default", Meta: map[string]string{cluster.MetaMaxStopTime: "10m"}},
	}})
	for name, c := range map[string]struct {
		delay, timeout time.Duration
		refused        bool
	}{
		"limit":    {10 * time.Minute, cluster.DefaultKillTimeout, false},
		"sum":      {6 * time.Minute, 6 * time.Minute, true},
		"overflow": {math.MaxInt64, time.Minute, true},
	} {
		t.Run(name, func(t *testing.T) {
			j := sleeper(name)
			j.TaskGroups[0].ShutdownDelay = &c.delay
			j.TaskGroups[0].Tasks[0].KillTimeout = &c.timeout
			_, _, err := w.client().Jobs().Register(j, nil)
			if refused := err != nil && strings.Contains(err.Error(), "allows at most 10m0s"); refused != c.refused {
				t.Errorf("got the error %v, want a refusal: %t", err, c.refused)
			}
		})
	}
}

func TestStoppingTaskReadsOnlyEarlierVariables(t *testing.T) {
	for name, query := range map[string]string{"stop": "", "purge": "?purge=true"} {
		t.Run(name, func(t *testing.T) {
			var keyring *identity.Keyring
			g := newACLServer(t, func(c *api.Config) { keyring = c.Keyring })
			g.registerServer("s", state.CurrentRules)
			admin := g.managementToken()
			task := g.taskToken(keyring)
			const path = "/v1/var/nomad/jobs"
			g.request("PUT", path, `{"Items":{"key":"old"}}`, admin)
			g.request("DELETE", "/v1/job/web"+query, "", admin)
			if r := g.request("GET", path, "", task); r.status != 200 {
				t.Errorf("the old value: got %d %s, want 200", r.status, r.body)
			}

			g.request("PUT", path, `{"Items":{"key":"new"}}`, admin)
			if r := g.request("GET", path, "", task); r.status != 403 {
				t.Errorf("the new value: got %d %s, want 403", r.status, r.body)
			}
		})
	}
}

func TestPurgedJobIsListedWhileItRuns(t *testing.T) {
	g := newACLServer(t)
	g.registerServer("s", state.CurrentRules)
	admin := g.managementToken()
	g.request("DELETE", "/v1/job/web?purge=true", "", admin)
	for path, want := range map[string]bool{"/v1/jobs": false, "/v1/jobs?stopping=true": true, "/v1/console/jobs": true} {
		if r := g.request("GET", path, "", admin); strings.Contains(r.body, `"stopping"`) != want {
			t.Errorf("%s: got %s, want a stopping job: %t", path, r.body, want)
		}
	}
	if r := g.request("GET", "/v1/console/job/web", "", admin); !strings.Contains(r.body, "still stopping") {
		t.Errorf("its page: got %s, want a note that it is still stopping", r.body)
	}
}
