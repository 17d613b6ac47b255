package cluster

import "cmp"

// Tables for introduction tokens and enrollments.
const (
	TableIntroTokens = "intro_tokens"
	TableEnrollments = "enrollments"
)

// Limits on introduction tokens and enrollments.
const (
	// MaxIntroTokens limits the number of unexpired tokens.
	MaxIntroTokens = 10_000
	// MaxIntroTTL is the maximum token lifetime in nanoseconds: 30 days.
	MaxIntroTTL = 30 * 24 * 3600 * 1_000_000_000
	// MaxIntroUses limits IntroToken.Uses.
	MaxIntroUses = MaxNodes
	// MaxEnrollments limits nodes and gateways that hold certificates.
	MaxEnrollments = 2 * MaxNodes
	// EnrollmentRetention is how long a garbage-collected node stays enrolled, in nanoseconds: 30 days. Until then the
	// node can rejoin without a new token.
	EnrollmentRetention = 30 * 24 * 3600 * 1_000_000_000
	// maxReapedEnrollments limits the enrollments deleted by one command.
	maxReapedEnrollments = 1000
)

// Roles in which the holder of a token can enroll.
const (
	RoleNode    = "node"
	RoleGateway = "gateway"
)

// IntroToken is an introduction token. A node or gateway that knows the token's secret can enroll in the cluster. The
// log, state and snapshots store only the SHA-256 of the secret. A token with no uses left is kept until it expires, so
// that a node that used it can retry the same enrollment.
type IntroToken struct {
	ID          string // UUID, public
	SecretHash  string // SHA-256 of the secret, 64 hex digits
	Role        string // node or gateway
	NodeName    string // the only node that may use the token; "": any
	NodePool    string `json:",omitempty"` // the only pool that the node may join; "": any
	Replace     bool   // may replace the key of an existing enrollment
	Uses        int    // maximum number of uses; 0: unlimited
	Used        int
	ExpiresTime int64 // unix nanoseconds
	CreateTime  int64 // unix nanoseconds
	CreateIndex uint64
	ModifyIndex uint64
}

// Expired reports whether the token has expired at now (unix nanoseconds).
func (t *IntroToken) Expired(now int64) bool { return t.ExpiresTime <= now }

// Enrollment binds a node ID or gateway name to the public key in its certificates. An enrollment is created with an
// introduction token. Deleting the enrollment or purging the node invalidates the certificates.
type Enrollment struct {
	Role     string
	Name     string // node ID, or a gateway's name
	NodeName string // node name required by the token, if any
	NodePool string `json:",omitempty"` // node pool required by the token, if any
	KeyHash  string // SHA-256 of the public key (SubjectPublicKeyInfo), 64 hex digits
	TokenID  string // the token that was used
	// AbsentTime is when the node was garbage collected, in Unix nanoseconds. It is reset to 0 if the node returns.
	AbsentTime  int64
	CreateTime  int64 // unix nanoseconds
	CreateIndex uint64
	ModifyIndex uint64
}

// EnrollmentKey identifies an enrollment.
type EnrollmentKey struct{ Role, Name string }

// CreateIntroToken adds a token and deletes those that have expired.
type CreateIntroToken struct {
	Stamp
	Token *IntroToken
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

// DeleteIntroTokens deletes tokens and enrollments. The command is rejected if any of them is unknown.
type DeleteIntroTokens struct {
	Stamp
	IDs         []string
	Enrollments []EnrollmentKey
}

func (*CreateIntroToken) kind() Kind  { return KindCreateIntroToken }
func (*UseIntroToken) kind() Kind     { return KindUseIntroToken }
func (*DeleteIntroTokens) kind() Kind { return KindDeleteIntroTokens }

var introTokenTable = &Table{
	Name: TableIntroTokens, Record: 204, New: func() any { return new(IntroToken) },
	key: func(v any) string { return v.(*IntroToken).ID },
	by: map[string]func(any) string{
		"secret": func(v any) string { return v.(*IntroToken).SecretHash },
	},
}

var enrollmentTable = &Table{
	Name: TableEnrollments, Record: 207, New: func() any { return new(Enrollment) },
	key: func(v any) string { e := v.(*Enrollment); return e.Role + sep + e.Name },
	by: map[string]func(any) string{
		"absent": func(v any) string {
			if e := v.(*Enrollment); e.AbsentTime != 0 {
				return seq(uint64(e.AbsentTime))
			}
			return ""
		},
	},
}

// IntroToken returns a token by its full ID.
func (s *Snapshot) IntroToken(ws WatchSet, id string) *IntroToken {
	return first[IntroToken](s.txn, ws, TableIntroTokens, "id", id)
}

// IntroTokenBySecret returns a token by the hash of its secret.
func (s *Snapshot) IntroTokenBySecret(ws WatchSet, hash string) *IntroToken {
	return first[IntroToken](s.txn, ws, TableIntroTokens, "secret", hash)
}

// IntroTokens returns the tokens whose ID starts with prefix, sorted by ID.
func (s *Snapshot) IntroTokens(ws WatchSet, prefix string) []*IntroToken {
	return list[IntroToken](s.txn, ws, TableIntroTokens, "id_prefix", prefix)
}

// Enrollment returns the enrollment of a node or gateway.
func (s *Snapshot) Enrollment(ws WatchSet, k EnrollmentKey) *Enrollment {
	return first[Enrollment](s.txn, ws, TableEnrollments, "id", k.Role, k.Name)
}

// EnrolledAs returns an error unless the node is enrolled with this ID, name, pool and key.
func (s *Snapshot) EnrolledAs(n *Node, keyHash string) *Error {
	pool := cmp.Or(n.NodePool, DefaultNodePool)
	switch e := s.Enrollment(nil, EnrollmentKey{RoleNode, n.ID}); {
	case e == nil:
		return Errorf(CodeForbidden,
			"node %s is not enrolled: it was purged, or the state is older than its enrollment; "+
				"enroll it with a new introduction token", n.ID)
	case e.KeyHash != keyHash:
		return Errorf(CodeForbidden, "node %s is enrolled with another key", n.ID)
	case e.NodeName != "" && e.NodeName != n.Name:
		return Errorf(CodeForbidden, "node %s was introduced as %q and may not call itself %q", n.ID, e.NodeName, n.Name)
	case e.NodePool != "" && e.NodePool != pool:
		return Errorf(CodeForbidden, "node %s was introduced to node pool %q and may not join %q", n.ID, e.NodePool, pool)
	}
	return nil
}

// Enrollments returns the enrollments of a role, or of all roles if role is "", sorted by role and name.
func (s *Snapshot) Enrollments(ws WatchSet, role string) []*Enrollment {
	if role == "" {
		return list[Enrollment](s.txn, ws, TableEnrollments, "id_prefix", "")
	}
	return list[Enrollment](s.txn, ws, TableEnrollments, "id_prefix", role, "")
}
