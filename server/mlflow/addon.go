package mlflow

import (
	"context"
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
)

const addonInterval = 10 * time.Second

// An addonStatus is the report of jobs/addons/mlflow_shares.py.
type addonStatus struct {
	SaveFailed bool
	Used       map[string]map[string]float64 // the part of the share, by workspace and resource
}

// readAddon updates the add-on's status on the leader. While the add-on does not answer, its last status stands.
func (b *Bridge) readAddon(ctx context.Context) {
	if !b.Enabled() || !b.cfg.Store.IsLeader() {
		b.addon.Store(nil)
		return
	}
	status := new(addonStatus)
	if err := b.call(ctx, cluster.DefaultNamespace, http.MethodGet, "/rxvision/status", nil, status); err != nil {
		b.cfg.Logger.Debug("cannot read the add-on's status", "error", err)
		return
	}
	b.addon.Store(status)
}

// Describe implements prometheus.Collector.
func (b *Bridge) Describe(ch chan<- *prometheus.Desc) {
	ch <- metric.MLflowSaveFailed.Desc()
	ch <- metric.MLflowShareUsed.Desc()
}

// Collect implements prometheus.Collector.
func (b *Bridge) Collect(ch chan<- prometheus.Metric) {
	status := b.addon.Load()
	if status == nil {
		return
	}
	ch <- metric.MLflowSaveFailed.Sample(metric.Flag(status.SaveFailed))
	for _, ns := range b.cfg.Store.State().Snapshot().Namespaces(nil, "") {
		for resource, used := range status.Used[Workspace(ns.Name)] {
			ch <- metric.MLflowShareUsed.Sample(used, ns.Name, resource)
		}
	}
}
