package checkpoints

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
)

// collector reports the size and age of checkpoints on the leader.
type collector struct{ store Store }

func (collector) Describe(ch chan<- *prometheus.Desc) {
	ch <- metric.CheckpointBytes.Desc()
	ch <- metric.CheckpointAge.Desc()
	ch <- metric.CheckpointOverdue.Desc()
}

func (c collector) Collect(ch chan<- prometheus.Metric) {
	if !c.store.IsLeader() {
		return
	}
	snap := c.store.State().Snapshot()
	namespaces := map[string]bool{}
	ages := map[cluster.JobKey]time.Duration{}
	overdue := map[cluster.JobKey]bool{}
	for _, set := range snap.CheckpointSets(nil, cluster.AllNamespaces) {
		namespaces[set.Key.Namespace] = true
		a := snap.ActiveWriter(set)
		if a == nil {
			continue
		}
		since := cluster.Time(a.CreateTime)
		for _, stored := range set.Stored {
			if stored.Kind != cluster.KindFailed && stored.Kind != cluster.KindLogs {
				since = max(since, stored.Stored)
			}
		}
		job := cluster.JobKey{Namespace: a.Namespace, ID: cluster.Printable(a.JobID)}
		age := time.Since(since.Std())
		ages[job] = max(ages[job], age)
		overdue[job] = overdue[job] || age > set.Policy.Interval
	}

	for name := range namespaces {
		ch <- metric.CheckpointBytes.Sample(float64(snap.Footprint(name).CheckpointBytes), name)
	}
	for job, age := range ages {
		ch <- metric.CheckpointAge.Sample(age.Seconds(), job.Namespace, job.ID)
		ch <- metric.CheckpointOverdue.Sample(metric.Flag(overdue[job]), job.Namespace, job.ID)
	}
}
