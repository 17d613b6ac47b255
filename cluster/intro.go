package cluster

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
	// EnrollmentRetention is how long a garbage-collected node stays enrolled, in nanoseconds: 90 days. Until then the
	// node can rejoin without a new token. A revocation is kept as long, and so outlasts every older token.
	EnrollmentRetention = 3 * MaxIntroTTL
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
	AbsentTime int64
	// Revoked marks what remains of a revoked enrollment. Its key cannot use the tokens from before ModifyIndex.
	Revoked     bool  `json:",omitempty"`
	CreateTime  int64 // unix nanoseconds
	CreateIndex uint64
	ModifyIndex uint64
}

// EnrollmentKey identifies an enrollment.
type EnrollmentKey struct{ Role, Name string }
