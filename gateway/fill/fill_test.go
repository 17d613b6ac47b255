package fill

import (
	"encoding/json"
	"slices"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/gateway/routing"
)

func TestQueryKeys(t *testing.T) {
	key := cluster.FeatureField{Name: "driver", Type: "INT64", Datatype: "INT64"}
	f := &routing.Features{TaskFeatures: &cluster.TaskFeatures{Keys: []cluster.FeatureField{key}}}
	keys, err := QueryKeys(f, "driver=7&top_k=2")
	if err != nil || len(keys) != 1 {
		t.Fatalf("got %v (%v), want one key", keys, err)
	}
	values, err := keyValues(f.Keys[0], &keys[0])
	if !slices.Equal(values, []any{json.Number("7")}) {
		t.Errorf("got %#v (%v), want the number 7", values, err)
	}
	if _, err := QueryKeys(f, "top_k=2"); err == nil {
		t.Error("a query without the key was accepted")
	}
}
