package recovery

import (
	"cmp"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/internal/telemetry/metric"
)

// Status describes a server's part in recovery.
type Status struct {
	Standby bool
	Joining bool `json:",omitempty"` // the server has no data, and waits for the other servers of its site
	Site    string
	Server  string
	Epoch   Epoch  // the newest that the server knows
	Index   uint64 // the last log index that the server has applied
	// Lag is how far the backup is behind the active site. On a standby only Seconds is set, to the time since the
	// standby last reached the end of the backup.
	Lag Lag
	// Missing names what would be missing if the active site were lost now. Problems need an operator's attention.
	Missing  []string
	Problems []string

	// The caller fills in these fields. They are empty for the parts that a region lacks.
	Drill       string   `json:",omitempty"` // the results of drills
	Postgres    []string `json:",omitempty"` // each PostgreSQL server that uses the backup
	MLflow      string   `json:",omitempty"` // whether the aliases of linked models agree with MLflow
	Artifacts   string   `json:",omitempty"` // how far MLflow's artifacts are copied
	Checkpoints string   `json:",omitempty"` // how many the backup has
	Features    []string `json:",omitempty"` // whether each Feast project's online store at this site is filled

	// These fields are set on the active site.
	Sync    bool      `json:",omitempty"`
	Shipper string    `json:",omitempty"` // name of the server that ships
	Oldest  time.Time `json:",omitzero"`  // the earliest point in time that can be restored

	// These fields are set on a standby.
	Written  time.Time `json:",omitzero"`  // when the last segment was written, by the active site's clock
	Verified uint64    `json:",omitempty"` // the last index at which the state's hash matched the source's
}

// NoSnapshot is in Status.Missing until the backup can be restored.
const NoSnapshot = "the whole state: no snapshot has reached the backup yet"

// lagLimit is the lag from which the status reports a problem.
const lagLimit = 10 * time.Second

// joining reports whether this server still waits for the state of the region in the backup.
func (s *Shipper) joining() bool { return s.awaited.Number > 0 && s.sample().index == 0 }

// Status returns the status as this server knows it.
func (s *Shipper) Status() Status {
	if s.joining() {
		return Status{
			Joining: true, Site: s.cfg.Site, Server: s.cfg.Server, Epoch: s.awaited, Problems: []string{s.JoinAdvice()},
			Missing: []string{"unknown: this server has no state to compare with the backup"},
		}
	}
	now := s.sample()
	fence := s.fence.state()
	lag, shipped := s.lag.lag(now)
	// The recorded progress may be out of date, so count inherited entries only if the bucket cannot be asked.
	if oldest := s.inherited.Load(); oldest != nil && shipped < oldest.index && fence.err != nil {
		lag.Seconds = max(lag.Seconds, (now.at - oldest.at).Seconds())
	}
	s.mu.Lock()
	found := s.findings
	s.mu.Unlock()
	out := Status{
		Site: s.cfg.Site, Server: s.cfg.Server, Epoch: cmp.Or(fence.newest, fence.own), Index: now.index, Lag: lag,
		Sync: s.cfg.Sync, Shipper: found.Shipper, Oldest: found.Oldest, Problems: slices.Clone(found.Problems),
	}
	problem := func(format string, args ...any) { out.Problems = append(out.Problems, fmt.Sprintf(format, args...)) }
	switch p, _ := s.currentProgress(); {
	case p == nil && s.recorded().Shipped == 0:
		out.Missing = []string{NoSnapshot}
	case lag.Entries > 0:
		out.Missing = []string{fmt.Sprintf("the changes of the last %.1f s", lag.Seconds)}
	}
	out.Missing = append(out.Missing, found.Missing...)
	if err := s.fence.check(); err != nil {
		problem("%v", err)
	} else if fence.err != nil {
		problem("%s cannot check the epoch: %v", s.cfg.Server, fence.err)
	}
	if lag.Seconds > lagLimit.Seconds() {
		problem("the backup is %.0f s behind", lag.Seconds)
	}
	if lag.Bytes > s.cfg.BufferBytes {
		problem("the buffer of %d bytes is full; the backup will continue from a new snapshot, "+
			"and the time in between cannot be restored", s.cfg.BufferBytes)
	}
	if s.recorded().HookDue && s.cfg.Hook != nil {
		problem("the promotion hook has not succeeded yet; see the log of %s", s.cfg.Server)
	}
	return out
}

// HoldsBucket reports whether this server has seen that its cluster has the newest epoch. The error is the reason why
// its last check failed.
func (s *Shipper) HoldsBucket() (bool, error) {
	fence := s.fence.state()
	if shipped, _ := s.currentProgress(); fence.starting() && shipped == nil {
		return false, nil
	}
	return fence.err == nil && fence.age != never && !fence.deposed, fence.err
}

// Status returns the standby's status.
func (s *Standby) Status() Status {
	v := s.view()
	now := s.cfg.Clock()
	out := Status{
		Standby: true, Site: s.cfg.Site, Server: s.cfg.Server, Epoch: v.newest, Index: v.pos.Index,
		Lag: Lag{Seconds: (now - v.caughtUp).Seconds()}, Written: v.pos.Time, Verified: s.verified.Load(),
	}
	problem := func(format string, args ...any) { out.Problems = append(out.Problems, fmt.Sprintf(format, args...)) }
	if v.err != nil {
		problem("cannot follow the backup: %v", v.err)
	}
	if v.damage != nil {
		problem("%v; the newest verifiable state is index %d", v.damage, v.pos.Index)
		out.Missing = append(out.Missing, fmt.Sprintf("the changes after index %d", v.pos.Index))
	}
	if err := s.diverged.Load(); err != nil {
		problem("%v; the standby will reload the next snapshot", *err)
	}
	if v.unfit != nil {
		problem("this standby cannot be promoted: %v", v.unfit)
	}
	if !v.loaded {
		out.Missing = append(out.Missing, "the whole state: the standby has not loaded the backup yet")
		return out
	}
	if silence := now - v.received; v.err == nil && v.damage == nil && silence > 3*heartbeatInterval {
		problem("the active site has not written to the backup for %.0f s", silence.Seconds())
	}
	return out
}

// counters hold the totals of a Shipper.
type counters struct {
	raw, stored, errors atomic.Uint64
	shipping            atomic.Bool
}

func counter(c metric.Counter, value *atomic.Uint64) prometheus.Collector {
	return c.Func(func() float64 { return float64(value.Load()) })
}

// statusMetrics returns the metrics that both roles have.
func statusMetrics(status func() Status) []prometheus.Collector {
	return []prometheus.Collector{
		metric.RecoveryStandby.Func(func() float64 { return metric.Flag(status().Standby) }),
		metric.RecoveryEpoch.Func(func() float64 { return float64(status().Epoch.Number) }),
		metric.RecoveryLagSeconds.Func(func() float64 { return status().Lag.Seconds }),
		metric.RecoveryProblems.Func(func() float64 { return float64(len(status().Problems)) }),
	}
}

// Metrics returns the Shipper's metrics, for the caller to register.
func (s *Shipper) Metrics() []prometheus.Collector {
	return append(statusMetrics(s.Status),
		s.cfg.Backup.failures,
		metric.RecoveryLagEntries.Func(func() float64 { return float64(s.Status().Lag.Entries) }),
		metric.RecoveryLagBytes.Func(func() float64 { return float64(s.Status().Lag.Bytes) }),
		metric.RecoveryFenced.Func(func() float64 { return metric.Flag(s.Fenced()) }),
		metric.RecoveryShipping.Func(func() float64 { return metric.Flag(s.counters.shipping.Load()) }),
		counter(metric.RecoveryShippedRawBytes, &s.counters.raw),
		counter(metric.RecoveryShippedBytes, &s.counters.stored),
		counter(metric.RecoveryStoredBytes, &s.cfg.Backup.stored),
		counter(metric.RecoveryErrors, &s.counters.errors),
	)
}

// Metrics returns the Standby's metrics, for the caller to register.
func (s *Standby) Metrics() []prometheus.Collector {
	return append(statusMetrics(s.Status),
		s.cfg.Backup.failures,
		metric.RecoveryDiverged.Func(func() float64 { return metric.Flag(s.diverged.Load() != nil) }),
	)
}
