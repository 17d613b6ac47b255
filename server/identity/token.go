package identity

import (
	"cmp"
	"context"
	"crypto/x509"
	"fmt"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"
	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// Algorithm signs all tokens. It is the one algorithm that every OpenID Connect verifier must support.
const Algorithm = jose.RS256

// clockSkew is how far a token's nbf claim lies in the past, so that a verifier with a slow clock accepts a new token.
const clockSkew = time.Minute

// Claims is the content of a token. The names match Nomad's.
type Claims struct {
	jwt.Claims
	Namespace string `json:"nomad_namespace"`
	JobID     string `json:"nomad_job_id"` // for a dispatched or periodic job, the ID of its parent
	AllocID   string `json:"nomad_allocation_id"`
	Task      string `json:"nomad_task,omitempty"`
	Service   string `json:"nomad_service,omitempty"`

	VaultRole      string `json:"vault_role,omitempty"`
	VaultNamespace string `json:"vault_namespace,omitempty"`
}

// Sign returns a token for the named identity of a task or service, the ID of the key that signed it, and its lifetime.
// The lifetime is 0 if the token does not expire. The caller must check who may have the token.
func (k *Keyring) Sign(
	ctx context.Context, alloc *cluster.Allocation, task, name string,
) (token, keyID string, ttl time.Duration, err error) {
	claims, ttl, err := k.claims(alloc, task, name)
	if err != nil {
		return "", "", 0, err
	}
	keyID, s, err := k.openActive(ctx)
	if err != nil {
		return "", "", 0, err
	}
	now := time.Now()
	claims.IssuedAt = jwt.NewNumericDate(now)
	claims.NotBefore = jwt.NewNumericDate(now.Add(-clockSkew))
	if ttl > 0 {
		claims.Expiry = jwt.NewNumericDate(now.Add(ttl + time.Second - 1)) // rounded up to a whole second
	}
	key := jose.SigningKey{Algorithm: Algorithm, Key: jose.JSONWebKey{Key: s.signer, KeyID: keyID}}
	signer, err := jose.NewSigner(key, new(jose.SignerOptions).WithType("JWT"))
	if err != nil {
		return "", "", 0, err
	}
	token, err = jwt.Signed(signer).Claims(claims).Serialize()
	return token, keyID, ttl, err
}

// claims returns the claims that do not depend on the time, and the identity's TTL.
func (k *Keyring) claims(alloc *cluster.Allocation, task, name string) (*Claims, time.Duration, error) {
	snap := k.snapshot()
	job := snap.JobOf(alloc)
	node := snap.Node(nil, alloc.NodeID)
	if job == nil || node == nil {
		return nil, 0, cluster.Errorf(cluster.CodeNotFound, "the job or node of allocation %s no longer exists", alloc.ID)
	}
	group := job.Group(alloc.TaskGroup)
	c := &Claims{Namespace: alloc.Namespace, JobID: cmp.Or(job.ParentID, job.ID), AllocID: alloc.ID}
	var w *cluster.WorkloadIdentity
	for _, s := range group.AllServices() {
		if s.Identity != nil && s.TaskName == task && s.IdentityName() == name {
			w = s.Identity
			c.Service = (&cluster.ServiceScope{Node: node, Job: job, Alloc: alloc, Task: task}).Name(s)
		}
	}
	if t := group.Task(task); w == nil && t != nil {
		w = t.LookupIdentity(name)
		c.Task = task
		if t.IsVaultIdentity(name) {
			c.VaultRole = t.Vault.Role
			c.VaultNamespace = t.Vault.Namespace
		}
	}
	if w == nil {
		return nil, 0, cluster.Errorf(cluster.CodeNotFound, "task %.140q has no identity %.140q", task, name)
	}
	c.ID = uuid.NewString()
	c.Issuer = k.cfg.Issuer
	c.Audience = w.Audience
	workload := cmp.Or(c.Service, c.Task)
	c.Subject = strings.Join([]string{k.cfg.Region, c.Namespace, c.JobID, alloc.TaskGroup, workload, name}, ":")
	return c, w.TTL, nil
}

// IsToken reports whether a secret has the form of a JWT rather than that of an ACL token.
func IsToken(secret string) bool { return strings.Count(secret, ".") == 2 }

func rejected(format string, args ...any) error {
	return cluster.Errorf(cluster.CodeForbidden, "Permission denied: the workload identity token "+format, args...)
}

// Verify checks that a token is meant for the API and belongs to a live allocation. It returns the token's claims and
// the allocation. It needs no KEK.
func Verify(snap *state.Snapshot, token string, now time.Time) (*Claims, *cluster.Allocation, error) {
	parsed, err := jwt.ParseSigned(token, []jose.SignatureAlgorithm{Algorithm})
	if err != nil {
		return nil, nil, rejected("is not a JWT signed with %s", Algorithm)
	}
	keyID := parsed.Headers[0].KeyID
	key := snap.RootKey(nil, keyID)
	if key == nil {
		return nil, nil, rejected("was signed by key %.40q, which was removed or belongs to another region: "+
			"read the renewed token from its file, or restart the task", keyID)
	}
	public, err := x509.ParsePKCS1PublicKey(key.PublicKey)
	if err != nil {
		return nil, nil, fmt.Errorf("root key %s: %w", keyID, err)
	}
	c := new(Claims)
	if err := parsed.Claims(public, c); err != nil {
		return nil, nil, rejected("has an invalid signature")
	}
	if c.Expiry != nil && !now.Before(c.Expiry.Time()) {
		return nil, nil, rejected(`expired at %s: read the renewed token from its file, or set change_mode = "restart"`,
			c.Expiry.Time().UTC().Format(time.RFC3339))
	}
	// Without this check, any system that received a token could use it here.
	if !c.Audience.Contains(cluster.APIAudience) {
		return nil, nil, rejected("is not for the audience %q: use the task's default identity", cluster.APIAudience)
	}
	alloc := snap.Alloc(nil, c.AllocID)
	if alloc == nil || alloc.ClientTerminal() {
		return nil, nil, rejected("belongs to allocation %s, which has ended", c.AllocID)
	}
	return c, alloc, nil
}

// PublicKeys returns the JSON Web Key Set of the given keys.
func PublicKeys(keys []*cluster.RootKey) (*jose.JSONWebKeySet, error) {
	set := &jose.JSONWebKeySet{Keys: []jose.JSONWebKey{}}
	for _, key := range keys {
		public, err := x509.ParsePKCS1PublicKey(key.PublicKey)
		if err != nil {
			return nil, fmt.Errorf("root key %s: %w", key.KeyID, err)
		}
		set.Keys = append(set.Keys, jose.JSONWebKey{Key: public, KeyID: key.KeyID, Algorithm: string(Algorithm), Use: "sig"})
	}
	return set, nil
}
