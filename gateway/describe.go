package gateway

import (
	"encoding/json"

	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// The handlers in this file describe the gateway and its models over REST.

func (g *Gateway) serveServer(_ *http1.Exchange, c *call) (answer, error) {
	return c.asJSON(g.describeServer(), nil)
}

func (*Gateway) serveLive(_ *http1.Exchange, c *call) (answer, error) {
	if c.path == "/" {
		return c.asJSON(oip.AliveResponse, nil)
	}
	return c.asJSON(oip.LiveResponse{Live: true}, nil)
}

func (g *Gateway) serveReady(_ *http1.Exchange, c *call) (answer, error) {
	return c.asJSON(oip.ReadyResponse{Ready: true}, g.Ready())
}

func (g *Gateway) serveModels(x *http1.Exchange, c *call) (answer, error) {
	models, err := g.visibleModels(c, x.Header, acl.ModelRead, acl.ModelInfer)
	return c.asJSON(listModels(models), err)
}

func (g *Gateway) serveIndex(x *http1.Exchange, c *call) (answer, error) {
	models, err := g.visibleModels(c, x.Header, acl.ModelRead, acl.ModelInfer)
	if err != nil {
		return nil, err
	}
	body, err := x.ReadBody(nil, maxMetadataBytes, c.reservation.Reserve)
	if oip.StatusOf(err) != 0 {
		return nil, err
	}
	var request oip.IndexRequest
	if err != nil || (len(body) > 0 && json.Unmarshal(body, &request) != nil) {
		return nil, oip.Errorf(400, "expected {\"ready\": true} or no body, got %s", errtext.Clip(string(body)))
	}
	return c.asJSON(index(models, request.Ready), nil)
}

func (g *Gateway) serveStatistics(x *http1.Exchange, c *call) (answer, error) {
	return c.asJSON(g.statistics(c, x.Header))
}

func (g *Gateway) serveMetadata(_ *http1.Exchange, c *call) (answer, error) {
	m, v, err := g.metadata(c)
	if err == nil {
		m.Replicas = g.executions(c.ctx, v)
	}
	return c.asJSON(m, err)
}

func (g *Gateway) serveConfig(_ *http1.Exchange, c *call) (answer, error) {
	return c.asJSON(g.configuration(c))
}

// serveModelReady also answers OpenAI's GET /v1/models/ID, which succeeds without replicas.
func (g *Gateway) serveModelReady(_ *http1.Exchange, c *call) (answer, error) {
	err := g.modelReady(c)
	ready := oip.ReadyResponse{Name: c.model, Ready: err == nil}
	if m := g.retrievedModel(c.method, c.path); m != nil {
		return c.asJSON(struct {
			oip.ReadyResponse
			*openai.Model
		}{ready, describeForOpenAI(m)}, nil)
	}
	return c.asJSON(ready, err)
}

func (*Gateway) serveControl(*http1.Exchange, *call) (answer, error) { return nil, errControl }
