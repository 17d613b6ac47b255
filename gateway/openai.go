package gateway

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/gateway/auth"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// parseOpenAIPath returns the kind of call for a path of the OpenAI API that runs a model.
func parseOpenAIPath(path string) (kind, bool) {
	switch path {
	case openai.PathChat:
		return kindChat, true
	case openai.PathCompletions:
		return kindCompletions, true
	case openai.PathResponses:
		return kindResponses, true
	case openai.PathEmbed:
		return kindEmbeddings, true
	}
	return 0, false
}

func isOpenAIPath(path string) bool {
	_, ok := parseOpenAIPath(path)
	return ok
}

// serveOpenAI handles a request to one of the routes of parseOpenAIPath. Only net/http serves those.
func (g *Gateway) serveOpenAI(x *http1.Exchange, c *call) {
	g.generating.Add(1)
	defer g.generating.Add(-1)
	defer g.free(c)
	c.requestID = tracing.RequestID(x.Header(tracing.RequestHeader))
	x.SetHeader(tracing.RequestHeader, c.requestID)

	n := &generation{gateway: g, call: c, client: x.Stream()}
	n.control = http.NewResponseController(n.client)
	_ = n.control.SetWriteDeadline(time.Time{}) // generation.write sets its own

	// The time limit applies to the first token, and then to each pause.
	ctx, cancel := context.WithCancelCause(c.ctx)
	defer cancel(nil)
	c.ctx = ctx
	n.silence = time.AfterFunc(g.cfg.Timeout, func() { cancel(http1.ErrRequestTimeout) })
	defer n.silence.Stop()

	err := n.admit(x)
	if err == nil {
		err = n.run()
	}
	g.leave(c)
	status := http.StatusOK
	if err != nil {
		status, err = n.fail(err)
	}
	g.finish(c, status, err)
}

// admit reads and authorizes the request.
func (n *generation) admit(x *http1.Exchange) error {
	g, c := n.gateway, n.call
	if c.method != http.MethodPost {
		n.client.Header().Set("Allow", http.MethodPost)
		return oip.Errorf(http.StatusMethodNotAllowed, "%s: expected method %s, got %s",
			c.path, http.MethodPost, errtext.Clip(c.method))
	}
	// The model's name is in the body. Do not read one for a caller who may use no model at all.
	if g.cfg.Authorizer != nil {
		secret := oip.TokenOf(x.Header)
		_, err := g.cfg.Authorizer.Authorize(c.ctx, secret, auth.AnyModel, acl.ModelInfer)
		if errors.Is(err, auth.ErrUnknownToken) || secret == "" && oip.StatusOf(err) == http.StatusForbidden {
			return oip.Errorf(http.StatusUnauthorized, "%s; use an ACL token as the API key", err)
		}
		if err != nil {
			return err
		}
	}

	body, err := g.readBody(x, c)
	if err != nil {
		return err
	}
	if err := g.reserve(c, 2*int64(len(body))); err != nil { // the parsed request, and the one for the replica
		return err
	}
	if n.request, err = openai.ParseRequest(c.path, body); err != nil {
		return err
	}
	c.model = n.request.Model
	if i := strings.IndexAny(c.model, "@:"); i > 0 {
		c.model, c.ref = c.model[:i], c.model[i+1:]
	}
	c.model = cluster.RegistryName(c.model)
	c.route = g.router.Table().Models[c.model]
	if err := g.admit(c, x.Header); err != nil {
		return err
	}
	if err := g.clients.checkTokens(c.usage, time.Now()); err != nil {
		return err
	}

	versions, missing := c.route.Resolve(c.ref)
	if missing != nil {
		return missing
	}
	if v := routing.Preferred(versions); len(v.Ready) > 0 || v.Wakes {
		embeds := c.kind == kindEmbeddings && v.Protocol == "" // a worker knows whether its model takes text
		if v.Protocol != cluster.ProtocolOpenAI && !embeds {
			return oip.Errorf(http.StatusBadRequest, "model %q does not serve %s: call POST /v2/models/%s/infer",
				c.model, c.path, c.model)
		}
	}
	return g.enter(c)
}

// fail sends err to the client, as a response or as the last event. It returns the status and the error for the log.
func (n *generation) fail(err error) (int, error) {
	g, c := n.gateway, n.call
	delay := retryAfter(err)
	status := oip.StatusOf(err)
	switch cause := context.Cause(c.ctx); {
	case errors.Is(cause, errShuttingDown):
		status = http.StatusServiceUnavailable
		err = cause
	case errors.Is(cause, http1.ErrRequestTimeout) && status == 0:
		status = http.StatusGatewayTimeout
		err = oip.Errorf(status, "model %q sent no token for %s (the gateway's --timeout)", c.model, g.cfg.Timeout)
		n.final = true // a repeated request would be as slow
	case errors.Is(err, errClientGone):
		status = 499
	default:
		if errors.Is(cause, http1.ErrRequestTimeout) && !errors.Is(err, cause) {
			return n.send(status, err, delay) // the client is still there
		}
		status, err = g.clientError(c, err)
	}
	return n.send(status, err, delay)
}

// send writes an error to the client, and returns it with its status.
func (n *generation) send(status int, err error, retryAfter string) (int, error) {
	body := openai.Failure(status, err.Error())
	if r := (*rejection)(nil); errors.As(err, &r) {
		body = r.body
	}
	err = withoutPrompt(err)
	if n.streaming {
		_ = n.write(openai.FailureEvent(n.call.path, body)) // the client may be gone
		return status, err
	}
	if retryAfter != "" {
		n.client.Header().Set("Retry-After", retryAfter)
	}
	if n.final {
		n.client.Header().Set("X-Should-Retry", "false") // OpenAI's clients would try twice more
	}
	_ = n.respond(status, body)
	return status, err
}

// withoutPrompt returns an error that is safe to log. The message of a model's server may quote the prompt.
func withoutPrompt(err error) error {
	if r := (*rejection)(nil); errors.As(err, &r) {
		return oip.Errorf(oip.StatusOf(err), "the model's server reported an error")
	}
	return err
}

// describeForOpenAI returns nil unless a version of m serves the OpenAI API.
func describeForOpenAI(m *routing.Model) *openai.Model {
	i := slices.IndexFunc(m.All, func(v *routing.Version) bool { return v.OpenAI })
	if i < 0 {
		return nil
	}
	id := strings.Replace(m.Name, "--", "/", 1)
	if cluster.RegistryName(id) != m.Name {
		id = m.Name
	}
	return openai.NewModel(id, m.All[i].Created.Unix())
}

// listModels returns the response to GET /v1/models.
func listModels(models []*routing.Model) *openai.ModelList {
	list := openai.NewModelList()
	for _, m := range models {
		list.Add(m.Name, describeForOpenAI(m))
	}
	return list
}

// retrievedModel returns the model that GET /v1/models/ID names, if it serves the OpenAI API.
func (g *Gateway) retrievedModel(c *call) *routing.Model {
	id, ok := strings.CutPrefix(c.path, "/v1/models/")
	if !ok || c.method != http.MethodGet {
		return nil
	}
	if m := g.router.Table().Models[cluster.RegistryName(id)]; m != nil && describeForOpenAI(m) != nil {
		return m
	}
	return nil
}

// retrieveModel returns the response to GET /v1/models/ID, for both kinds of client. It succeeds without replicas.
func (g *Gateway) retrieveModel(c *call) any {
	return struct {
		oip.ReadyResponse
		*openai.Model
	}{oip.ReadyResponse{Name: c.model, Ready: g.modelReady(c) == nil}, describeForOpenAI(c.route)}
}
