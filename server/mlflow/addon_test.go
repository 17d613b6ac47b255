package mlflow

import (
	"maps"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestAddonMetrics(t *testing.T) {
	b := newBridge(t, func(_, _ string, _ object) any {
		return object{"SaveFailed": true, "Used": object{"default": object{"files": 0.5}}}
	})
	b.readAddon(t.Context())
	registry := prometheus.NewRegistry()
	registry.MustRegister(b)
	families, err := registry.Gather()
	rxtest.Must(t, err)

	got := map[string]float64{}
	for _, family := range families {
		got[family.GetName()] = family.GetMetric()[0].GetGauge().GetValue()
	}
	want := map[string]float64{"rxvision_mlflow_save_failed": 1, "rxvision_mlflow_share_used_ratio": 0.5}
	if !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
