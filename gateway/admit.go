package gateway

import (
	"errors"
	"maps"
	"net/http"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/gateway/auth"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
)

// admitter is the first stage: it authorizes calls, applies the limits of each client, and assigns rollouts.
type admitter struct {
	authorizer auth.Authorizer // nil if everything is allowed
	clients    *clientLimiter
	router     *routing.Router
	tracer     *tracing.Tracer
}

// admit admits a call whose model is known. The header function looks up request headers.
func (a *admitter) admit(c *call, header func(name string) string) error {
	if c.route.Needs == nil {
		return nil
	}
	if c.traced() {
		c.span = a.tracer.Start(c.route.Name, c.startedAt, header(tracing.Parent), header(tracing.State))
		c.span.SetRequest(c.requestID)
	}
	table := a.router.Table()
	c.target = table.Models[c.model]
	identity, err := a.identify(c, c.model, header)
	if err != nil {
		return err
	}
	if c.usage, err = a.clients.enter(identity, c.startedAt); err != nil {
		return err
	}

	switch {
	case c.model == "" && !c.route.Infers() && slices.Contains(c.route.Needs, acl.FeatureRead):
		return c.chargeTo(a.callerAsTenant(identity))
	case c.target == nil:
		return a.unknownModel(c, oip.TokenOf(header))
	case len(c.target.Rollouts) > 0 && c.route.Infers():
		c.rollout = c.target.Assign(c.ref, header)
		c.drawn = c.rollout == nil || !c.rollout.Requested(header)
	}
	return c.chargeTo(tenant{c.target.Tenant, table.Shared})
}

// admitBody decides whether to read a body that names the model. That takes a caller who may use some model.
func (a *admitter) admitBody(c *call, header func(name string) string) error {
	identity, err := a.identify(c, auth.AnyModel, header)
	lacksKey := oip.TokenOf(header) == "" && oip.StatusOf(err) == http.StatusForbidden
	if errors.Is(err, auth.ErrUnknownToken) || lacksKey {
		return oip.Errorf(http.StatusUnauthorized, "%s; use an ACL token as the API key", err)
	}
	if err != nil {
		return err
	}
	if err := a.clients.peek(identity, c.startedAt); err != nil {
		return err
	}
	return c.chargeTo(a.callerAsTenant(identity))
}

func (a *admitter) callerAsTenant(identity string) tenant {
	return tenant{"caller " + identity, a.authorizer != nil || a.router.Table().Shared}
}

// unknownModel returns the error for a call to a model that has no route. The error lists only the models that the
// caller's token may read or call.
func (a *admitter) unknownModel(c *call, secret string) error {
	table := a.router.Table()
	if !table.Loaded {
		return routing.ErrNoRoutes
	}
	names := slices.DeleteFunc(slices.Sorted(maps.Keys(table.Models)), func(name string) bool {
		if a.authorizer == nil {
			return false
		}
		_, err := a.authorizer.Authorize(c.ctx, secret, name, acl.ModelRead, acl.ModelInfer)
		return err != nil
	})
	return oip.Errorf(http.StatusNotFound, "unknown model %q; available: %s", errtext.Clip(c.model), errtext.Names(names))
}

// identify authorizes a call for a model and returns the caller's identity.
func (a *admitter) identify(c *call, model string, header func(name string) string) (identity string, err error) {
	if a.authorizer != nil {
		identity, err = a.authorizer.Authorize(c.ctx, oip.TokenOf(header), model, c.route.Needs...)
		if err != nil {
			return "", err
		}
		c.caller = identity
	}
	if identity == "" {
		identity = hostOf(c.client)
	}
	return identity, nil
}

// visibleModels returns the models for which the caller has any of the given capabilities, sorted by name. If access
// to every model is denied, it returns the permission error, without the name of a hidden model.
func (a *admitter) visibleModels(
	c *call, header func(name string) string, anyOf ...acl.Capability,
) (list []*routing.Model, err error) {
	all := a.router.Table().Models
	identity := ""
	secret := oip.TokenOf(header)
	for _, name := range slices.Sorted(maps.Keys(all)) {
		if a.authorizer != nil {
			holder, authErr := a.authorizer.Authorize(c.ctx, secret, name, anyOf...)
			if oip.StatusOf(authErr) == http.StatusForbidden {
				err = oip.Errorf(http.StatusForbidden, "%s", strings.ReplaceAll(authErr.Error(), `"`+name+`"`, `"NAME"`))
				continue
			}
			if authErr != nil {
				return nil, authErr
			}
			identity = holder
		}
		list = append(list, all[name])
	}
	if list == nil && err != nil {
		return nil, err
	}
	if identity == "" {
		identity = hostOf(c.client)
	}
	c.usage, err = a.clients.enter(identity, c.startedAt)
	return list, err
}
