package api

import (
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/server/api/internal/auth"
	"github.com/rxvision/rxvision/server/api/internal/query"
	"github.com/rxvision/rxvision/server/people"
)

// ifACL wraps the handler of an ACL route so that it fails when ACLs are disabled.
func ifACL(handle handlerFunc) handlerFunc {
	return func(s *Server, r *request) (any, error) {
		if !s.cfg.ACL.Enabled {
			return nil, errNoACL
		}
		return handle(s, r)
	}
}

// policyStub is a policy in a list.
type policyStub struct {
	Name, Description        string
	JobACL                   *cluster.JobACL
	Hash                     string
	CreateIndex, ModifyIndex uint64
}

func stubOfPolicy(p *cluster.ACLPolicy) *policyStub {
	content := []string{p.Name, p.Description, p.Rules}
	if j := p.JobACL; j != nil {
		content = append(content, j.Namespace, j.JobID, j.Group, j.Task)
	}
	return &policyStub{
		Name: p.Name, Description: p.Description, JobACL: p.JobACL, Hash: digest(content...),
		CreateIndex: p.CreateIndex, ModifyIndex: p.ModifyIndex,
	}
}

// digest returns the hash that clients use to compare two versions of a record.
func digest(parts ...string) string {
	h := sha256.New()
	for _, part := range parts {
		fmt.Fprintf(h, "%d:%s", len(part), part)
	}
	return base64.StdEncoding.EncodeToString(h.Sum(nil))
}

// policy is the API representation of an ACL policy.
type policy struct {
	*policyStub
	Rules     string
	RulesJSON *rulesJSON
}

type rulesJSON struct {
	*acl.Policy
	ExtraKeysHCL []string
	Raw          string
}

func (s *Server) listPolicies(r *request) (any, error) {
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		list := snap.ACLPolicies(ws, r.opts.Prefix)
		if !r.caller.ACL.IsManagement() {
			list = filter(list, func(p *cluster.ACLPolicy) bool { return slices.Contains(r.caller.Policies, p.Name) })
		}
		return query.List[*cluster.ACLPolicy]{
			Items:  list,
			Index:  snap.Index(ws, state.TableACLPolicies),
			Order:  query.ByName(func(p *cluster.ACLPolicy) string { return p.Name }),
			Render: func(p *cluster.ACLPolicy) any { return stubOfPolicy(p) },
		}.Page(r.opts)
	})
}

func (s *Server) ownPolicies(r *request) (any, error) {
	anonymous := r.caller.Token == nil && r.caller.Task == nil
	if anonymous && s.cfg.Store.State().Snapshot().ACLPolicy(nil, cluster.ACLAnonymousPolicy) == nil {
		return nil, errNeedsToken
	}
	return s.listPolicies(r)
}

func (s *Server) readPolicy(r *request) (any, error) {
	name := r.params["name"]
	if !r.caller.ACL.IsManagement() && !slices.Contains(r.caller.Policies, name) {
		return nil, errNeedsManagement
	}
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		p := snap.ACLPolicy(ws, name)
		if p == nil {
			return missing(snap, ws, state.TableACLPolicies, "ACL policy not found")
		}
		rules, err := acl.Parse(p.Rules)
		if err != nil {
			return query.Result{
				Index: p.ModifyIndex,
				Err:   fmt.Errorf("ACL policy %s cannot be read by this version of rxvision: %w", name, err),
			}
		}
		return query.Result{
			Body:  &policy{stubOfPolicy(p), p.Rules, &rulesJSON{Policy: rules, Raw: p.Rules}},
			Index: p.ModifyIndex,
		}
	})
}

func (s *Server) putPolicy(r *request) (any, error) {
	var req nomad.ACLPolicy
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	if req.Name != r.params["name"] {
		return nil, badRequest("ACL policy name does not match request path")
	}
	p := &cluster.ACLPolicy{Name: req.Name, Description: req.Description, Rules: req.Rules}
	if req.JobACL != nil && *req.JobACL != (nomad.JobACL{}) {
		p.JobACL = (*cluster.JobACL)(req.JobACL)
	}
	var problems []string
	if _, err := acl.Parse(p.Rules); err != nil {
		problems = append(problems, "failed to parse rules: "+strings.ReplaceAll(err.Error(), "\n", "\n\t  "))
	}
	if err := validationError("policy", append(problems, p.Problems()...)); err != nil {
		return nil, err
	}
	return s.commit(r, &state.UpsertACLPolicies{Policies: []*cluster.ACLPolicy{p}})
}

// validationError combines the problems of a single record into an error in Nomad's format. It returns nil if there
// are none.
func validationError(kind string, problems []string) error {
	if len(problems) == 0 {
		return nil
	}
	noun := "errors"
	if len(problems) == 1 {
		noun = "error"
	}
	return badRequest("%s 0 invalid: %d %s occurred:\n\t* %s\n\n",
		kind, len(problems), noun, strings.Join(problems, "\n\t* "))
}

// commit applies a command. The response contains only the command's log index.
func (s *Server) commit(r *request, cmd state.Command) (any, error) {
	res, err := s.cfg.Store.Apply(r.Context(), cmd)
	if err != nil {
		return nil, err
	}
	return &response{index: res.Index}, nil
}

func (s *Server) deletePolicy(r *request) (any, error) {
	return s.commit(r, &state.DeleteACLPolicies{Names: []string{r.params["name"]}})
}

// tokenStub is a token in a list.
type tokenStub struct {
	AccessorID, Name, Type   string
	Policies                 []string
	Roles                    []nomad.ACLTokenRoleLink
	Global                   bool
	Hash                     string
	CreateTime               cluster.Time
	ExpirationTime           cluster.Time
	CreateIndex, ModifyIndex uint64
}

// aclToken is the API representation of an ACL token. SecretID is empty if the secret is unknown; see secretOf.
type aclToken struct {
	*tokenStub
	ExpirationTTL string
	SecretID      string
}

func stubOfToken(snap *state.Snapshot, t *cluster.ACLToken) *tokenStub {
	return &tokenStub{
		AccessorID: t.AccessorID, Name: t.Name, Type: t.Type, Policies: t.Policies, Global: t.Global,
		Hash:       digest(slices.Concat([]string{t.Name, t.Type, fmt.Sprint(t.Global)}, t.Policies, t.Roles)...),
		Roles:      roleLinks(snap, t),
		CreateTime: cluster.Time(t.CreateTime), ExpirationTime: cluster.Time(t.ExpirationTime),
		CreateIndex: t.CreateIndex, ModifyIndex: t.ModifyIndex,
	}
}

func showToken(snap *state.Snapshot, t *cluster.ACLToken, secret string) *aclToken {
	return &aclToken{tokenStub: stubOfToken(snap, t), SecretID: secret, ExpirationTTL: durationText(t.ExpirationTTL)}
}

// secretOf returns the secret of a token that the caller may read: its own, or any token for a manager. Only the
// secrets of tokens from createToken are stored. For other tokens, and without the root key, the result is "".
func (s *Server) secretOf(r *request, snap *state.Snapshot, accessor string) string {
	if t := r.caller.Token; t != nil && t.AccessorID == accessor {
		return acl.Secret(r.Header)
	}
	sealed := snap.SealedSecret(cluster.TokenOwner(accessor))
	if sealed == nil || s.cfg.Keyring == nil {
		return ""
	}
	secret, _ := s.cfg.Keyring.Unseal(snap, sealed) // the keyring logs a missing key
	return secret
}

func (s *Server) listTokens(r *request) (any, error) {
	prefix, err := r.idPrefix("acl token")
	if err != nil {
		return nil, err
	}
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		return query.List[*cluster.ACLToken]{
			Items: snap.ACLTokens(ws, prefix),
			Index: snap.Index(ws, state.TableACLTokens),
			Order: query.ByIndex(func(t *cluster.ACLToken) (uint64, string) {
				return t.CreateIndex, t.AccessorID
			}),
			Render: func(t *cluster.ACLToken) any { return stubOfToken(snap, t) },
		}.Page(r.opts)
	})
}

// anonymous is the placeholder token for unauthenticated requests.
var anonymous = &cluster.ACLToken{
	AccessorID: "anonymous", Name: "Anonymous Token", Type: cluster.ACLTokenClient,
	Policies: []string{cluster.ACLAnonymousPolicy},
}

// aclsDisabled is the placeholder token of a region without access control. Clients recognize its accessor ID.
var aclsDisabled = &cluster.ACLToken{
	AccessorID: "acls-disabled", Name: "ACLs disabled token", Type: cluster.ACLTokenClient,
}

func (s *Server) ownToken(r *request) (any, error) {
	if r.caller.Task != nil {
		return nil, notFound("a workload identity is not an ACL token: read /v1/acl/policy/self for its policies")
	}
	if r.caller.Token == nil {
		return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
			body := showToken(snap, anonymous, "")
			if !s.cfg.ACL.Enabled {
				body = showToken(snap, aclsDisabled, aclsDisabled.AccessorID)
			}
			return query.Result{Body: body, Index: snap.Index(ws, state.TableACLTokens)}
		})
	}
	return s.tokenOf(r, r.caller.Token.AccessorID)
}

func (s *Server) readToken(r *request) (any, error) {
	own := r.caller.Token != nil && r.caller.Token.AccessorID == r.params["accessor"]
	if !own && !r.caller.ACL.IsManagement() {
		return nil, errNeedsManagement
	}
	id, err := fullUUID(r.params["accessor"], "acl token")
	if err != nil {
		return nil, err
	}
	return s.tokenOf(r, id)
}

func (s *Server) tokenOf(r *request, accessor string) (any, error) {
	return s.read(r, func(snap *state.Snapshot, ws state.WatchSet) query.Result {
		t := snap.ACLToken(ws, accessor)
		if t == nil {
			return missing(snap, ws, state.TableACLTokens, auth.ErrTokenNotFound.Text)
		}
		return query.Result{Body: showToken(snap, t, s.secretOf(r, snap, accessor)), Index: t.ModifyIndex}
	})
}

func (s *Server) bootstrapACL(r *request) (any, error) {
	var req struct{ BootstrapSecret string }
	if err := r.decode(&req); err != nil && !errors.Is(err, errEmpty) {
		return nil, err
	}
	secret := req.BootstrapSecret
	if secret == "" {
		secret = uuid.NewString()
	} else if full, err := uuidPrefix(secret, "bootstrap secret"); err != nil || full != secret || len(full) != uuidLen {
		return nil, badRequest("invalid acl token") // clients compare this text
	}
	cmd := &state.BootstrapACL{Token: &cluster.ACLToken{
		AccessorID: uuid.NewString(), SecretHash: acl.HashSecret(secret), Name: people.FirstTokenName,
		Type:   cluster.ACLTokenManagement,
		Global: true, CreateTime: time.Now().UnixNano(),
	}}
	if s.cfg.ACL.BootstrapReset != nil {
		reset := s.cfg.ACL.BootstrapReset()
		if reset == cmd.Token.SecretHash {
			return s.replaceFirstToken(r, cmd, secret)
		}
		cmd.ResetIndex, _ = strconv.ParseUint(reset, 10, 64) // the refusal names the right index
	}
	return s.commitToken(r, cmd, cmd.Token, secret)
}

// replaceFirstToken bootstraps again, and deletes the tokens of earlier bootstraps.
func (s *Server) replaceFirstToken(r *request, cmd *state.BootstrapACL, secret string) (any, error) {
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	cmd.ResetIndex = s.snapshot().ACLBootstrapIndex(nil)
	out, err := s.commitToken(r, cmd, cmd.Token, secret)
	if err != nil {
		return nil, err
	}
	return out, s.peopleAPI.Directory.RetireFirstTokens(r.Context(), cmd.Token)
}

// commitToken applies a command that creates a token and responds with that token.
func (s *Server) commitToken(r *request, cmd state.Command, token *cluster.ACLToken, secret string) (any, error) {
	res, err := s.cfg.Store.Apply(r.Context(), cmd)
	if err != nil {
		return nil, err
	}
	r.object = token.AccessorID
	t := *token
	t.CreateIndex = res.Index
	t.ModifyIndex = res.Index
	return &response{body: showToken(s.cfg.Store.State().Snapshot(), &t, secret), index: res.Index}, nil
}

func (s *Server) createToken(r *request) (any, error) {
	var req nomad.ACLToken
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	if req.AccessorID != "" {
		return s.changeToken(r, &req)
	}
	roles, err := s.roleIDs(r, req.Roles)
	if err != nil {
		return nil, err
	}
	now := time.Now()
	secret := uuid.NewString()
	token := &cluster.ACLToken{
		AccessorID: uuid.NewString(), SecretHash: acl.HashSecret(secret), Name: req.Name, Type: req.Type,
		Policies: req.Policies, Roles: roles,
		Global: req.Global, CreateTime: now.UnixNano(), ExpirationTTL: int64(req.ExpirationTTL),
	}
	problems := token.Problems()
	if req.ExpirationTime != nil || req.ExpirationTTL != 0 {
		expires := now.Add(req.ExpirationTTL)
		if req.ExpirationTime != nil {
			expires = *req.ExpirationTime
		}
		token.ExpirationTime = expires.UnixNano()
		problems = append(problems, s.lifetimeProblems(req.ExpirationTTL, expires.Sub(now))...)
	}
	if err := validationError("token", problems); err != nil {
		return nil, err
	}
	cmd := &state.UpsertACLTokens{Tokens: []*cluster.ACLToken{token}}
	if keys := s.cfg.Keyring; keys != nil && keys.CanSeal() {
		// Operators must be able to create tokens while the keyring is broken.
		if sealed, err := keys.Seal(r.Context(), cluster.TokenOwner(token.AccessorID), secret); err != nil {
			s.logger(r).Warn("the secret of a new token cannot be read again later",
				"accessor", token.AccessorID, "error", err)
		} else {
			cmd.Secrets = append(cmd.Secrets, sealed)
		}
	}
	return s.commitToken(r, cmd, token, secret)
}

// lifetimeProblems validates the requested lifetime of a token.
func (s *Server) lifetimeProblems(ttl, lifetime time.Duration) (problems []string) {
	if ttl < 0 {
		problems = append(problems, fmt.Sprintf("token expiration TTL '%s' should not be negative", ttl))
	}
	if lifetime < 0 {
		problems = append(problems, "expiration time cannot be before create time")
	}
	if minTTL := s.cfg.ACL.MinTokenTTL; lifetime < minTTL {
		problems = append(problems, fmt.Sprintf("expiration time cannot be less than %s in the future (was %s)",
			minTTL, lifetime))
	}
	if maxTTL := s.cfg.ACL.MaxTokenTTL; lifetime > maxTTL {
		problems = append(problems, fmt.Sprintf("expiration time cannot be more than %s in the future (was %s)",
			maxTTL, lifetime))
	}
	return problems
}

func (s *Server) updateToken(r *request) (any, error) {
	var req nomad.ACLToken
	if err := r.decode(&req); err != nil {
		return nil, err
	}
	if req.AccessorID != r.params["accessor"] {
		return nil, badRequest("ACL token accessor does not match request path")
	}
	return s.changeToken(r, &req)
}

// changeToken updates a token's name, type, policies and roles.
func (s *Server) changeToken(r *request, req *nomad.ACLToken) (any, error) {
	if err := s.catchUp(r); err != nil {
		return nil, err
	}
	roles, err := s.roleIDs(r, req.Roles)
	if err != nil {
		return nil, err
	}
	old := s.cfg.Store.State().Snapshot().ACLToken(nil, req.AccessorID)
	if old == nil {
		return nil, badRequest("cannot find token %s", errtext.Clip(req.AccessorID))
	}
	r.object = old.AccessorID
	token := &cluster.ACLToken{
		AccessorID: old.AccessorID, Name: req.Name, Type: req.Type, Policies: req.Policies, Roles: roles,
		Global: req.Global,
	}
	problems := token.Problems()
	if req.Global != old.Global {
		problems = append(problems, "cannot toggle global mode")
	}
	if req.ExpirationTTL != 0 && int64(req.ExpirationTTL) != old.ExpirationTTL {
		problems = append(problems, "cannot update expiration TTL")
	}
	if req.ExpirationTime != nil && req.ExpirationTime.UnixNano() != old.ExpirationTime {
		problems = append(problems, "cannot update expiration time")
	}
	if err := validationError("token", problems); err != nil {
		return nil, err
	}
	res, err := s.cfg.Store.Apply(r.Context(), &state.UpsertACLTokens{Tokens: []*cluster.ACLToken{token}})
	if err != nil {
		return nil, err
	}
	updated := *old
	updated.Name = token.Name
	updated.Type = token.Type
	updated.Policies = token.Policies
	updated.Roles = token.Roles
	updated.ModifyIndex = res.Index
	snap := s.cfg.Store.State().Snapshot()
	return &response{body: showToken(snap, &updated, s.secretOf(r, snap, old.AccessorID)), index: res.Index}, nil
}

func (s *Server) deleteToken(r *request) (any, error) {
	id, err := fullUUID(r.params["accessor"], "acl token")
	if err != nil {
		return nil, badRequest("token lookup failed: %v", err)
	}
	return s.commit(r, &state.DeleteACLTokens{AccessorIDs: []string{id}})
}
