package cluster

import "regexp"

// enrolledName matches names that are valid in a certificate.
var enrolledName = regexp.MustCompile(`^[a-zA-Z0-9][a-zA-Z0-9._-]{0,127}$`)

func introRole(role string) bool { return role == RoleNode || role == RoleGateway }

func validEnrollment(role, name, keyHash string) bool {
	return introRole(role) && enrolledName.MatchString(name) && secretHashRe.MatchString(keyHash)
}

func (t *tx) createIntroToken(c *CreateIntroToken) *Error {
	k := c.Token
	switch {
	case k == nil:
		return Errorf(CodeInvalid, "introduction token is missing")
	case !uuidRe.MatchString(k.ID) || !secretHashRe.MatchString(k.SecretHash):
		return Errorf(CodeInvalid, "introduction token: the ID must be a UUID and the secret hash a hex SHA-256")
	case !introRole(k.Role):
		return Errorf(CodeInvalid, "introduction token: invalid role %q: use %s or %s", k.Role, RoleNode, RoleGateway)
	case k.NodeName != "" && (k.Role != RoleNode || len(k.NodeName) > 255):
		return Errorf(CodeInvalid, "introduction token: a node name requires role %s and is limited to 255 bytes", RoleNode)
	case k.NodePool != "" && (k.Role != RoleNode || len(k.NodePool) > 128):
		return Errorf(CodeInvalid, "introduction token: a node pool requires role %s and is limited to 128 bytes", RoleNode)
	case k.Uses < 0 || k.Uses > MaxIntroUses:
		return Errorf(CodeInvalid, "introduction token: invalid use count %d: use 1 to %d, or 0 for unlimited",
			k.Uses, MaxIntroUses)
	case k.ExpiresTime <= t.stamp.Time || k.ExpiresTime-t.stamp.Time > MaxIntroTTL:
		return Errorf(CodeInvalid, "introduction token: the TTL must be positive and at most 30 days")
	case t.IntroToken(nil, k.ID) != nil || t.IntroTokenBySecret(nil, k.SecretHash) != nil:
		return Errorf(CodeConflict, "introduction token: its ID or secret is in use")
	}
	kept := 0
	for _, old := range t.IntroTokens(nil, "") {
		if old.Expired(t.stamp.Time) {
			t.delete(TableIntroTokens, old)
		} else {
			kept++
		}
	}
	if kept >= MaxIntroTokens {
		return Errorf(CodeTooLarge, "limit of %d introduction tokens reached: delete some or wait until they expire", kept)
	}
	k = Clone(k)
	k.Used = 0
	k.CreateTime = t.stamp.Time
	k.CreateIndex = t.index
	k.ModifyIndex = t.index
	t.put(TableIntroTokens, k)
	return nil
}

func (t *tx) useIntroToken(c *UseIntroToken) *Error {
	if !validEnrollment(c.Role, c.Name, c.KeyHash) || len(c.NodeName) > 255 {
		return Errorf(CodeInvalid, "enrollment: role %.20q, name %.140q or the key hash is not valid in a certificate",
			c.Role, c.Name)
	}
	k := t.IntroTokenBySecret(nil, c.SecretHash)
	switch {
	case k == nil:
		return Errorf(CodeForbidden,
			"the introduction token is not known: it belongs to another cluster, was deleted or has expired; "+
				"create one with `rxvision node intro`")
	case k.Expired(t.stamp.Time):
		return Errorf(CodeForbidden, "introduction token %s has expired; make another with `rxvision node intro`", k.ID)
	case k.Role != c.Role:
		return Errorf(CodeForbidden, "introduction token %s is for role %s, not %s", k.ID, k.Role, c.Role)
	case k.NodeName != "" && k.NodeName != c.NodeName:
		return Errorf(CodeForbidden, "introduction token %s is for node %q, not %q", k.ID, k.NodeName, c.NodeName)
	}
	old := t.Enrollment(nil, EnrollmentKey{c.Role, c.Name})
	switch {
	case old != nil && old.KeyHash == c.KeyHash && old.TokenID == k.ID:
		return nil // a retry of the same enrollment
	case old != nil && old.KeyHash != c.KeyHash && !k.Replace:
		return Errorf(CodeConflict, "%s %s is enrolled with another key: purge it first, or make a token with -replace",
			c.Role, c.Name)
	case k.Uses > 0 && k.Used >= k.Uses:
		return Errorf(CodeForbidden, "introduction token %s has been used up; make another with `rxvision node intro`",
			k.ID)
	case old == nil && len(t.Enrollments(nil, "")) >= MaxEnrollments:
		return Errorf(CodeTooLarge, "limit of %d enrolled nodes and gateways reached: purge unused ones", MaxEnrollments)
	}
	used := *k
	used.Used++
	used.ModifyIndex = t.index
	t.put(TableIntroTokens, &used)
	e := &Enrollment{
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

func (t *tx) deleteIntroTokens(c *DeleteIntroTokens) *Error {
	for _, id := range c.IDs {
		k := t.IntroToken(nil, id)
		if k == nil {
			return Errorf(CodeNotFound, "introduction token %.40q not found", id)
		}
		t.delete(TableIntroTokens, k)
	}
	for _, key := range c.Enrollments {
		e := t.Enrollment(nil, key)
		if e == nil {
			return Errorf(CodeNotFound, "%.20s %.140q is not enrolled", key.Role, key.Name)
		}
		t.delete(TableEnrollments, e)
	}
	return nil
}

// unenroll deletes a purged node's enrollment, which invalidates its certificates.
func (t *tx) unenroll(nodeID string) {
	if e := t.Enrollment(nil, EnrollmentKey{RoleNode, nodeID}); e != nil {
		t.delete(TableEnrollments, e)
	}
}

// absent sets the AbsentTime of a node's enrollment. Garbage collection calls it for nodes that are down, and for nodes
// that enrolled but never registered. If the node returns, t.present clears the time.
func (t *tx) absent(nodeID string)  { t.markAbsent(nodeID, t.stamp.Time) }
func (t *tx) present(nodeID string) { t.markAbsent(nodeID, 0) }

func (t *tx) markAbsent(nodeID string, at int64) {
	old := t.Enrollment(nil, EnrollmentKey{RoleNode, nodeID})
	if old == nil || (old.AbsentTime == 0) == (at == 0) {
		return
	}
	e := *old
	e.AbsentTime = at
	e.ModifyIndex = t.index
	t.put(TableEnrollments, &e)
}

// reapEnrollments deletes the enrollments of nodes that have been absent for EnrollmentRetention.
func (t *tx) reapEnrollments() {
	for i, e := range list[Enrollment](t.txn, nil, TableEnrollments, "absent_prefix", "") {
		if i == maxReapedEnrollments || t.stamp.Time-e.AbsentTime < EnrollmentRetention {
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
