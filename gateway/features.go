package gateway

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/gateway/feast"
	"github.com/rxvision/rxvision/gateway/fill"
	"github.com/rxvision/rxvision/gateway/mirror"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// onlineFeatures serves Feast's route for reading features. It takes no in-flight slot, so that a slow store cannot
// block models. Each project has a limit of its own.
func (g *Gateway) onlineFeatures(x *http1.Exchange, c *call) (answer, error) {
	name := c.part
	if header := x.Header(feast.ProjectHeader); name == "" {
		name = header
	} else if header != "" && header != name {
		return nil, oip.Errorf(http.StatusBadRequest, "the path selects the project %q, but the header %s selects %q",
			errtext.Clip(name), feast.ProjectHeader, errtext.Clip(header))
	}
	project, err := g.cfg.Features.Project(name)
	if err != nil {
		return nil, g.concealed(c, x.Header, name, nil, err)
	}
	c.result.Project = project.Name

	if x.ContentLength() > feast.MaxRequestBytes {
		return nil, oip.TooLarge(x.ContentLength(), feast.MaxRequestBytes, "")
	}
	body, err := g.readBody(x, c)
	if err != nil {
		return nil, err
	}
	// a slow reader keeps only its request and its response in memory
	kept := c.reservation.Bytes()
	defer func() { _ = c.reservation.Reserve(kept - c.reservation.Bytes()) }() // releasing cannot fail
	reserve := c.reservation.ReserveForFeatures
	request, err := feast.ParseRequest(body, x.Header, reserve)
	if err != nil {
		return nil, err
	}

	plan, err := project.Resolve(request)
	if about, ok := errors.AsType[*feast.ViewError](err); ok { // only a view's readers may learn about it
		err = cmp.Or(g.mayReadViews(c, x.Header, project.Name, about.View), err)
	} else if err == nil {
		err = g.mayReadViews(c, x.Header, project.Name, plan.Views...)
	}
	if err != nil {
		// How far resolving got would otherwise tell whether a forbidden view or feature exists.
		err = cmp.Or(g.mayReadViews(c, x.Header, project.Name, request.Views()...), err)
		return nil, g.concealed(c, x.Header, project.Name, project.Views(), err)
	}
	if err := plan.CheckNames(request); err != nil {
		return nil, err
	}

	result, err := plan.Read(c.ids.Span.NewContext(c.ctx), request.Entities, reserve)
	if err != nil {
		return nil, err
	}
	c.out = wire.GetBuffer()
	reserved := 0
	*c.out, err = plan.AppendResponse((*c.out)[:0], request, result, func(size int) error {
		if int64(size) > g.cfg.MaxBody {
			return oip.Errorf(http.StatusRequestEntityTooLarge,
				"the features exceed the limit of %d bytes for a response: split the request, or raise %s",
				g.cfg.MaxBody, wire.BodySetting)
		}
		more := size - reserved
		reserved = size
		return reserve(int64(more))
	})
	if err != nil {
		*c.out = nil
		return nil, err
	}
	kept += int64(reserved)
	return &encoded{head: *c.out}, nil
}

// concealed returns err if the caller may read any of a project's views. Others learn nothing about the project, not
// even whether it exists.
func (g *Gateway) concealed(c *call, header func(name string) string, project string, views []string, err error) error {
	mayRead := func(view string) bool { return g.mayReadViews(c, header, project, view) == nil }
	if project == "" || slices.ContainsFunc(append(views, "*"), mayRead) {
		return err
	}
	return oip.Errorf(http.StatusForbidden, "Permission denied: the token may read no feature view of project %q",
		errtext.Clip(project))
}

// mayReadViews returns an error unless the caller may read all of the given feature views.
func (g *Gateway) mayReadViews(c *call, header func(name string) string, project string, views ...string) error {
	if g.cfg.Authorizer == nil {
		return nil
	}
	secret := oip.TokenOf(header)
	for _, view := range views {
		if _, err := g.cfg.Authorizer.Authorize(c.ctx, secret, acl.FeatureView(project, view), acl.FeatureRead); err != nil {
			return err
		}
	}
	return nil
}

// featureCatalog describes the features that the caller may read.
func (g *Gateway) featureCatalog(x *http1.Exchange, c *call) (answer, error) {
	may := func(name string, anyOf ...acl.Capability) bool {
		if g.cfg.Authorizer == nil {
			return true
		}
		_, err := g.cfg.Authorizer.Authorize(c.ctx, oip.TokenOf(x.Header), name, anyOf...)
		return err == nil
	}
	mayRead := func(project, view string) bool { return may(acl.FeatureView(project, view), acl.FeatureRead) }
	catalog, err := g.cfg.Features.Catalog(c.ctx, mayRead, may("", acl.OperatorRead))
	users := g.featureUsers()
	for _, project := range catalog.Projects {
		for i := range project.Services {
			service := &project.Services[i]
			for _, model := range users[[2]string{project.Name, service.Name}] {
				if name, _, _ := strings.Cut(model, ":"); may(name, acl.ModelRead, acl.ModelInfer) {
					service.Models = append(service.Models, model)
				}
			}
		}
	}
	return c.asJSON(catalog, err)
}

// featureUsers returns the model versions that jobs serve with features, as sorted NAME:VERSION by project and service.
func (g *Gateway) featureUsers() map[[2]string][]string {
	users := map[[2]string][]string{}
	for name, m := range g.router.Table().Models {
		for _, v := range m.All {
			if f := v.Features; f != nil {
				service := [2]string{f.Project, f.Service}
				users[service] = append(users[service], fmt.Sprintf("%s:%d", name, v.Number))
			}
		}
	}
	for service, models := range users {
		slices.Sort(models)
		users[service] = slices.Compact(models)
	}
	return users
}

// features holds what a call has read from the feature store.
type features struct {
	values *fill.Values      // nil until they have been read
	sent   *routing.Features // the features in the last attempt, or nil
}

// featuresFor returns the features that a replica takes with a message, or nil. Only tensors hold entity keys.
func featuresFor(message wire.Request, v *routing.Version, e *routing.Replica) *routing.Features {
	if message.Protocol != wire.Tensors {
		return nil
	}
	return v.FeaturesOf(e)
}

// fillAttempt returns a message with the features that a replica takes, if any, instead of entity keys.
func (g *Gateway) fillAttempt(
	c *call, p policy, message wire.Request, v *routing.Version, e *routing.Replica,
) (filled wire.Request, err error) {
	f := featuresFor(message, v, e)
	c.features.sent = f
	if f == nil {
		return message, nil
	}

	if length, err := oip.ParseHeaderLength(message.Encoding()); err == nil { // a gRPC message has no JSON
		if err := c.reservation.ReserveTensors(message.Body[0], length); err != nil {
			return filled, err
		}
	}
	r, err := message.Decode()
	if err == nil {
		r, err = g.fill(c, p, f, r)
	}
	if err == nil {
		return wire.EncodeBinary(r)
	}
	if v.Rollout != nil && c.ctx.Err() == nil && !isTemporary(err) {
		reply := &http1.Reply{Status: oip.StatusOf(err), Body: []byte(err.Error())}
		g.mirror.AddRejected(c.forMirror(p.mirror, message), &wire.Response{Reply: reply, Version: v})
	}
	return filled, err
}

// isTemporary reports whether err is the fault of the feature store or of the load, and thus not of a model's version.
func isTemporary(err error) bool {
	status := oip.StatusOf(err)
	return status == 0 || status == http.StatusServiceUnavailable || status == http.StatusTooManyRequests
}

// fill returns a copy of r with the features of f instead of the entity keys. It reads the store once per call.
func (g *Gateway) fill(c *call, p policy, f *routing.Features, r *oip.Request) (*oip.Request, error) {
	reserve := c.reservation.ReserveForFeatures
	if c.features.values.Serves(f) {
		return c.features.values.Fill(f, r, reserve)
	}

	// Requests that wait for a slow store must not take the in-flight slots of other models.
	hadSlot := c.reservation.Leave()
	values, err := fill.Read(c.ids.Span.NewContext(c.ctx), g.cfg.Features, f, r, reserve)
	if err == nil && hadSlot {
		err = c.reservation.Enter(c.ctx, p.priority, p.queue.Timeout)
	}
	if err != nil {
		return nil, err
	}
	c.features.values = values
	return values.Fill(f, r, reserve)
}

// fillCopy returns the message of a replay with the features of f, unless f is nil. If they are those that the original
// request read, both get the same values.
func (g *Gateway) fillCopy(
	ctx context.Context, r *mirror.Request, f *routing.Features, reserve func(int64) error,
) (filled wire.Request, err error) {
	if f == nil {
		return r.Message, nil
	}

	values := r.Features
	decoded, err := r.Message.Decode()
	if err == nil && !values.Serves(f) {
		values, err = fill.Read(ctx, g.cfg.Features, f, decoded, reserve)
	}
	if err == nil {
		decoded, err = values.Fill(f, decoded, reserve)
	}
	if err == nil {
		filled, err = wire.EncodeBinary(decoded)
	}
	if err != nil && isTemporary(err) {
		err = wire.ErrNotStarted
	}
	return filled, err
}
