package api_test

import (
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/client"
	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestIntroTokens(t *testing.T) {
	w := newTestCluster(t)
	c, err := client.New(w.url, "", nil)
	if err != nil {
		t.Fatal(err)
	}
	created, err := c.CreateIntroToken(t.Context(), &apitype.IntroRequest{NodeName: "gpu-1", TTL: "90m", Replace: true})
	if err != nil {
		t.Fatal(err)
	}
	left := time.Until(time.Unix(0, created.ExpiresTime))
	if left < 80*time.Minute || left > 90*time.Minute {
		t.Errorf("time until expiry: got %s, want almost 90m", left)
	}
	if !strings.HasPrefix(created.Secret, "rxi-") {
		t.Errorf("Secret: got %q, want the prefix rxi-", created.Secret)
	}
	if len(created.Secret) < 28 {
		t.Errorf("Secret: got %d characters, want at least 28", len(created.Secret))
	}
	wantEqual(t, "Role", created.Role, cluster.RoleNode)
	wantEqual(t, "Uses", created.Uses, 1)

	// Only the hash of the secret is stored, and it identifies the token.
	stored := w.store.State().Snapshot().IntroTokenBySecret(nil, acl.HashSecret(created.Secret))
	if stored == nil {
		t.Fatal("no token is stored under the hash of the secret")
	}
	wantEqual(t, "stored ID", stored.ID, created.ID)
	wantEqual(t, "stored NodeName", stored.NodeName, "gpu-1")
	wantEqual(t, "stored Replace", stored.Replace, true)

	list, err := c.IntroTokens(t.Context())
	rxtest.Must(t, err)
	requireLen(t, "tokens", list, 1)
	wantEqual(t, "listed ID", list[0].ID, created.ID)
	wantEqual(t, "listed Secret", list[0].Secret, "")

	for asked, want := range map[string]string{"": "default", "gpu": "gpu", apitype.AnyNodePool: ""} {
		token, err := c.CreateIntroToken(t.Context(), &apitype.IntroRequest{NodePool: asked})
		rxtest.Must(t, err)
		wantEqual(t, "NodePool for "+asked, w.store.State().Snapshot().IntroToken(nil, token.ID).NodePool, want)
		wantEqual(t, "warning for "+asked, strings.Contains(token.Warning, "does not exist"), asked == "gpu")
		rxtest.Must(t, c.DeleteIntroToken(t.Context(), token.ID))
	}

	unlimited := 0
	for text, req := range map[string]*apitype.IntroRequest{
		"is not a duration": {TTL: "soon"}, "expected more than 0": {TTL: "-1h"}, "at most 720h": {TTL: "1000h"},
		"role": {Role: "server"}, "no node can join": {NodePool: "all"}, "invalid name": {NodePool: "a,b"},
		"a node name requires": {Role: "gateway", NodeName: "x"}, "": {Role: "gateway", Uses: &unlimited},
	} {
		_, err := c.CreateIntroToken(t.Context(), req)
		if text == "" && err != nil ||
			text != "" && (cluster.CodeOf(err) != cluster.CodeInvalid || !strings.Contains(err.Error(), text)) {
			t.Errorf("%+v: %v, want %q", req, err, text)
		}
	}
	w.apply(&state.UseIntroToken{
		SecretHash: stored.SecretHash, Role: cluster.RoleNode, Name: gpuNode, NodeName: "gpu-1",
		KeyHash: strings.Repeat("a", 64),
	})
	enrolled, err := c.Enrollments(t.Context())
	if err != nil ||
		len(enrolled) != 1 ||
		enrolled[0].Name != gpuNode ||
		enrolled[0].TokenID != created.ID {
		t.Errorf("unexpected enrollments: %+v, %v", enrolled, err)
	}
	if err := c.DeleteEnrollment(t.Context(), "node", gpuNode); err != nil {
		t.Error(err)
	}
	if err := c.DeleteEnrollment(t.Context(), "node", gpuNode); cluster.CodeOf(err) != cluster.CodeNotFound {
		t.Errorf("unexpected result of a repeated delete: %v", err)
	}
	if err := c.DeleteIntroToken(t.Context(), created.ID); cluster.CodeOf(err) != cluster.CodeNotFound {
		t.Errorf("deleting the token of the revoked node returned %v, want it to be gone already", err)
	}

	unused, err := c.CreateIntroToken(t.Context(), new(apitype.IntroRequest))
	if err != nil {
		t.Fatal(err)
	}
	if err := c.DeleteIntroToken(t.Context(), unused.ID); err != nil {
		t.Error(err)
	}
}
