package server

import (
	"context"
	"fmt"
	"net"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/addon"
	"github.com/rxvision/rxvision/internal/telemetry/diag"
	"github.com/rxvision/rxvision/scheduler/promquery"
)

// hasAddon reports whether an add-on has been started, and not stopped since. It need not be running.
func hasAddon(snap *state.Snapshot, ws state.WatchSet, which addon.Addon) bool {
	job := snap.Job(ws, which.Job())
	return job != nil && !job.Stop
}

// awaitAddon waits until hasAddon returns want. It returns false if ctx is done first.
func (a *active) awaitAddon(ctx context.Context, which addon.Addon, want bool) bool {
	for ctx.Err() == nil {
		snap := a.store.State().Snapshot()
		ws := state.WatchSet{}
		ws.Add(snap.Abandoned())
		if hasAddon(snap, ws, which) == want {
			return true
		}
		_ = ws.WatchCtx(ctx) // the loop checks the context
	}
	return false
}

// dialAddon connects to the allocation of an add-on.
func (a *active) dialAddon(ctx context.Context, which addon.Addon) (net.Conn, error) {
	for _, alloc := range a.store.State().Snapshot().AllocsByJob(nil, which.Job()) {
		if alloc.ClientStatus == cluster.AllocClientRunning && !alloc.Terminal() {
			return a.nodes.DialTask(ctx, alloc, which.Name, which.Port)
		}
	}
	return nil, fmt.Errorf("the job %s in namespace %s is not running", which.Name, addon.Namespace)
}

// hasPrometheus reports whether the region has a Prometheus: the operator's, or the add-on.
func (a *active) hasPrometheus() bool {
	return a.conf.Prometheus != "" || hasAddon(a.store.State().Snapshot(), nil, addon.Monitoring)
}

// newPrometheus returns a client for the operator's Prometheus, or else for the add-on. Queries fail with
// CodeUnsupported while the region has neither.
func (a *active) newPrometheus() (*promquery.Client, error) {
	if a.conf.Prometheus != "" {
		return promquery.New(a.conf.Prometheus)
	}
	return promquery.Through(func(ctx context.Context) (net.Conn, error) {
		if !a.hasPrometheus() {
			return nil, cluster.Errorf(cluster.CodeUnsupported, "the region has no Prometheus")
		}
		return a.dialAddon(ctx, addon.Monitoring)
	}), nil
}

// readMetrics implements diag.MetricsSource.
func (a *active) readMetrics(ctx context.Context, gateway string) ([]byte, error) {
	if gateway != "" {
		return a.nodes.GatewayMetrics(ctx, gateway)
	}
	return diag.MetricsText(a.metrics)
}
