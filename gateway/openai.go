package gateway

import (
	"errors"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// openAI is the adapter for the routes whose body names the model. Until it has read that, the caller is admitted only
// to some model.
func (g *Gateway) openAI(x *http1.Exchange, c *call) (_ answer, err error) {
	if c.request, err = readRequest(x, c); err != nil {
		return nil, err
	}
	c.model = c.request.Model
	if i := strings.IndexAny(c.model, "@:"); i > 0 {
		c.model, c.ref = c.model[:i], c.model[i+1:]
	}
	c.model = cluster.RegistryName(c.model)
	if err := g.admitter.admit(c, x.Header); err != nil {
		return nil, err
	}
	if err := g.admitter.clients.checkTokens(c.usage, c.tenant.name, time.Now()); err != nil {
		return nil, err
	}
	if err := g.pipeline.prepare(c); err != nil {
		return nil, err
	}

	defer func() { g.chargeTokens(c, err) }()
	a, err := g.pipeline.relay(c, encodeRelayed(c.request))
	switch {
	case err != nil:
		return nil, err
	case c.request.Stream:
		return streamed{}, nil
	case c.reply != nil: // it has assembled the answer
		return &encoded{head: a.body}, nil
	}
	if err := c.reserve(int64(len(a.body))); err != nil { // renaming the model makes a copy
		return nil, err
	}
	c.reply = openai.NewReply(c.request)
	if a.body = c.reply.Whole(a.body); c.route.Codec == route.JSON { // a transcription may be plain text
		a.contentType = "application/json"
	}
	return a, nil
}

func readRequest(x *http1.Exchange, c *call) (*openai.Request, error) {
	body, err := c.readBody(x)
	if err != nil {
		return nil, err
	}
	if c.route.Codec == route.JSON {
		return openai.ParseRequest(c.route, body)
	}
	if err := c.reserve(int64(len(body))); err != nil {
		return nil, err
	}
	return openai.ParseForm(c.route, x.Header("Content-Type"), body)
}

// encodeRelayed returns the request for a replica, which sees none of the client's headers.
func encodeRelayed(r *openai.Request) encodedRequest {
	accept := "application/json" // the node's proxy then keeps the slot of an abandoned request
	if r.Events {
		accept = "text/event-stream"
	}
	return encodedRequest{
		header: []http1.Field{{Name: "Content-Type", Value: r.ContentType}, {Name: "Accept", Value: accept}},
		body:   [][]byte{nil, r.Rest},
		relay:  &relay{method: http.MethodPost, path: r.Route.Pattern, head: r.Head},
	}
}

// rejection is an error response of a model's server.
type rejection struct {
	error
	body []byte // in OpenAI's format
}

func (r *rejection) Unwrap() error { return r.error }

func newRejection(status int, body []byte) *rejection {
	if status < http.StatusBadRequest {
		status = http.StatusInternalServerError
	}
	message, body := openai.ReadFailure(status, body)
	return &rejection{oip.Errorf(status, "%s", message), body}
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
