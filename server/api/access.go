package api

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/server/api/internal/access"
	"github.com/rxvision/rxvision/server/api/internal/auth"
	"github.com/rxvision/rxvision/server/api/internal/endpoint"
)

// ACL configures access control.
type ACL struct {
	// Enabled requires every request to be permitted by its token or by the anonymous policy. If it is false,
	// everything is allowed and the ACL routes report that ACLs are disabled.
	Enabled bool
	// MinTokenTTL and MaxTokenTTL limit the lifetime of expiring tokens. Zero selects Nomad's defaults of 1 minute and
	// 24 hours.
	MinTokenTTL, MaxTokenTTL time.Duration
	// BootstrapReset returns what an operator has written to allow another ACL bootstrap, or "". That is the reset
	// index, as in Nomad, or the hash of the only secret to accept. If BootstrapReset is nil, resets are disabled.
	BootstrapReset func() string
}

const (
	defaultMinTokenTTL = time.Minute
	defaultMaxTokenTTL = 24 * time.Hour
)

// may reports whether the caller has capability c in the namespace or on the named object.
func (r *request) may(c acl.Capability, namespace, name string) bool {
	return r.caller.ACL.Allow(c, namespace, name)
}

// visibility returns a predicate that reports whether the caller has capability c in a namespace.
func (r *request) visibility(c acl.Capability) func(namespace string) bool {
	return r.namespaceFilter(func(namespace string) bool { return r.may(c, namespace, "") })
}

// namespaceFilter wraps a predicate so that its result is cached per namespace, and sets r.filtered. Every handler
// that lists across namespaces must call namespaceFilter; see checkFiltered.
func (r *request) namespaceFilter(may func(namespace string) bool) func(namespace string) bool {
	r.filtered = true
	if r.caller.ACL.IsManagement() {
		return func(string) bool { return true }
	}
	cache := map[string]bool{}
	return func(namespace string) bool {
		permitted, ok := cache[namespace]
		if !ok {
			permitted = may(namespace)
			cache[namespace] = permitted
		}
		return permitted
	}
}

// filterAllowed keeps an item only if the caller satisfies the route's access rule in the item's namespace.
func filterAllowed[T any](r *request, items []T, namespaceOf func(T) string) []T {
	may := r.namespaceFilter(func(namespace string) bool { return r.allow(namespace, "") == nil })
	if r.caller.ACL.IsManagement() {
		return items
	}
	return filter(items, func(v T) bool { return may(namespaceOf(v)) })
}

// checkNamespace rejects the wildcard namespace "*" on routes that are authorized against a single namespace.
func (r *request) checkNamespace() error {
	if r.namespace == cluster.AllNamespaces && (r.access.Scope == access.Request || r.access.Scope == access.Variable) {
		return badRequest("namespace=* is only valid for lists: specify a single namespace")
	}
	return nil
}

// checkFiltered returns an error if a handler listed all namespaces without filtering its results. Such a route admits
// any caller that has access to at least one namespace, so unfiltered results could reveal the other namespaces.
func (r *request) checkFiltered() error {
	listsAll := r.namespace == cluster.AllNamespaces && r.access.Scope == access.Anywhere && isNamespaced(r.access)
	if listsAll && !r.filtered {
		return fmt.Errorf("%s %s listed all namespaces without an access decision for each", r.Method, r.URL.Path)
	}
	return nil
}

// filterVisible returns the items from namespaces in which the caller has capability c.
func filterVisible[T any](r *request, c acl.Capability, items []T, namespaceOf func(T) string) []T {
	visible := r.visibility(c)
	if r.caller.ACL.IsManagement() {
		return items
	}
	return filter(items, func(v T) bool { return visible(namespaceOf(v)) })
}

// allowIn authorizes a route with access.Body. The handler calls it after decoding the body.
func (r *request) allowIn(namespace string) error {
	r.bodyChecked = true
	r.bodyNamespace = namespace
	return r.allow(namespace, r.params["path"]) // only variables have a path
}

// allow returns a refusal unless the caller satisfies the route's access rule.
func (r *request) allow(namespace, name string) error {
	if task := r.caller.Task; r.access.Tasks && task != nil && namespace == task.Namespace {
		return nil
	}
	return r.satisfied(namespace, name, func(c acl.Capability) bool { return r.may(c, namespace, name) })
}

// allowSomewhere is like allow, but accepts the capabilities in any namespace and on any object.
func (r *request) allowSomewhere() error {
	return r.satisfied(r.query.Get("namespace"), r.params["path"], r.caller.ACL.AllowSome)
}

// satisfied checks the route's access rule. The namespace and the name serve only to word the refusal.
func (r *request) satisfied(namespace, name string, holds func(acl.Capability) bool) error {
	var missing []acl.Capability // one of each alternative
	for _, set := range r.access.AnyOf {
		i := slices.IndexFunc(set, func(c acl.Capability) bool { return !holds(c) })
		if i < 0 {
			return nil
		}
		missing = append(missing, set[i])
	}

	if !r.knows(namespace) {
		namespace = ""
	}
	var lacks []string
	for _, c := range missing {
		lacks = append(lacks, r.caller.ACL.Lack(c, namespace, name))
	}
	text := strings.Join(lacks, ", or ")
	if r.caller.Token == nil && r.caller.Task == nil {
		text += "; the request has no token: see `rxvision login`"
	}
	return endpoint.Denied(text)
}

// knows reports whether a refusal may name a namespace: the caller has named it, or has rights in it. The namespace of
// another tenant's object stays hidden, even if the caller has guessed it.
func (r *request) knows(namespace string) bool {
	ofObject := []access.Scope{access.Alloc, access.Eval, access.Deployment, access.Owner}
	named := slices.Contains([]string{r.namespace, r.bodyNamespace, r.params["name"]}, namespace)
	return r.may(acl.AnyInNamespace, namespace, "") || (named && !slices.Contains(ofObject, r.access.Scope))
}

// authorize authenticates the caller and checks the route's access rule. If the URL names an object that does not
// exist, the rule is checked in the request's namespace.
func (s *Server) authorize(r *request) (err error) {
	r.caller = auth.Identity{ACL: acl.All}
	if !s.cfg.ACL.Enabled || r.access.Scope == access.Open {
		return s.checkTaskAPI(r)
	}
	if s.holdsBackupKey(r) {
		return nil
	}
	if r.caller, err = s.identify(r); err != nil {
		return err
	}
	if r.caller.ACL.IsManagement() {
		return nil
	}
	namespace := s.targetNamespace(r)
	switch r.access.Scope {
	case access.Own, access.Visible:
		return nil
	case access.Region:
		return r.allow("", "")
	case access.Request:
		return r.allow(namespace, r.params["model"]) // few routes name a model
	case access.Alloc, access.Eval, access.Deployment, access.Namespace:
		return r.allow(namespace, "")
	case access.Variable:
		return r.allow(namespace, r.params["path"])
	case access.Anywhere:
		if namespace != "" {
			return r.allow(namespace, "")
		}
		return r.allowSomewhere()
	case access.Body:
		return r.allowSomewhere()
	case access.Pool:
		return r.allow("", r.params["pool"])
	case access.Model:
		return r.allow("", r.params["model"])
	case access.Owner:
		// A model without an owner is checked against the empty namespace, so only a policy for "*" grants access.
		return r.allow(namespace, r.params["model"])
	case access.Artifact:
		return s.allowArtifact(r)
	case access.Invalid, access.Open:
	}
	return fmt.Errorf("route %s has no access decision", r.URL.Path)
}

// checkTaskAPI requires a valid token for a request from a task's API socket, even if the route or the region would
// accept any caller.
func (s *Server) checkTaskAPI(r *request) error {
	if r.Header.Get(cluster.TaskAPIHeader) == "" {
		return nil
	}
	_, err := s.identify(r)
	return err
}

// targetNamespace returns the namespace in which the caller needs the route's capability. It returns "" unless the
// request targets exactly one namespace. It also returns "" if the namespace is in a request body that has not been
// read yet.
func (s *Server) targetNamespace(r *request) string {
	switch r.access.Scope {
	case access.Request, access.Variable:
		return r.namespace
	case access.Anywhere:
		if r.namespace != cluster.AllNamespaces && isNamespaced(r.access) {
			return r.namespace
		}
	case access.Alloc, access.Eval, access.Deployment:
		if namespace, ok := s.namespaceOf(r.access.Scope, r.params["id"]); ok {
			return namespace
		}
		return r.namespace
	case access.Namespace:
		return r.params["name"]
	case access.Body:
		return r.bodyNamespace
	case access.Owner:
		if m := s.snapshot().Model(nil, r.params["model"]); m != nil {
			return m.Namespace
		}
	case access.Invalid, access.Open, access.Own, access.Visible, access.Region,
		access.Pool, access.Model, access.Artifact:
	}
	return ""
}

// namespaceOf returns the namespace of the object with the given ID. It accepts the same ID formats as the handlers. A
// handler that looks up the object again must call r.allow again, because the state may have changed in between.
func (s *Server) namespaceOf(scope access.Scope, id string) (string, bool) {
	snap := s.cfg.Store.State().Snapshot()
	for _, id := range []string{id, hyphenate(strings.ToLower(strings.ReplaceAll(id, "-", "")))} {
		switch scope {
		case access.Alloc:
			if a := snap.Alloc(nil, id); a != nil {
				return a.Namespace, true
			}
		case access.Eval:
			if e := snap.Eval(nil, id); e != nil {
				return e.Namespace, true
			}
		case access.Deployment:
			if d := snap.Deployment(nil, id); d != nil {
				return d.Namespace, true
			}
		}
	}
	return "", false
}

// allowArtifact checks that the artifact belongs to a model that the caller may read. A caller that may read some
// models, but none that contains the artifact, gets a not-found error.
func (s *Server) allowArtifact(r *request) error {
	if err := r.allowSomewhere(); err != nil {
		return err
	}
	snap := s.cfg.Store.State().Snapshot()
	digest := r.params["digest"]
	for _, m := range snap.Models(nil) {
		hasArtifact := func(v *cluster.ModelVersion) bool { return v.Holds(digest) }
		if r.allow("", m.Name) == nil && slices.ContainsFunc(snap.ModelVersions(nil, m.Name), hasArtifact) {
			return nil
		}
	}
	return notFound("artifact %s not found in any model that you may read", errtext.Clip(digest))
}

// isNamespaced reports whether a list route requires capabilities that are granted per namespace. Requests to such a
// route can target a single namespace.
func isNamespaced(a access.Rule) bool {
	return !strings.Contains(string(a.AnyOf[0][0]), ":")
}

// identify authenticates the caller. A new token may not have been replicated to this server yet, so the server
// catches up with the leader before rejecting an unknown token.
func (s *Server) identify(r *request) (auth.Identity, error) {
	secret := acl.Secret(r.Header)
	if secret == "" && r.Header.Get(cluster.TaskAPIHeader) != "" {
		return auth.Identity{}, errNeedsToken
	}
	return s.auth.Authenticate(secret, func() error { return s.catchUp(r) })
}

// identifyLocally is like identify, but never waits for the leader.
func (s *Server) identifyLocally(r *request) (auth.Identity, error) {
	return s.auth.Authenticate(acl.Secret(r.Header), func() error { return errDenied })
}

// checkServe rejects a job unless the caller may serve all of its models, and read their features. The check
// matters because the job's replicas will receive the requests for those models.
func (r *request) checkServe(snap *state.Snapshot, j *cluster.Job) error {
	problems := []error{r.checkReadFeatures(j)}
	for _, g := range j.TaskGroups {
		for _, t := range g.Tasks {
			problems = append(problems, r.checkSteps(snap, g, t))
			if t.Model != nil && !r.may(acl.ModelServe, "", t.Model.Name) {
				problems = append(problems,
					cluster.Errorf(cluster.CodeForbidden,
						"Permission denied: task %s of group %s serves model %q, which needs %s",
						t.Name, g.Name, t.Model.Name, acl.ModelServe))
			}
			if t.MountsModel() && !r.mayReadModel(t.Model.Name) { // unlike a worker, the task runs the job's own code
				problems = append(problems,
					cluster.Errorf(cluster.CodeForbidden,
						"Permission denied: task %s of group %s gets the files of model %q, which needs %s",
						t.Name, g.Name, t.Model.Name, acl.ModelRead))
			}
		}
	}
	return errors.Join(problems...)
}

// checkServeRegistered calls checkServe on the existing job named in the URL path. It is used for requests that add
// replicas or child jobs. A missing job is not an error here; the state machine reports it later.
func (s *Server) checkServeRegistered(r *request) error {
	if r.caller.ACL.IsManagement() {
		return nil
	}
	if err := s.catchUp(r); err != nil {
		return err
	}
	snap := s.snapshot()
	j := snap.Job(nil, r.jobKey())
	if j == nil {
		return nil
	}
	return r.checkServe(snap, j)
}
