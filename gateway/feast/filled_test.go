package feast

import (
	"strings"
	"testing"

	"github.com/rxvision/rxvision/gateway/feast/feasttest"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestDescribeFill(t *testing.T) {
	server, client := feasttest.Redis(t)
	dir := feasttest.Repository(t, `{type: redis, connection_string: "`+server.Addr+`"}`)
	for _, c := range []struct {
		command []any
		want    string
		lacking bool
	}{
		{[]any{"ping"}, "no record of a complete materialization", false},
		{[]any{"flushdb"}, "project shop is empty", true},
		{[]any{"set", "rxvision:materialized:shop", "started"}, "is partly filled", true},
		{[]any{"set", "rxvision:materialized:shop", "complete"}, "is filled", false},
		{[]any{"config", "set", "requirepass", "other"}, "cannot be checked: NOAUTH", false},
	} {
		t.Run(c.want, func(t *testing.T) {
			rxtest.Must(t, client.Do(t.Context(), c.command...).Err())
			if got, lacking := DescribeFill(t.Context(), dir); !strings.Contains(got, c.want) || lacking != c.lacking {
				t.Errorf("got %q and %t, want %q and %t", got, lacking, c.want, c.lacking)
			}
		})
	}
}
