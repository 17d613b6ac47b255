package api_test

import (
	"context"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/server/api"
)

const backupKeyProof = "proof-of-the-backup-key"

// fakeRecovery echoes promotions.
type fakeRecovery struct{}

func (fakeRecovery) Status(context.Context) any { return "the status" }
func (fakeRecovery) Proves(secret string) bool  { return secret == backupKeyProof }

func (fakeRecovery) Promote(_ context.Context, req apitype.PromoteRequest) (any, error) {
	return req, nil
}

func TestRecoveryAccess(t *testing.T) {
	const (
		status  = "/v1/operator/recovery"
		promote = "/v1/operator/recovery/promote"
	)
	g := newACLServer(t, func(c *api.Config) { c.Recovery = fakeRecovery{} })
	for _, c := range []struct {
		caller, secret         string
		status, promote, other int
	}{
		{"anonymous", "", 403, 403, 403},
		{"wrong key", backupKeyProof + "x", 403, 403, 403},
		{"node reader", g.token(`node { policy = "read" }`), 403, 403, 403},
		{"operator", g.token(`operator { policy = "write" }`), 200, 403, 200},
		{"management", g.managementToken(), 200, 200, 200},
		{"backup key", backupKeyProof, 200, 200, 403},
	} {
		for _, call := range []struct {
			method, path, body string
			want               int
			text               string
		}{
			{"GET", status, "", c.status, "the status"},
			{"PUT", promote, `{"AcceptLoss":true}`, c.promote, `"AcceptLoss":true`},
			{"GET", "/v1/operator/hold", "", c.other, ""},
		} {
			r := g.request(call.method, call.path, call.body, c.secret)
			if r.status != call.want || r.status == 200 && !strings.Contains(r.body, call.text) {
				t.Errorf("%s: %s: got %d %s, want %d", c.caller, call.path, r.status, r.body, call.want)
			}
		}
	}

	plain := newACLServer(t)
	if r := plain.request("GET", status, "", backupKeyProof); r.status != 403 {
		t.Errorf("a key without a backup: got %d %s", r.status, r.body)
	}
	for method, path := range map[string]string{"GET": status, "PUT": promote} {
		if r := plain.request(method, path, "{}", plain.managementToken()); !strings.Contains(r.body, "keeps no backup") {
			t.Errorf("%s without a backup: got %d %s", path, r.status, r.body)
		}
	}
}
