package wire

import (
	"slices"
	"testing"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

func TestCloneOutlastsItsBuffer(t *testing.T) {
	v := &routing.Version{Number: 2, Metadata: oip.ModelMetadata{Name: "m"}}
	head := func(model string) []byte { return []byte(model + " ") }
	for name, c := range map[string]struct {
		head func(string) []byte
		to   *routing.Replica
		want string
	}{
		"tensors":            {nil, &routing.Replica{}, "rest"},
		"named for a worker": {head, &routing.Replica{}, "m:2 rest"},
		"named for a server": {head, &routing.Replica{Protocol: "openai", ServedName: "own"}, "own rest"},
	} {
		t.Run(name, func(t *testing.T) {
			buffer := []byte("rest")
			r := Request{Head: c.head, Body: [][]byte{nil, buffer}}.Clone()
			clear(buffer)
			if got := string(slices.Concat(r.Addressed(v, c.to).Body...)); got != c.want {
				t.Errorf("got %q, want %q", got, c.want)
			}
		})
	}
}
