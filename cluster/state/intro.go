package state

import (
	"cmp"
	"regexp"
	"slices"

	"github.com/rxvision/rxvision/cluster"
)

// Tables for introduction tokens and enrollments.
const (
	TableIntroTokens = "intro_tokens"
	TableEnrollments = "enrollments"
)

// maxReapedEnrollments limits the enrollments deleted by one command.
const maxReapedEnrollments = 1000

// CreateIntroToken adds a token and deletes those that have expired.
type CreateIntroToken struct {
	Stamp
	Token *cluster.IntroToken
}

// UseIntroToken enrolls a node or gateway with a key. Repeating the command with the same token and key has no effect
// and does not count as another use of the token.
type UseIntroToken struct {
	Stamp
	SecretHash string
	Role, Name string
	NodeName   string
	KeyHash    string
}

// DeleteIntroTokens deletes tokens and revokes enrollments. Revoking a node also deletes the token that it used. The
// command is rejected if any of them is unknown.
type DeleteIntroTokens struct {
	Stamp
	IDs         []string
	Enrollments []cluster.EnrollmentKey
}

func (*CreateIntroToken) kind() Kind  { return KindCreateIntroToken }
func (*UseIntroToken) kind() Kind     { return KindUseIntroToken }
func (*DeleteIntroTokens) kind() Kind { return KindDeleteIntroTokens }

var introTokenTable = &Table{
	Name: TableIntroTokens, Record: 204, New: func() any { return new(cluster.IntroToken) },
	key: func(v any) string { return v.(*cluster.IntroToken).ID },
	by: map[string]func(any) string{
		"secret": func(v any) string { return v.(*cluster.IntroToken).SecretHash },
	},
}

var enrollmentTable = &Table{
	Name: TableEnrollments, Record: 207, New: func() any { return new(cluster.Enrollment) },
	key: func(v any) string { e := v.(*cluster.Enrollment); return e.Role + sep + e.Name },
	by: map[string]func(any) string{
		"absent": func(v any) string {
			if e := v.(*cluster.Enrollment); e.AbsentTime != 0 {
				return seq(uint64(e.AbsentTime))
			}
			return ""
		},
	},
}

// IntroToken returns a token by its full ID.
func (s *Snapshot) IntroToken(ws WatchSet, id string) *cluster.IntroToken {
	return first[cluster.IntroToken](s.txn, ws, TableIntroTokens, "id", id)
}

// IntroTokenBySecret returns a token by the hash of its secret.
func (s *Snapshot) IntroTokenBySecret(ws WatchSet, hash string) *cluster.IntroToken {
	return first[cluster.IntroToken](s.txn, ws, TableIntroTokens, "secret", hash)
}

// IntroTokens returns the tokens whose ID starts with prefix, sorted by ID.
func (s *Snapshot) IntroTokens(ws WatchSet, prefix string) []*cluster.IntroToken {
	return list[cluster.IntroToken](s.txn, ws, TableIntroTokens, "id_prefix", prefix)
}

// Enrollment returns the enrollment of a node or gateway, unless it is revoked.
func (s *Snapshot) Enrollment(ws WatchSet, k cluster.EnrollmentKey) *cluster.Enrollment {
	if e := s.enrollmentRecord(ws, k); e != nil && !e.Revoked {
		return e
	}
	return nil
}

func (s *Snapshot) enrollmentRecord(ws WatchSet, k cluster.EnrollmentKey) *cluster.Enrollment {
	return first[cluster.Enrollment](s.txn, ws, TableEnrollments, "id", k.Role, k.Name)
}

// EnrolledAs returns an error unless the node is enrolled with this ID, name, pool and key.
func (s *Snapshot) EnrolledAs(n *cluster.Node, keyHash string) *cluster.Error {
	pool := cmp.Or(n.NodePool, cluster.DefaultNodePool)
	switch e := s.Enrollment(nil, cluster.EnrollmentKey{Role: cluster.RoleNode, Name: n.ID}); {
	case e == nil:
		return cluster.Errorf(cluster.CodeForbidden,
			"node %s is not enrolled: it was purged, or the state is older than its enrollment; "+
				"enroll it with a new introduction token", n.ID)
	case e.KeyHash != keyHash:
		return cluster.Errorf(cluster.CodeForbidden, "node %s is enrolled with another key", n.ID)
	case e.NodeName != "" && e.NodeName != n.Name:
		return cluster.Errorf(cluster.CodeForbidden,
			"node %s was introduced as %q and may not call itself %q", n.ID, e.NodeName, n.Name)
	case e.NodePool != "" && e.NodePool != pool:
		return cluster.Errorf(cluster.CodeForbidden,
			"node %s was introduced to node pool %q and may not join %q: purge it, and enroll it with a token from "+
				"`rxvision node intro --node-pool %[3]s`", n.ID, e.NodePool, pool)
	}
	return nil
}

// Enrollments returns the enrollments of a role, or of all roles if role is "", sorted by role and name. It omits
// revoked ones.
func (s *Snapshot) Enrollments(ws WatchSet, role string) []*cluster.Enrollment {
	revoked := func(e *cluster.Enrollment) bool { return e.Revoked }
	if role == "" {
		return slices.DeleteFunc(list[cluster.Enrollment](s.txn, ws, TableEnrollments, "id_prefix", ""), revoked)
	}
	return slices.DeleteFunc(list[cluster.Enrollment](s.txn, ws, TableEnrollments, "id_prefix", role, ""), revoked)
}

// enrolledName matches names that are valid in a certificate.
var enrolledName = regexp.MustCompile(`^[a-zA-Z0-9][a-zA-Z0-9._-]{0,127}$`)

func introRole(role string) bool { return role == cluster.RoleNode || role == cluster.RoleGateway }

func validEnrollment(role, name, keyHash string) bool {
	return introRole(role) && enrolledName.MatchString(name) && secretHashRe.MatchString(keyHash)
}

func (t *tx) createIntroToken(c *CreateIntroToken) *cluster.Error {
	k := c.Token
	switch {
	case k == nil:
		return cluster.Errorf(cluster.CodeInvalid, "introduction token is missing")
	case !uuidRe.MatchString(k.ID) || !secretHashRe.MatchString(k.SecretHash):
		return cluster.Errorf(cluster.CodeInvalid,
			"introduction token: the ID must be a UUID and the secret hash a hex SHA-256")
	case !introRole(k.Role):
		return cluster.Errorf(cluster.CodeInvalid,
			"introduction token: invalid role %q: use %s or %s", k.Role, cluster.RoleNode, cluster.RoleGateway)
	case k.NodeName != "" && (k.Role != cluster.RoleNode || len(k.NodeName) > 255):
		return cluster.Errorf(cluster.CodeInvalid,
			"introduction token: a node name requires role %s and is limited to 255 bytes", cluster.RoleNode)
	case k.NodePool != "" && (k.Role != cluster.RoleNode || len(k.NodePool) > 128):
		return cluster.Errorf(cluster.CodeInvalid,
			"introduction token: a node pool requires role %s and is limited to 128 bytes", cluster.RoleNode)
	case k.Uses < 0 || k.Uses > cluster.MaxIntroUses:
		return cluster.Errorf(cluster.CodeInvalid,
			"introduction token: invalid use count %d: use 1 to %d, or 0 for unlimited",
			k.Uses, cluster.MaxIntroUses)
	case k.ExpiresTime <= t.stamp.Time || k.ExpiresTime-t.stamp.Time > cluster.MaxIntroTTL:
		return cluster.Errorf(cluster.CodeInvalid, "introduction token: the TTL must be positive and at most 30 days")
	case t.IntroToken(nil, k.ID) != nil || t.IntroTokenBySecret(nil, k.SecretHash) != nil:
		return cluster.Errorf(cluster.CodeConflict, "introduction token: its ID or secret is in use")
	}
	kept := 0
	for _, old := range t.IntroTokens(nil, "") {
		if old.Expired(t.stamp.Time) {
			t.delete(TableIntroTokens, old)
		} else {
			kept++
		}
	}
	if kept >= cluster.MaxIntroTokens {
		return cluster.Errorf(cluster.CodeTooLarge,
			"limit of %d introduction tokens reached: delete some or wait until they expire", kept)
	}
	k = cluster.Clone(k)
	k.Used = 0
	k.CreateTime = t.stamp.Time
	k.CreateIndex = t.index
	k.ModifyIndex = t.index
	t.put(TableIntroTokens, k)
	return nil
}

func (t *tx) useIntroToken(c *UseIntroToken) *cluster.Error {
	if !validEnrollment(c.Role, c.Name, c.KeyHash) || len(c.NodeName) > 255 {
		return cluster.Errorf(cluster.CodeInvalid,
			"enrollment: role %.20q, name %.140q or the key hash is not valid in a certificate",
			c.Role, c.Name)
	}
	k := t.IntroTokenBySecret(nil, c.SecretHash)
	switch {
	case k == nil:
		return cluster.Errorf(cluster.CodeForbidden,
			"the introduction token is not known: it belongs to another cluster, was deleted or has expired; "+
				"create one with `rxvision node intro`")
	case k.Expired(t.stamp.Time):
		return cluster.Errorf(cluster.CodeForbidden,
			"introduction token %s has expired; make another with `rxvision node intro`", k.ID)
	case k.Role != c.Role:
		return cluster.Errorf(cluster.CodeForbidden, "introduction token %s is for role %s, not %s", k.ID, k.Role, c.Role)
	case k.NodeName != "" && k.NodeName != c.NodeName:
		return cluster.Errorf(cluster.CodeForbidden,
			"introduction token %s is for node %q, not %q", k.ID, k.NodeName, c.NodeName)
	case t.revokedSince(c, k.CreateIndex):
		return cluster.Errorf(cluster.CodeForbidden,
			"%s %s was revoked or purged after introduction token %s was created: it needs a new token", c.Role, c.Name, k.ID)
	}
	old := t.Enrollment(nil, cluster.EnrollmentKey{Role: c.Role, Name: c.Name})
	switch {
	case old != nil && old.KeyHash == c.KeyHash && old.TokenID == k.ID:
		return nil // a retry of the same enrollment
	case old != nil && old.KeyHash != c.KeyHash && !k.Replace:
		return cluster.Errorf(cluster.CodeConflict,
			"%s %s is enrolled with another key: purge it first, or make a token with -replace",
			c.Role, c.Name)
	case k.Uses > 0 && k.Used >= k.Uses:
		return cluster.Errorf(cluster.CodeForbidden,
			"introduction token %s has been used up; make another with `rxvision node intro`",
			k.ID)
	case old == nil && len(t.Enrollments(nil, "")) >= cluster.MaxEnrollments:
		return cluster.Errorf(cluster.CodeTooLarge,
			"limit of %d enrolled nodes and gateways reached: purge unused ones", cluster.MaxEnrollments)
	}
	used := *k
	used.Used++
	used.ModifyIndex = t.index
	t.put(TableIntroTokens, &used)
	e := &cluster.Enrollment{
		Role: c.Role, Name: c.Name, NodeName: k.NodeName, NodePool: k.NodePool, KeyHash: c.KeyHash, TokenID: k.ID,
		CreateTime: t.stamp.Time, CreateIndex: t.index, ModifyIndex: t.index,
	}
	if old != nil {
		e.CreateTime = old.CreateTime
		e.CreateIndex = old.CreateIndex
	}
	t.put(TableEnrollments, e)
	return nil
}

// revokedSince reports whether the key that c enrolls was revoked after a log index.
func (t *tx) revokedSince(c *UseIntroToken, index uint64) bool {
	e := t.enrollmentRecord(nil, cluster.EnrollmentKey{Role: c.Role, Name: c.Name})
	if e == nil || !e.Revoked {
		return false
	}
	return e.KeyHash == c.KeyHash && e.ModifyIndex > index
}

func (t *tx) deleteIntroTokens(c *DeleteIntroTokens) *cluster.Error {
	for _, id := range c.IDs {
		k := t.IntroToken(nil, id)
		if k == nil {
			return cluster.Errorf(cluster.CodeNotFound, "introduction token %.40q not found", id)
		}
		t.delete(TableIntroTokens, k)
	}
	for _, key := range c.Enrollments {
		e := t.Enrollment(nil, key)
		if e == nil {
			return cluster.Errorf(cluster.CodeNotFound, "%.20s %.140q is not enrolled", key.Role, key.Name)
		}
		t.revoke(e)

		// With its token, the host could return under a new ID and key.
		dropsToken := e.Role == cluster.RoleNode && t.stamp.Rules >= fifthRules
		if k := t.IntroToken(nil, e.TokenID); k != nil && dropsToken {
			t.delete(TableIntroTokens, k)
		}
	}
	return nil
}

// revoke ends an enrollment, and bars its key from the existing tokens. reapEnrollments deletes the record later.
func (t *tx) revoke(old *cluster.Enrollment) {
	if t.stamp.Rules < fifthRules {
		t.delete(TableEnrollments, old)
		return
	}
	e := *old
	e.Revoked = true
	e.AbsentTime = t.stamp.Time
	e.ModifyIndex = t.index
	t.put(TableEnrollments, &e)
}

// unenroll revokes a purged node's enrollment, which invalidates its certificates.
func (t *tx) unenroll(nodeID string) {
	if e := t.Enrollment(nil, cluster.EnrollmentKey{Role: cluster.RoleNode, Name: nodeID}); e != nil {
		t.revoke(e)
	}
}

// absent sets the AbsentTime of a node's enrollment. Garbage collection calls it for nodes that are down, and for nodes
// that enrolled but never registered. If the node returns, t.present clears the time.
func (t *tx) absent(nodeID string)  { t.markAbsent(nodeID, t.stamp.Time) }
func (t *tx) present(nodeID string) { t.markAbsent(nodeID, 0) }

func (t *tx) markAbsent(nodeID string, at int64) {
	old := t.Enrollment(nil, cluster.EnrollmentKey{Role: cluster.RoleNode, Name: nodeID})
	if old == nil || (old.AbsentTime == 0) == (at == 0) {
		return
	}
	e := *old
	e.AbsentTime = at
	e.ModifyIndex = t.index
	t.put(TableEnrollments, &e)
}

// enrollmentRetention returns cluster.EnrollmentRetention under a version of the rules.
func enrollmentRetention(rules uint64) int64 {
	if rules < fifthRules {
		return cluster.MaxIntroTTL
	}
	return cluster.EnrollmentRetention
}

// reapEnrollments deletes the enrollments that have been absent or revoked for EnrollmentRetention.
func (t *tx) reapEnrollments() {
	for i, e := range list[cluster.Enrollment](t.txn, nil, TableEnrollments, "absent_prefix", "") {
		if i == maxReapedEnrollments || t.stamp.Time-e.AbsentTime < enrollmentRetention(t.stamp.Rules) {
			return
		}
		t.delete(TableEnrollments, e)
	}
}

// checkIntro reports invalid enrollments and tokens, such as tokens that were used more often than allowed.
func (s *Snapshot) checkIntro(maxIndex uint64, report func(format string, args ...any)) {
	secrets := map[string]string{}
	enrolled := map[string]int{}
	for _, e := range s.Enrollments(nil, "") {
		enrolled[e.TokenID]++
		if !validEnrollment(e.Role, e.Name, e.KeyHash) || e.ModifyIndex > maxIndex {
			report("enrollment of %s %q with key %q is invalid: modify index %d (state is at %d)",
				e.Role, e.Name, e.KeyHash, e.ModifyIndex, maxIndex)
		}
	}
	for _, k := range s.IntroTokens(nil, "") {
		if other, ok := secrets[k.SecretHash]; ok {
			report("introduction tokens %s and %s have the same secret", k.ID, other)
		}
		secrets[k.SecretHash] = k.ID
		badCount := k.Used < enrolled[k.ID] || k.Uses > 0 && k.Used > k.Uses
		if badCount || !secretHashRe.MatchString(k.SecretHash) || k.ModifyIndex > maxIndex {
			report("introduction token %s is invalid: %d uses (limit %d), %d enrollments, modify index %d (state is at %d)",
				k.ID, k.Used, k.Uses, enrolled[k.ID], k.ModifyIndex, maxIndex)
		}
	}
}
