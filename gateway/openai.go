package gateway

import (
	"errors"
	"net/http"
	"slices"
	"strings"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/gateway/wire"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// openAI is the adapter for the routes whose body names the model. Until it has read that, the caller is admitted only
// to some model.
func (g *Gateway) openAI(x *http1.Exchange, c *call) (_ answer, err error) {
	r, err := g.readOpenAI(x, c)
	if err != nil {
		return nil, err
	}
	c.model = r.Model
	if i := strings.IndexAny(c.model, "@:"); i > 0 {
		c.model, c.ref = c.model[:i], c.model[i+1:]
	}
	c.model = cluster.RegistryName(c.model)
	if err := g.admit(c, x.Header); err != nil {
		return nil, err
	}
	if err := g.admitter.CheckTokens(c.grant); err != nil {
		return nil, err
	}
	p, err := g.openAIPolicy(c, r)
	if err != nil {
		return nil, err
	}

	body, err := g.respondOpenAI(c, p, r)
	reply := c.attempts.Reply
	defer func() { g.chargeTokens(c, r, reply, err) }()
	switch {
	case err != nil:
		return nil, err
	case r.Stream:
		return streamed{}, nil
	case reply != nil: // it has assembled the answer
		return &encoded{head: body}, nil
	}

	if err := c.reservation.Reserve(int64(len(body))); err != nil { // renaming the model makes a copy
		return nil, err
	}
	reply = openai.NewReply(r)
	a := &foreignAnswer{status: http.StatusOK, body: reply.Whole(body)}
	if c.route.Codec == route.JSON {
		a.contentType = "application/json"
	} else if response := c.attempts.Response; response != nil { // a transcription may be plain text
		a.contentType = response.Header("Content-Type")
	}
	return a, nil
}

func (g *Gateway) readOpenAI(x *http1.Exchange, c *call) (*openai.Request, error) {
	tenant, err := g.admitter.PrecheckAnyModel(c.ctx, c.forAdmission(), x.Header)
	if err != nil {
		return nil, err
	}
	c.reservation = g.capacity.For(tenant)

	// A long call should not be charged for a large pooled buffer, and net/http may still read the body after the call.
	body, err := g.readInto(new([]byte), x, c)
	if err != nil {
		return nil, err
	}
	if c.route.Codec == route.JSON {
		return openai.ParseRequest(c.route, body)
	}
	if err := c.reservation.Reserve(int64(len(body))); err != nil {
		return nil, err
	}
	return openai.ParseForm(c.route, x.Header("Content-Type"), body)
}

// runOpenAI sends r to a replica, which sees none of the client's headers, and returns the body of the answer.
func (g *Gateway) runOpenAI(c *call, p policy, r *openai.Request) ([]byte, error) {
	accept := "application/json" // the node's proxy then keeps the slot of an abandoned request
	if r.Events {
		accept = "text/event-stream"
	}
	a, err := g.forward(c, p, unchanged(wire.Request{
		Protocol: wire.OpenAI, Method: http.MethodPost, Path: r.Route.Pattern,
		Header: []http1.Field{{Name: "Content-Type", Value: r.ContentType}, {Name: "Accept", Value: accept}},
		Head:   r.Head, Body: [][]byte{nil, r.Rest},
	}))
	if err != nil {
		return nil, err
	}
	if a.Status != http.StatusOK {
		return nil, wire.NewRejection(a.Status, a.Body)
	}
	return a.Body, nil
}

// chargeTokens counts the tokens of a call that has ended with err, for the metrics, the costs and the rate limit.
func (g *Gateway) chargeTokens(c *call, r *openai.Request, reply *openai.Reply, err error) {
	interrupted := c.ctx.Err() != nil || oip.StatusOf(err) == http.StatusGatewayTimeout
	switch {
	case c.result.Attempts == 0, c.route.OnlyCounts(): // no model has run
		return
	case reply != nil:
		c.result.Tokens = reply.Usage()
	case interrupted: // the server has worked on the prompt
		c.result.Tokens.Prompt = r.EstimatePrompt()
	default:
		return
	}
	g.admitter.SpendTokens(c.grant, c.result.Tokens.Prompt+c.result.Tokens.Completion)
	stateOf(c.grant.Model).counts.AddTokens(c.account(), c.result.Tokens)
}

// withoutPrompt returns an error that is safe to log. The message of a model's server may quote the prompt.
func withoutPrompt(err error) error {
	if r := (*wire.Rejection)(nil); errors.As(err, &r) {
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
func (g *Gateway) retrievedModel(method, path string) *routing.Model {
	id, ok := strings.CutPrefix(path, "/v1/models/")
	if !ok || method != http.MethodGet {
		return nil
	}
	if m := g.router.Table().Models[cluster.RegistryName(id)]; m != nil && describeForOpenAI(m) != nil {
		return m
	}
	return nil
}
