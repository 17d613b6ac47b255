package gateway

import (
	"github.com/rxvision/rxvision/gateway/fill"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// photo serves POST /v1/models/NAME/TASK. It passes the file on unread: a gateway holds every tenant's traffic, so a
// replica decodes it.
func (g *Gateway) photo(x *http1.Exchange, c *call) (answer, error) {
	if _, err := g.readBody(x, c); err != nil {
		return nil, err
	}
	var keys []oip.Tensor
	var keyNames []string
	if versions, missing := g.router.Table().Candidates(c.model, c.ref, c.grant.Rollout); missing == nil {
		if f := routing.Preferred(versions).Features; f != nil {
			var err error
			if keys, err = fill.QueryKeys(f, x.Query()); err != nil {
				return nil, err
			}
		}
	}
	for _, key := range keys {
		keyNames = append(keyNames, key.Name)
	}
	request, err := vision.NewRequest(c.part, x.Query(), x.Header("Content-Type"), c.in, keyNames...)
	if err != nil {
		return nil, err
	}
	request.Inputs = append(request.Inputs, keys...)

	response, err := g.respond(c, request)
	if err != nil {
		return nil, err
	}
	return c.asJSON(vision.NewResponse(response))
}
