// Package admission is the gateway's first stage. An [Admitter] decides whether a caller may make a request, and a
// [Reservation] holds the request's part of the memory and of the in-flight slots.
package admission

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/gateway/auth"
	"github.com/rxvision/rxvision/gateway/canary"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/share"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/lru"
)

// Config configures an Admitter. Each limit applies to one client, and zero means unlimited.
type Config struct {
	Authorizer auth.Authorizer // nil if everything is allowed
	Table      func() *routing.Table

	Rate            float64 // requests per second
	Burst, InFlight int
	TokensPerMinute int64
}

// Admitter authorizes requests, applies the limits of each client, and assigns rollouts.
type Admitter struct {
	authorizer auth.Authorizer
	table      func() *routing.Table
	clients    *clientLimiter
	keys       *keyLimiter
}

// New returns an Admitter.
func New(cfg Config) *Admitter {
	return &Admitter{authorizer: cfg.Authorizer, table: cfg.Table, keys: newKeyLimiter(), clients: &clientLimiter{
		rate: cfg.Rate, burst: cfg.Burst, inFlight: cfg.InFlight, perMinute: cfg.TokensPerMinute,
		all: lru.New[string, *clientUsage](maxClients),
	}}
}

// Request describes who asks for what.
type Request struct {
	Route      *route.Route
	Model, Ref string
	Client     string // address
	Arrived    time.Time
}

// Header looks up the headers of a request.
type Header func(name string) string

// A Grant is the result of admission. Pass it to Admitter.Leave when the request ends, even if that was refused.
type Grant struct {
	Model   *routing.Model  // nil if the model is unknown
	Rollout *canary.Rollout // whose canaries should answer, or nil
	Tenant  share.Tenant
	Caller  auth.Caller

	drawn bool // the model has rollouts, and no header chose one
	usage *clientUsage
}

// KeepTogether sends all requests of a sequence or a conversation to one side of a rollout.
func (g *Grant) KeepTogether(ref, id string) {
	if g.drawn {
		g.Rollout = g.Model.AssignSequence(ref, id)
	}
}

// Admit admits a request whose model is known.
func (a *Admitter) Admit(ctx context.Context, r Request, header Header) (g Grant, err error) {
	table := a.table()
	g.Model = table.Models[r.Model]
	if g.Caller, err = a.authorize(ctx, r, header); err != nil {
		return g, err
	}
	if err := a.keys.check(g.Caller, r, true); err != nil {
		return g, err
	}
	identity := r.identity(g.Caller)
	if g.usage, err = a.clients.enter(identity, r.Arrived); err != nil {
		return g, err
	}

	readsFeatures := r.Model == "" && !r.Route.Infers() && slices.Contains(r.Route.Needs, acl.FeatureRead)
	if g.Model == nil && !readsFeatures {
		return g, a.unknownModel(ctx, r.Model, oip.TokenOf(header))
	}
	g.Tenant = a.tenant(table, g.Model, identity)
	if r.Route.Infers() && len(g.Model.Rollouts) > 0 {
		g.Rollout = g.Model.Assign(r.Ref, header)
		g.drawn = g.Rollout == nil || !g.Rollout.Requested(header)
	}
	return g, nil
}

// Leave stops counting a request against its client. Further calls do nothing.
func (a *Admitter) Leave(g *Grant) {
	a.clients.leave(g.usage)
	g.usage = nil
}

// CheckTokens returns an error while the client has used too many tokens of the tenant's language models.
func (a *Admitter) CheckTokens(g Grant) error {
	return a.clients.checkTokens(g.usage, g.Tenant.Name, time.Now())
}

// SpendTokens charges the client for a finished request.
func (a *Admitter) SpendTokens(g Grant, tokens int64) {
	a.clients.spendTokens(g.usage, g.Tenant.Name, tokens)
}

// Precheck decides whether to read a body before Admit, and returns the tenant to charge for it. It counts no request.
func (a *Admitter) Precheck(ctx context.Context, r Request, header Header) (share.Tenant, error) {
	caller, err := a.authorize(ctx, r, header)
	if err != nil {
		return share.Tenant{}, err
	}
	if err := a.keys.check(caller, r, false); err != nil {
		return share.Tenant{}, err
	}
	identity := r.identity(caller)
	table := a.table()
	return a.tenant(table, table.Models[r.Model], identity), a.clients.peek(identity, r.Arrived)
}

// PrecheckAnyModel is like Precheck for a body that names the model. That takes a caller who may use some model.
func (a *Admitter) PrecheckAnyModel(ctx context.Context, r Request, header Header) (share.Tenant, error) {
	r.Model = auth.AnyModel
	tenant, err := a.Precheck(ctx, r, header)
	lacksKey := oip.TokenOf(header) == "" && oip.StatusOf(err) == http.StatusForbidden
	if errors.Is(err, auth.ErrUnknownToken) || lacksKey {
		err = oip.Errorf(http.StatusUnauthorized, "%s; use an ACL token as the API key", err)
	}
	return tenant, err
}

// tenant returns the tenant of m or, if m is nil, of the caller.
func (a *Admitter) tenant(table *routing.Table, m *routing.Model, identity string) share.Tenant {
	if m != nil {
		return share.Tenant{Name: m.Tenant, Limited: table.Shared}
	}
	return share.Tenant{Name: "caller " + identity, Limited: a.authorizer != nil || table.Shared}
}

// unknownModel returns the error for a call to a model that has no route. The error lists only the models that the
// caller's token may read or call.
func (a *Admitter) unknownModel(ctx context.Context, model, secret string) error {
	table := a.table()
	if !table.Loaded {
		return routing.ErrNoRoutes
	}
	names := slices.DeleteFunc(slices.Sorted(maps.Keys(table.Models)), func(name string) bool {
		if a.authorizer == nil {
			return false
		}
		_, err := a.authorizer.Authorize(ctx, secret, name, acl.ModelRead, acl.ModelInfer)
		return err != nil
	})
	return oip.Errorf(http.StatusNotFound, "unknown model %q; available: %s", errtext.Clip(model), errtext.Names(names))
}

// authorize returns the identity of the request's token.
func (a *Admitter) authorize(ctx context.Context, r Request, header Header) (auth.Caller, error) {
	if a.authorizer == nil {
		return auth.Caller{}, nil
	}
	return a.authorizer.Authorize(ctx, oip.TokenOf(header), r.Model, r.Route.Needs...)
}

// identity returns the name under which the client's limits apply.
func (r Request) identity(caller auth.Caller) string {
	if caller.Accessor != "" {
		return cmp.Or(caller.LimitedAs, caller.Accessor)
	}
	return hostOf(r.Client)
}

// VisibleModels returns the models for which the caller has any of the given capabilities, sorted by name. If access
// to every model is denied, it returns the permission error, without the name of a hidden model.
func (a *Admitter) VisibleModels(
	ctx context.Context, r Request, header Header, anyOf ...acl.Capability,
) (list []*routing.Model, g Grant, err error) {
	all := a.table().Models
	secret := oip.TokenOf(header)
	for _, name := range slices.Sorted(maps.Keys(all)) {
		if a.authorizer != nil {
			holder, authErr := a.authorizer.Authorize(ctx, secret, name, anyOf...)
			if oip.StatusOf(authErr) == http.StatusForbidden {
				err = oip.Errorf(http.StatusForbidden, "%s", strings.ReplaceAll(authErr.Error(), `"`+name+`"`, `"NAME"`))
				continue
			}
			if authErr != nil {
				return nil, g, authErr
			}
			g.Caller = holder
		}
		list = append(list, all[name])
	}
	if list == nil && err != nil {
		return nil, g, err
	}
	g.Tenant = a.tenant(a.table(), nil, r.identity(g.Caller))
	g.usage, err = a.clients.enter(r.identity(g.Caller), r.Arrived)
	return list, g, err
}
