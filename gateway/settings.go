package gateway

import (
	"context"
	"net/http"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/transport/http1"
)

// settings returns the server of Triton's calls for log settings, trace settings and shared memory. The settings are
// the gateway's own. No such call reaches a worker.
func (g *Gateway) settings() *oip.Settings {
	checkModel := func(ctx context.Context, name string) error {
		_, err := rpcCall(g, g.beginRPC(ctx, route.ModelSettings, name, ""), func(*call) (any, error) { return nil, nil })
		return err
	}
	return &oip.Settings{Log: g.log, TraceShare: g.cfg.Tracer.Share(), CheckModel: checkModel}
}

// serveSettings serves an admitted REST call to oip.Settings. The call needs no token, so its body must be small.
func (g *Gateway) serveSettings(x *http1.Exchange, c *call) (answer, error) {
	body, err := x.ReadBody(nil, maxMetadataBytes, c.reservation.Reserve)
	if err != nil && oip.StatusOf(err) == 0 {
		err = oip.Errorf(http.StatusBadRequest, "expected settings of at most %d bytes: %v", maxMetadataBytes, err)
	}
	if err != nil {
		return nil, err
	}
	settings, _ := oip.ParseSettingsPath(c.path)
	return c.asJSON(g.settings().Serve(c.ctx, settings, body))
}
