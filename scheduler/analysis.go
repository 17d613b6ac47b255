package scheduler

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
)

// Prometheus evaluates the queries that jobs define for canary analysis.
type Prometheus interface {
	// Query returns the values of an instant PromQL query, or none if there is no data. It must enforce a timeout. An
	// error with cluster.CodeInvalid means that the query itself is invalid.
	Query(ctx context.Context, promql string) ([]float64, error)
}

const (
	analysisEvery = 2 * time.Second  // interval between checks of each analysis
	maxReportAge  = 10 * time.Second // maximum age of a gateway's canary metrics
	queryEvery    = 10 * time.Second // interval between queries; Prometheus data does not change faster
	maxAnalyses   = 16               // limit on concurrent checks, which may block on Prometheus

	// tallyFold is the span of samples that tally.fold sums at a time. It must be shorter than the time for which
	// Metrics keeps samples.
	tallyFold = 4 * time.Minute

	tallyPast = 10 * time.Minute // how far back a new leader reads metrics

	// minBadResponses is the minimum number of bad responses needed to fail an analysis. A completely broken canary is
	// caught within ten requests, but a few requests from one broken client are tolerated.
	minBadResponses = 10
)

// watchAnalyses advances canary analyses from step to step. It fails a deployment whose canaries exceed a limit of the
// analysis, such as the error rate.
func (s *Scheduler) watchAnalyses(ctx context.Context) error {
	tallies := map[string]*tally{}
	every := time.NewTicker(analysisEvery)
	defer every.Stop()
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-every.C:
		}
		snap := s.store.State().Snapshot()
		active := map[string]*tally{}
		var g errgroup.Group
		g.SetLimit(maxAnalyses)
		for _, d := range snap.ActiveDeployments(nil) {
			analyses := map[string]*tally{}
			for name, group := range d.TaskGroups {
				if group.Trial == nil || !group.Unpromoted() {
					continue
				}
				id := d.AnalysisID(name)
				t := tallies[id]
				if t == nil || t.stale(group.Trial) {
					t = newTally(id, group.Trial, now())
				}
				analyses[name] = t
				active[id] = t
			}
			if len(analyses) > 0 {
				g.Go(func() error {
					s.panics.Do("canary analyses", d.ID, func() { s.analyze(ctx, snap, d, analyses) })
					return nil
				})
			}
		}
		_ = g.Wait() // the goroutines always return nil
		tallies = active
	}
}

// analyze checks the canary analyses of one deployment and commits the result.
func (s *Scheduler) analyze(
	ctx context.Context, snap *state.Snapshot, d *cluster.Deployment, analyses map[string]*tally,
) {
	cmd := &state.UpdateDeployment{Update: &cluster.DeploymentStatusUpdate{DeploymentID: d.ID}}
	for name, t := range analyses {
		g := d.TaskGroups[name]
		v := s.judge(ctx, d.Namespace, g.Trial, t, now())
		if v.failed != "" {
			n := s.store.State().Snapshot().Deployment(nil, d.ID)
			// The canaries may have been promoted while the query was running.
			if n != nil && n.TaskGroups[name].Unpromoted() {
				s.failDeployment(ctx, d, v.failed)
			}
			return
		}
		u := advanceAnalysis(g, name, snap.HealthyCanaries(d, name), v.waits, now())
		if u != nil && d.Status == cluster.DeploymentRunning {
			cmd.Trials = append(cmd.Trials, u)
		}
	}
	if len(cmd.Trials) == 0 {
		return
	}
	_, err := s.apply(ctx, cmd)
	for _, u := range cmd.Trials {
		log := s.log.With("deployment", d.ID, "job", d.JobID, "group", u.Group, "step", u.Step+1,
			"of", len(d.TaskGroups[u.Group].Trial.Policy.Steps))
		switch {
		case err == nil:
			log.Info("canary analysis in progress", "waits_for", u.Waits)
		case ctx.Err() == nil && cluster.CodeOf(err) != cluster.CodeConflict: // conflict: the deployment changed
			log.Error("failed to update canary analysis", "error", err)
		}
	}
}

// advanceAnalysis returns the update for an analysis that is within its limits, or nil if nothing has changed.
func advanceAnalysis(
	g *cluster.DeploymentState, name string, healthy int, waits []string, now cluster.Time,
) *cluster.CanaryAnalysisUpdate {
	t := g.Trial
	u := &cluster.CanaryAnalysisUpdate{Group: name, Step: t.Step, Waits: strings.Join(waits, ", and for ")}
	if len(u.Waits) > cluster.MaxAnalysisWaits {
		u.Waits = strings.ToValidUTF8(u.Waits[:cluster.MaxAnalysisWaits], "")
	}
	timed := t.Step < len(t.Policy.Steps) && t.Policy.Steps[t.Step].For > 0
	elapsed := timed && now >= t.Since.Add(t.Policy.Steps[t.Step].For)
	switch {
	case t.Since == 0 && healthy < g.DesiredCanaries:
		// Wait for the canaries to become healthy. If that takes too long, the progress deadline fails the deployment.
		return nil
	case t.Since == 0:
	case elapsed && healthy >= g.DesiredCanaries && waits == nil:
		u.Step++
	case u.Waits == t.Waits:
		return nil
	}
	return u
}

// verdict is the result of checking an analysis against its limits.
type verdict struct {
	failed string   // describes the exceeded limit, or ""
	waits  []string // data still needed before the step can finish
}

// limit is the maximum fraction of canary responses that may be bad.
type limit struct {
	total, bad string // names of the metrics that count all and bad responses
	maxPPM     int64  // parts per million; 0 means no limit
	desc       string // describes the bad responses in messages
}

func limitsOf(p *cluster.CanaryAnalysis) []limit {
	return []limit{
		{cluster.MetricCanaryResponses, cluster.MetricCanaryErrors, p.MaxErrors, "canary responses are errors"},
		{
			cluster.MetricCanaryResponses, cluster.MetricCanarySlow, p.MaxSlow,
			fmt.Sprintf("canary responses took longer than %v", p.SlowAfter),
		},
		{
			cluster.MetricCanaryCompared, cluster.MetricCanaryDifferent, p.MaxDifferent,
			"canary responses differ from those of the old version",
		},
	}
}

// judge compares the canaries' metrics with the limits of the analysis. It includes canaries that have exited, because
// a version that crashes is bad even if it restarts quickly. Prometheus is queried only after all canaries have become
// healthy, since there is no useful data before then.
func (s *Scheduler) judge(
	ctx context.Context, namespace string, analysis *cluster.CanaryAnalysisState, t *tally, now cluster.Time,
) (v verdict) {
	for _, l := range limitsOf(analysis.Policy) {
		if l.maxPPM == 0 {
			continue
		}
		if s.measured == nil || !t.hasData(s.measured, l.total) || !t.hasData(s.measured, l.bad) {
			v.waits = append(v.waits, fmt.Sprintf("%s (not reported by any gateway)", l.bad))
			continue
		}
		failed, waits := l.judge(t.count(s.measured, l.total), t.count(s.measured, l.bad))
		if failed != "" {
			return verdict{failed: failed}
		}
		if waits != "" && (l.total != cluster.MetricCanaryResponses || analysis.ServesRequests()) {
			v.waits = append(v.waits, waits)
		}
	}
	t.fold(s.measured, now)
	if analysis.Policy.Query == "" || analysis.Since == 0 {
		return v
	}
	if t.queried == 0 || now >= t.queried.Add(queryEvery) {
		was := t.result
		var err error
		t.result, err = s.queryVerdict(ctx, namespace, analysis.Policy.Query)
		if err != nil && !slices.Equal(was.waits, t.result.waits) {
			s.log.Warn("canary query to Prometheus failed", "trial", t.id, "query", analysis.Policy.Query, "error", err)
		}
		t.queried = now
	}
	v.failed = t.result.failed
	v.waits = append(v.waits, t.result.waits...)
	return v
}

// judge returns a failure message if the limit is exceeded, or a description of the missing data if the result is
// inconclusive. Both are empty if the limit is met.
//
// Small samples are noisy, so a slight excess does not fail the canary. If the limit allows n bad responses, the canary
// fails above n + 3*sqrt(n), a margin of about three standard deviations. For n = 100, it fails above 130.
//
// Passing requires at least 3/p responses, where p is the allowed fraction of bad responses. For 1%, that is 300. This
// sample is large enough to reveal a problem: at an error rate of 1%, 300 responses include an error 95% of the time.
func (l limit) judge(of, bad float64) (failed, waits string) {
	most := float64(l.maxPPM) / 1e6
	allowed := of * most
	least := math.Ceil(3 / most)
	switch {
	case bad >= minBadResponses && bad > allowed+3*math.Sqrt(allowed):
		return fmt.Sprintf("Failed: %.3g %% of %.0f %s (limit: %s)",
			min(100*bad/of, 100), of, l.desc, cluster.Percent(l.maxPPM)), ""
	case of < least:
		return "", fmt.Sprintf("%.0f responses to evaluate %s", least, l.bad)
	case bad > allowed:
		return "", fmt.Sprintf("more responses, since %s is just above its limit", l.bad)
	}
	return "", ""
}

// queryVerdict runs a canary query against Prometheus. The verdict is always valid; the error is only for logging.
func (s *Scheduler) queryVerdict(ctx context.Context, namespace, query string) (verdict, error) {
	if !s.store.State().Snapshot().AllowsCanaryQuery(namespace) { // the job may be older than the namespace's rules
		return verdict{
			waits: []string{"an operator to allow rx_canary_query with the namespace's meta." + cluster.MetaAllowCanaryQuery},
		}, nil
	}
	unconfigured := verdict{
		waits: []string{"the result of rx_canary_query, but the leader has no Prometheus configured (--prometheus-address)"},
	}
	if s.prometheus == nil {
		return unconfigured, nil
	}
	values, err := s.prometheus.Query(ctx, query)
	if err != nil {
		values = nil // ignore partial results
	}
	missing := len(values) == 0
	for _, x := range values {
		missing = missing || math.IsNaN(x)
		if x == 0 {
			return verdict{failed: "Failed: rx_canary_query returned 0, which means that the canaries are bad"}, nil
		}
	}
	switch {
	case cluster.CodeOf(err) == cluster.CodeUnsupported:
		return unconfigured, nil
	case cluster.CodeOf(err) == cluster.CodeInvalid:
		return verdict{waits: []string{"rx_canary_query, which is invalid: " + err.Error()}}, nil
	case err != nil:
		return verdict{
			waits: []string{"Prometheus, which is not responding to rx_canary_query (see the leader's log)"},
		}, err
	case missing:
		return verdict{waits: []string{"rx_canary_query, for which Prometheus has no data"}}, nil
	}
	return verdict{}, nil
}

// tally sums the gateways' metrics for the current step of an analysis. Metrics are kept for only a few minutes, so
// the leader accumulates older samples here. A new leader starts from the samples that are still available.
type tally struct {
	id      string
	step    int
	started bool         // the step has started, which happens once all canaries are healthy
	from    cluster.Time // samples before this time are included in the sums field
	sums    map[string]float64
	queried cluster.Time // time of the last Prometheus query, or 0
	result  verdict
}

func newTally(id string, analysis *cluster.CanaryAnalysisState, now cluster.Time) *tally {
	return &tally{
		id: id, step: analysis.Step, started: analysis.Since != 0, from: max(analysis.Since, now.Add(-tallyPast)),
		sums: map[string]float64{},
	}
}

// stale reports whether the analysis has started or changed step since t was created.
func (t *tally) stale(analysis *cluster.CanaryAnalysisState) bool {
	return t.step != analysis.Step || !t.started && analysis.Since != 0
}

// hasData reports whether any gateway has recently sent the metric.
func (t *tally) hasData(m Metrics, metric string) bool {
	_, known := m.Latest(t.id, metric, maxReportAge)
	return known
}

func (t *tally) count(m Metrics, metric string) float64 {
	return t.sums[metric] + m.Total(t.id, metric, t.from.Std(), tallyPast)
}

// fold adds the oldest samples to t.sums, so that they still count after Metrics has discarded them. It leaves out
// samples newer than maxReportAge, because those may still change.
func (t *tally) fold(m Metrics, now cluster.Time) {
	if m == nil || now < t.from.Add(tallyFold+maxReportAge) {
		return
	}
	for _, metric := range []string{
		cluster.MetricCanaryResponses, cluster.MetricCanaryErrors, cluster.MetricCanarySlow, cluster.MetricCanaryCompared,
		cluster.MetricCanaryDifferent,
	} {
		t.sums[metric] += m.Total(t.id, metric, t.from.Std(), tallyFold)
	}
	t.from = t.from.Add(tallyFold)
}
