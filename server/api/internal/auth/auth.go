// Package auth turns an ACL token or a workload identity token into the caller's identity and permissions. What each
// route requires is decided in package api.
package auth

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/server/identity"
	"github.com/rxvision/rxvision/server/people"
)

// ErrTokenNotFound is returned for an unknown or expired token.
var ErrTokenNotFound = cluster.Errorf(cluster.CodeForbidden, "ACL token not found")

// Store provides the state that holds tokens and policies.
type Store interface {
	// State returns the current state. A restore replaces it.
	State() *state.State
}

// Identity is the sender of a request.
type Identity struct {
	Token *cluster.ACLToken // nil if the caller is anonymous or a task, or access control is off
	ACL   *acl.ACL
	Name  string // the token's holder, or the submitter of the task's job; it grants nothing

	Policies []string         // names of the policies in ACL
	Task     *identity.Claims // nil unless the caller is a task
	workload *cluster.JobACL  // likewise
}

// Authenticator looks up tokens and caches their compiled policies. It is safe for concurrent use.
type Authenticator struct {
	store    Store
	compiled atomic.Pointer[stateCache]
}

// stateCache holds the ACLs compiled from one state.State. Entries are keyed by policy name and modify index. The
// cache is discarded after a snapshot restore, because the same key may then identify a different policy.
type stateCache struct {
	state *state.State
	acls  acl.Cache
}

// New returns an Authenticator for the tokens in store.
func New(store Store) *Authenticator { return &Authenticator{store: store} }

// Authenticate returns the identity for a secret; the empty secret is anonymous. If the token is unknown,
// Authenticate calls catchUp to bring the state up to date and retries once.
func (a *Authenticator) Authenticate(secret string, catchUp func() error) (Identity, error) {
	if secret == "" {
		return a.identity(nil, []string{cluster.ACLAnonymousPolicy})
	}
	if identity.IsToken(secret) {
		return a.task(secret, catchUp)
	}
	token := a.lookup(secret)
	if token == nil {
		if err := catchUp(); err != nil {
			return Identity{}, err
		}
		token = a.lookup(secret)
	}
	return a.ofToken(token)
}

// Submitter returns what Recall needs to find the caller again.
func (id *Identity) Submitter() cluster.Submitter {
	if id.Token != nil {
		return cluster.Submitter{AccessorID: id.Token.AccessorID}
	}
	return cluster.Submitter{Task: id.workload}
}

// Recall returns the present identity of an earlier caller. A task keeps its job's policies after it has ended.
func (a *Authenticator) Recall(s cluster.Submitter) (Identity, error) {
	snap := a.store.State().Snapshot()
	switch {
	case s.AccessorID != "":
		return a.ofToken(snap.ACLToken(nil, s.AccessorID))
	case s.Task != nil:
		return a.identity(nil, snap.WorkloadPolicies(*s.Task))
	}
	return a.Authenticate("", nil)
}

// ofToken returns the identity for an ACL token, which may be nil.
func (a *Authenticator) ofToken(token *cluster.ACLToken) (Identity, error) {
	if token == nil || token.Expired(time.Now().UnixNano()) {
		return Identity{}, ErrTokenNotFound
	}
	snap := a.store.State().Snapshot()
	switch {
	case token.Type == cluster.ACLTokenManagement:
		return Identity{Token: token, ACL: acl.All, Name: token.Holder()}, nil
	case token.Key != nil:
		rights, err := compile([]*cluster.ACLPolicy{{Rules: people.KeyRules(snap, token)}})
		return Identity{Token: token, ACL: rights, Policies: token.Policies}, err
	}
	id, err := a.identity(token, snap.TokenPolicies(token))
	id.Name = token.Holder()
	return id, err
}

func (a *Authenticator) lookup(secret string) *cluster.ACLToken {
	return a.store.State().Snapshot().ACLTokenBySecret(nil, acl.HashSecret(secret))
}

// task returns the identity for a workload identity token. A task holds the policies that are attached to it, and may
// read its own variables.
func (a *Authenticator) task(token string, catchUp func() error) (Identity, error) {
	claims, alloc, err := identity.Verify(a.store.State().Snapshot(), token, time.Now())
	if err != nil { // this server may not know the key or the allocation yet
		if err := catchUp(); err != nil {
			return Identity{}, err
		}
		if claims, alloc, err = identity.Verify(a.store.State().Snapshot(), token, time.Now()); err != nil {
			return Identity{}, err
		}
	}
	task := cluster.JobACL{Namespace: claims.Namespace, JobID: claims.JobID, Group: alloc.TaskGroup, Task: claims.Task}
	id, err := a.identity(nil, a.store.State().Snapshot().WorkloadPolicies(task))
	if err != nil {
		return Identity{}, err
	}
	if job := a.store.State().Snapshot().JobOf(alloc); job != nil {
		id.Name = job.Submitter
	}
	id.Task = claims
	id.workload = &task
	id.ACL = id.ACL.ForTask(task.Namespace, task.JobID, task.Group, task.Task)
	return id, nil
}

// identity returns an Identity with the permissions of the named policies.
func (a *Authenticator) identity(token *cluster.ACLToken, names []string) (Identity, error) {
	st := a.store.State()
	cache := a.compiled.Load()
	if cache == nil || cache.state != st {
		cache = &stateCache{state: st}
		a.compiled.Store(cache)
	}
	policies := policiesOf(st.Snapshot(), names)
	var key []byte
	for _, p := range policies {
		key = strconv.AppendUint(append(append(key, p.Name...), '@'), p.ModifyIndex, 10)
		key = append(key, ' ')
	}
	compiled, err := cache.acls.Get(string(key), func() (*acl.ACL, error) { return compile(policies) })
	return Identity{Token: token, ACL: compiled, Policies: names}, err
}

func compile(policies []*cluster.ACLPolicy) (*acl.ACL, error) {
	var parsed []*acl.Policy
	for _, p := range policies {
		rules, err := acl.Parse(p.Rules)
		if err != nil {
			return nil, fmt.Errorf("ACL policy %s cannot be read by this version of rxvision: %w", p.Name, err)
		}
		parsed = append(parsed, rules)
	}
	return acl.Compile(parsed...), nil
}

// policiesOf returns the named policies that exist, sorted by name and without duplicates.
func policiesOf(snap *state.Snapshot, names []string) []*cluster.ACLPolicy {
	var out []*cluster.ACLPolicy
	for _, name := range names {
		if p := snap.ACLPolicy(nil, name); p != nil {
			out = append(out, p)
		}
	}
	slices.SortFunc(out, func(a, b *cluster.ACLPolicy) int { return cmp.Compare(a.Name, b.Name) })
	return slices.CompactFunc(out, func(a, b *cluster.ACLPolicy) bool { return a.Name == b.Name })
}
