package admission

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rxvision/rxvision/gateway/auth"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/inference/route"
)

// callers authorizes everything, and finds the caller by the name of the model.
type callers map[string]auth.Caller

func (c callers) Authorize(_ context.Context, _, model string, _ ...acl.Capability) (auth.Caller, error) {
	return c[model], nil
}

func TestKeyLimits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table := &routing.Table{Models: map[string]*routing.Model{"slow": {}, "fast": {}, "first": {}, "second": {}}}
		a := New(Config{Rate: 1, Burst: 50, Table: func() *routing.Table { return table }, Authorizer: callers{
			"slow": {Accessor: "1", PerMinute: 1}, "fast": {Accessor: "2", PerMinute: 600},
			"first": {Accessor: "3", LimitedAs: "ann"}, "second": {Accessor: "4", LimitedAs: "ann"},
		}})
		for i, step := range []struct {
			after time.Duration
			key   string
			want  int // of 100 requests
		}{
			{0, "slow", 1},
			{0, "fast", 11},
			{time.Second, "fast", 10},
			{50 * time.Second, "slow", 0},
			{time.Hour, "slow", 1},
			{0, "first", 50},
			{0, "second", 0},
		} {
			time.Sleep(step.after)
			request := Request{Route: route.Named(route.Infer), Model: step.key, Arrived: time.Now()}
			admitted := 0
			for range 100 {
				if _, err := a.Admit(t.Context(), request, func(string) string { return "" }); err == nil {
					admitted++
				}
			}
			if admitted != step.want {
				t.Errorf("step %d: admitted %d requests of key %s, want %d", i, admitted, step.key, step.want)
			}
		}
	})
}
