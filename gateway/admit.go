package gateway

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
)

// requiredCapabilities lists the capabilities that permit each kind of call. The caller needs any one of them for the
// requested model. Calls that cover all models use visibleModels instead.
var requiredCapabilities = [kinds][]acl.Capability{
	kindMetadata:      {acl.ModelRead, acl.ModelInfer},
	kindModelReady:    {acl.ModelRead, acl.ModelInfer},
	kindConfig:        {acl.ModelRead, acl.ModelInfer}, // clients need the config to size their requests
	kindModelSettings: {acl.ModelRead, acl.ModelInfer},
	kindStatistics:    {acl.ModelRead},
	kindInfer:         {acl.ModelInfer},
	kindClassify:      {acl.ModelInfer},
	kindPredict:       {acl.ModelInfer},
	kindChat:          {acl.ModelInfer},
	kindCompletions:   {acl.ModelInfer},
	kindResponses:     {acl.ModelInfer},
	kindEmbeddings:    {acl.ModelInfer},

	// These calls name no model, so any feature view admits them. They check each view later.
	kindFeatures:       {acl.FeatureRead},
	kindFeatureCatalog: {acl.FeatureRead},
}

// admit authorizes a call, applies the per-client limits and assigns the call to a canary rollout, if one applies. The
// header function looks up request headers.
func (g *Gateway) admit(c *call, header func(name string) string) error {
	if requiredCapabilities[c.kind] == nil {
		return nil
	}
	if c.traced() {
		c.span = g.cfg.Tracer.Start(kindNames[c.kind], c.startedAt, header(tracing.Parent), header(tracing.State))
		c.span.SetRequest(c.requestID)
	}
	identity, err := g.identify(c, header)
	if err != nil {
		return err
	}
	c.usage, err = g.clients.enter(identity, c.startedAt)
	namesModel := c.kind != kindFeatures && c.kind != kindFeatureCatalog
	if err == nil && namesModel && c.route == nil {
		return g.unknownModel(c, oip.TokenOf(header))
	}
	hasRollouts := c.route != nil && len(c.route.Rollouts) > 0
	if err == nil && hasRollouts && c.infers() {
		c.rollout = c.route.Assign(c.ref, header)
		c.drawn = c.rollout == nil || !c.rollout.Requested(header)
	}
	return err
}

// unknownModel returns the error for a call to a model that has no route. The error lists only the models that the
// caller's token may read or call.
func (g *Gateway) unknownModel(c *call, secret string) error {
	table := g.router.Table()
	if !table.Loaded {
		return routing.ErrNoRoutes
	}
	names := slices.DeleteFunc(slices.Sorted(maps.Keys(table.Models)), func(name string) bool {
		if g.cfg.Authorizer == nil {
			return false
		}
		_, err := g.cfg.Authorizer.Authorize(c.ctx, secret, name, acl.ModelRead, acl.ModelInfer)
		return err != nil
	})
	return oip.Errorf(http.StatusNotFound, "unknown model %q; available: %s", errtext.Clip(c.model), errtext.Names(names))
}

// identify authorizes a call and returns the caller's identity.
func (g *Gateway) identify(c *call, header func(name string) string) (identity string, err error) {
	if g.cfg.Authorizer != nil {
		identity, err = g.cfg.Authorizer.Authorize(c.ctx, oip.TokenOf(header), c.model, requiredCapabilities[c.kind]...)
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
func (g *Gateway) visibleModels(
	c *call, header func(name string) string, anyOf ...acl.Capability,
) (list []*routing.Model, err error) {
	all := g.router.Table().Models
	identity := ""
	secret := oip.TokenOf(header)
	for _, name := range slices.Sorted(maps.Keys(all)) {
		if g.cfg.Authorizer != nil {
			holder, authErr := g.cfg.Authorizer.Authorize(c.ctx, secret, name, anyOf...)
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
	c.usage, err = g.clients.enter(identity, c.startedAt)
	return list, err
}

// enter takes one of the Config.MaxInFlight slots for concurrent requests. Call g.leave to release the slot.
func (g *Gateway) enter(c *call) error {
	ctx := c.ctx
	if c.queueTimeout > 0 && c.priority > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeoutCause(ctx, c.queueTimeout, errQueueTimeout)
		defer cancel()
	}
	err := g.gate.enter(ctx, c.priority)
	if errors.Is(err, errQueueTimeout) {
		err = fmt.Errorf("%w after %s (its \"timeout\" parameter): in-flight limit of %d reached "+
			"(the gateway's --max-in-flight)",
			err, c.queueTimeout, g.cfg.MaxInFlight)
	}
	c.hasSlot = err == nil
	return err
}

var errQueueTimeout = oip.Errorf(429, "request timed out in the queue")

func (g *Gateway) leave(c *call) {
	if c.hasSlot {
		c.hasSlot = false
		g.gate.leave()
	}
}

// reserve counts more bytes against the gateway's memory limit and records them in the call. Call g.free to release
// them.
func (g *Gateway) reserve(c *call, more int64) error {
	err := g.reserveBytes(more)
	if err == nil {
		c.reserved += more
	}
	return err
}

// reserveBytes charges memory to the gateway-wide limit. A negative amount releases memory.
func (g *Gateway) reserveBytes(more int64) error {
	if held := g.bodies.Add(more); held > g.cfg.MaxBodies && more > 0 {
		g.bodies.Add(-more)
		return oip.Errorf(429,
			"gateway request memory limit of %d MiB reached: %d bytes in use, %d more needed; retry later",
			g.cfg.MaxBodies>>20, held-more, more)
	}
	return nil
}

// free releases the memory of a finished call. It also releases anything else that the call still holds, such as its
// in-flight slot after a panic.
func (g *Gateway) free(c *call) {
	g.leave(c)
	g.retrier.release(c)
	g.clients.leave(c.usage)
	c.usage = nil
	g.bodies.Add(-c.reserved)
	putBuffer(c.in)
	putBuffer(c.out)
	c.in = nil
	c.out = nil
	c.reserved = 0
}
