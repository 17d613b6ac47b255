package mlflow

import (
	"fmt"
	"net/http"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestAliasMovesBack serves version 2, and then finds MLflow's alias at version 1.
func TestAliasMovesBack(t *testing.T) {
	first := &version{Version: "1", Source: "a", Created: 100}
	second := &version{Version: "2", Source: "b", Created: 200}
	for _, c := range []struct {
		name    string
		second  *version // what MLflow has under that number
		updated int64    // of the registered model
		want    uint64
	}{
		{"rollback", second, 200, 1},
		{"rollback and deletion", nil, 300, 1},
		{"restore", nil, 100, 2},
		{"restore and a new version", &version{Version: "2", Source: "c", Created: 300}, 300, 2},
	} {
		t.Run(c.name, func(t *testing.T) {
			b := newBridge(t, func(method, route string, in object) any {
				switch {
				case method != http.MethodGet:
					return object{}
				case route == "registered-models/get":
					return object{"registered_model": registeredModel{Created: 1, Updated: c.updated}}
				case in["version"] != "2":
					return object{"model_version": first}
				case c.second != nil:
					return object{"model_version": c.second}
				}
				return nil
			})
			for i, v := range []*version{first, second} {
				apply(t, b, &state.CreateModelVersion{Namespace: "default", Version: &cluster.ModelVersion{
					Model: "m", Digest: fmt.Sprintf("sha256:%064x", i),
					MLflow: []*cluster.MLflowImport{{Namespace: "default", Name: "m", From: v.id()}},
				}})
			}
			apply(t, b, &state.PutModelLink{
				Move: &state.SetAlias{Alias: "champion", Version: 2},
				Link: &cluster.ModelLink{
					Model: "m", Namespace: "default", Name: "m", Synced: true,
					Aliases: map[string]cluster.LinkedAlias{"champion": {Version: 2, MLflow: second.id()}},
				},
			})

			rxtest.Must(t, b.reconcile(t.Context(), "m"))
			if got := b.cfg.Store.State().Snapshot().Model(nil, "m").Aliases["champion"]; got != c.want {
				t.Errorf("version %d is served, want %d", got, c.want)
			}
		})
	}
}
