package client

import (
	"context"
	"net/url"
	"strconv"

	"github.com/rxvision/rxvision/client/apitype"
)

// Runs lists the newest batch jobs of the client's namespace, with their last metrics. Each word of filter must occur
// in a run's ID, owner, command or result.
func (c *Client) Runs(ctx context.Context, filter string, limit int) (*apitype.Runs, error) {
	out := new(apitype.Runs)
	query := url.Values{"q": {filter}, "limit": {strconv.Itoa(limit)}, "metrics": {"true"}}
	return out, c.get(ctx, []string{"runs"}, query, out)
}

// Curves returns the scalars in a run's TensorBoard files. Call it again while the result is Loading.
func (c *Client) Curves(ctx context.Context, job string) (*apitype.RunCurves, error) {
	out := new(apitype.RunCurves)
	return out, c.get(ctx, []string{"runs", "curves", job}, nil, out)
}
