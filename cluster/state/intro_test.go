package state

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

func testHash(b byte) string { return strings.Repeat(fmt.Sprintf("%02x", b), 32) }

// intro returns a single-use token that is valid for an hour.
func (h *harness) intro(secret byte, change func(*cluster.IntroToken)) *cluster.IntroToken {
	k := &cluster.IntroToken{
		ID: h.id(), SecretHash: testHash(secret), Role: cluster.RoleNode, Uses: 1, ExpiresTime: h.now + int64(time.Hour),
	}
	if change != nil {
		change(k)
	}
	return k
}

func enroll(secret byte, name string, key byte) *UseIntroToken {
	return &UseIntroToken{
		SecretHash: testHash(secret), Role: cluster.RoleNode, Name: name, NodeName: "host-" + name, KeyHash: testHash(key),
	}
}

func TestIntroTokenIsUsedOnce(t *testing.T) {
	h := newHarness(t)
	k := h.intro(1, nil)
	h.must(&CreateIntroToken{Token: k})
	rejected := func(c Command, code cluster.Code, text string) {
		t.Helper()
		if res := h.do(c); cluster.CodeOf(res.Err) != code || !strings.Contains(res.Err.Text, text) {
			t.Errorf("%+v: %v; want %s …%s…", c, res.Err, code, text)
		}
	}
	rejected(enroll(2, "n1", 1), cluster.CodeForbidden, "is not known")
	rejected(&UseIntroToken{SecretHash: testHash(1), Role: cluster.RoleGateway, Name: "g", KeyHash: testHash(1)},
		cluster.CodeForbidden,
		"for role node, not gateway")
	rejected(enroll(1, "../x", 1), cluster.CodeInvalid, "not valid in a certificate")
	h.must(enroll(1, "n1", 1))
	h.must(enroll(1, "n1", 1)) // a retry with a new request ID, perhaps through another server
	rejected(enroll(1, "n2", 2), cluster.CodeForbidden, "has been used up")
	rejected(enroll(1, "n1", 2), cluster.CodeConflict, "enrolled with another key")
	s := h.Snapshot()
	if got := s.IntroToken(nil, k.ID); got.Used != 1 {
		t.Errorf("the token was used %d times, want 1", got.Used)
	}
	if e := s.Enrollment(nil, cluster.EnrollmentKey{Role: cluster.RoleNode, Name: "n1"}); e == nil ||
		e.KeyHash != testHash(1) ||
		e.TokenID != k.ID ||
		len(s.Enrollments(nil, "")) != 1 {
		t.Errorf("unexpected enrollment: %+v", e)
	}
	h.now += int64(time.Hour)
	rejected(enroll(1, "n1", 1), cluster.CodeForbidden, "has expired")
	h.must(&CreateIntroToken{Token: h.intro(2, nil)})
	if left := h.Snapshot().IntroTokens(nil, ""); len(left) != 1 || left[0].ID == k.ID {
		t.Errorf("expired tokens were not deleted: %+v", left)
	}
	rejected(enroll(1, "n1", 1), cluster.CodeForbidden, "is not known")
}

func TestEnrolledNodeIsNotTakenOver(t *testing.T) {
	h := newHarness(t)
	for i := byte(1); i <= 4; i++ {
		h.must(&CreateIntroToken{Token: h.intro(i, func(k *cluster.IntroToken) { k.Replace = i == 3 })})
	}
	node := testNode(h.id())
	h.must(&RegisterNode{Node: node})
	key := cluster.EnrollmentKey{Role: cluster.RoleNode, Name: node.ID}
	h.must(enroll(1, node.ID, 1))
	if res := h.do(enroll(2, node.ID, 2)); cluster.CodeOf(res.Err) != cluster.CodeConflict {
		t.Errorf("enrolling a different key with a new token: %v", res.Err)
	}
	h.must(enroll(2, node.ID, 1)) // the same key may re-enroll, for example after a long absence
	h.must(enroll(3, node.ID, 3)) // -replace
	if e := h.Snapshot().Enrollment(nil, key); e.KeyHash != testHash(3) {
		t.Errorf("after replacement: %+v", e)
	}
	if res := h.do(&RegisterNode{Node: node, KeyHash: testHash(1)}); cluster.CodeOf(res.Err) != cluster.CodeForbidden {
		t.Errorf("registered with the key that was replaced: %v", res.Err)
	}
	h.must(&RegisterNode{Node: node, KeyHash: testHash(3)})
	h.must(&DeregisterNode{NodeID: node.ID})
	res := h.do(&RegisterNode{Node: node, KeyHash: testHash(3)})
	if cluster.CodeOf(res.Err) != cluster.CodeForbidden || h.Snapshot().Node(nil, node.ID) != nil {
		t.Errorf("a purged node came back: %v", res.Err)
	}
	if e := h.Snapshot().Enrollment(nil, key); e != nil {
		t.Errorf("a purged node is still enrolled: %+v", e)
	}
	h.must(enroll(4, node.ID, 4))
	h.must(&DeleteIntroTokens{Enrollments: []cluster.EnrollmentKey{key}})
	if h.Snapshot().Enrollment(nil, key) != nil {
		t.Error("the enrollment was not deleted")
	}
}

// Unlike a purged node, a garbage-collected node stays enrolled for EnrollmentRetention.
func TestCollectedNodeStaysEnrolled(t *testing.T) {
	h := newHarness(t)
	node := testNode(h.id())
	key := cluster.EnrollmentKey{Role: cluster.RoleNode, Name: node.ID}
	h.must(&CreateIntroToken{Token: h.intro(1, nil)})
	h.must(enroll(1, node.ID, 1))
	gone := func() {
		h.must(&UpdateNodeStatus{Updates: []NodeStatusUpdate{{NodeID: node.ID, Status: cluster.NodeStatusDown}}})
		h.must(&Reap{Nodes: []string{node.ID}})
		if h.Snapshot().Node(nil, node.ID) != nil {
			t.Fatal("the node was not collected")
		}
	}
	for _, back := range []bool{true, false} {
		h.must(&RegisterNode{Node: node, KeyHash: testHash(1)})
		gone()
		h.now += cluster.EnrollmentRetention - int64(time.Minute)
		h.must(&Reap{})
		if h.Snapshot().Enrollment(nil, key) == nil {
			t.Fatal("the enrollment was deleted too early")
		}
		if back {
			h.must(&RegisterNode{Node: node, KeyHash: testHash(1)})
		}
		h.now += int64(time.Hour)
		h.must(&Reap{})
		if found := h.Snapshot().Enrollment(nil, key) != nil; found != back {
			t.Errorf("rejoined = %v, but enrolled = %v", back, found)
		}
	}
}

func TestIntroTokensAreChecked(t *testing.T) {
	h := newHarness(t)
	first := h.intro(1, func(k *cluster.IntroToken) {
		k.NodeName = "host-a"
		k.Uses = 0
	})
	h.must(&CreateIntroToken{Token: first})
	for name, change := range map[string]func(*cluster.IntroToken){
		"invalid ID":      func(k *cluster.IntroToken) { k.ID = "x" },
		"unhashed secret": func(k *cluster.IntroToken) { k.SecretHash = "secret" },
		"server role":     func(k *cluster.IntroToken) { k.Role = "server" },
		"gateway with node name": func(k *cluster.IntroToken) {
			k.Role = cluster.RoleGateway
			k.NodeName = "x"
		},
		"negative uses":    func(k *cluster.IntroToken) { k.Uses = -1 },
		"zero TTL":         func(k *cluster.IntroToken) { k.ExpiresTime = h.now },
		"two-month TTL":    func(k *cluster.IntroToken) { k.ExpiresTime = h.now + 2*cluster.MaxIntroTTL },
		"duplicate secret": func(k *cluster.IntroToken) { k.SecretHash = first.SecretHash },
		"duplicate ID":     func(k *cluster.IntroToken) { k.ID = first.ID },
	} {
		if res := h.do(&CreateIntroToken{Token: h.intro(9, change)}); res.Err == nil {
			t.Errorf("%s was not rejected", name)
		}
	}
	// The first token is tied to a node name and has unlimited uses.
	res := h.do(enroll(1, "b", 1))
	if cluster.CodeOf(res.Err) != cluster.CodeForbidden ||
		!strings.Contains(res.Err.Text, `for node "host-a", not "host-b"`) {
		t.Errorf("enrolling under another node's name: got %v, want CodeForbidden", res.Err)
	}
	for i := byte(1); i < 5; i++ {
		use := enroll(1, fmt.Sprintf("a%d", i), i)
		use.NodeName = "host-a"
		h.must(use)
	}
	if got := h.Snapshot().IntroToken(nil, first.ID); got.Used != 4 {
		t.Errorf("the token was used %d times, want 4", got.Used)
	}
	if e := h.Snapshot().Enrollment(nil,
		cluster.EnrollmentKey{Role: cluster.RoleNode, Name: "a1"}); e.NodeName != "host-a" {
		t.Errorf("the enrollment lacks the token's node name: %+v", e)
	}
	res = h.do(&DeleteIntroTokens{IDs: []string{first.ID, "x"}})
	if cluster.CodeOf(res.Err) != cluster.CodeNotFound || h.Snapshot().IntroToken(nil, first.ID) == nil {
		t.Errorf("deleting an unknown token: %v", res.Err)
	}
	h.must(&DeleteIntroTokens{IDs: []string{first.ID}})
	if len(h.Snapshot().Enrollments(nil, cluster.RoleNode)) != 4 || h.Snapshot().IntroToken(nil, first.ID) != nil {
		t.Error("want the token deleted and its enrollments kept")
	}
}

// randomIntro returns a random token or enrollment command, which may be invalid.
func randomIntro(h *harness, r *rand.Rand) Command {
	switch n := r.IntN(10); {
	case n < 3:
		return &CreateIntroToken{Token: h.intro(byte(r.IntN(40)), func(k *cluster.IntroToken) {
			k.Replace = r.IntN(3) == 0
			k.Uses = r.IntN(4)
			k.ExpiresTime = h.now + int64(time.Duration(1+r.IntN(200))*time.Second)
		})}
	case n < 9:
		c := enroll(byte(r.IntN(40)), fmt.Sprintf("n%d", r.IntN(10)), byte(r.IntN(3)))
		if r.IntN(8) == 0 {
			c.Role = cluster.RoleGateway
		}
		return c
	}
	c := &DeleteIntroTokens{}
	if all := h.Snapshot().IntroTokens(nil, ""); len(all) > 0 {
		c.IDs = []string{all[r.IntN(len(all))].ID}
	}
	if all := h.Snapshot().Enrollments(nil, ""); len(all) > 0 && r.IntN(2) == 0 {
		c.Enrollments = []cluster.EnrollmentKey{{Role: all[0].Role, Name: all[0].Name}}
	}
	return c
}

func TestRevokedNodeDoesNotReturn(t *testing.T) {
	for _, how := range []string{"revoked", "purged"} {
		t.Run(how, func(t *testing.T) {
			h := newHarness(t)
			create := func(secret byte) {
				h.must(&CreateIntroToken{Token: h.intro(secret, func(k *cluster.IntroToken) {
					k.Uses = 0
					k.ExpiresTime = h.now + cluster.MaxIntroTTL
				})})
			}
			node := testNode(h.id())
			key := cluster.EnrollmentKey{Role: cluster.RoleNode, Name: node.ID}
			create(1)
			create(2)
			h.must(enroll(1, node.ID, 1))
			h.must(&RegisterNode{Node: node, KeyHash: testHash(1)})
			if how == "revoked" {
				h.must(&DeleteIntroTokens{Enrollments: []cluster.EnrollmentKey{key}})
			} else {
				h.must(&DeregisterNode{NodeID: node.ID})
			}

			// The node autoscaler purges nodes, whose successors share their token.
			if res := h.do(enroll(1, "new-id", 2)); (res.Err == nil) != (how == "purged") {
				t.Errorf("a new ID with the node's token: got the error %v, want one only after a revocation", res.Err)
			}

			for _, wait := range []int64{0, cluster.MaxIntroTTL / 2, cluster.EnrollmentRetention} {
				h.now += wait
				h.must(&Reap{})
				for _, secret := range []byte{1, 2} {
					if res := h.do(enroll(secret, node.ID, 1)); res.Err == nil {
						t.Fatalf("the node returned with the old token %d after %s", secret, time.Duration(wait))
					}
				}
			}
			if e := h.Snapshot().enrollmentRecord(nil, key); e != nil {
				t.Errorf("got %+v, want the revocation to be deleted", e)
			}
		})
	}
}
