package observe

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

const (
	pollInterval   = 200 * time.Millisecond // how often in-flight requests are sampled
	reportInterval = 2 * time.Second        // how often the averages are sent to the servers
	reportTimeout  = 5 * time.Second
	maxReported    = 20_000 // measurements in one report
)

// report sends replica load, queue times, held requests and canary outcomes until ctx ends. Reports are not retried.
func (o *Observer) report(ctx context.Context) {
	client := pb.NewFleetClient(o.cfg.Servers)
	poll := time.NewTicker(pollInterval)
	send := time.NewTicker(reportInterval)
	defer poll.Stop()
	defer send.Stop()
	sums := map[string]int64{}
	polls := 0
	sent := time.Now()
	var meter trafficMeter
	report := func(samples []*pb.Sample) {
		for part := range slices.Chunk(samples, maxReported) {
			reportCtx, cancel := context.WithTimeout(ctx, reportTimeout)
			_, err := client.Report(reportCtx, &pb.Samples{Source: o.cfg.Name, Samples: part})
			if err != nil && ctx.Err() == nil {
				o.cfg.Logger.Debug("failed to send report to the servers", "error", err)
			}
			cancel()
		}
	}
	for {
		select {
		case <-ctx.Done():
			return
		case <-poll.C:
			polls++
			for e := range o.cfg.Table().Replicas() {
				sums[e.Alloc] += e.InFlight.Load()
			}
		case <-o.cfg.Queue.Demand(): // report waiting requests immediately
			report(o.Waiting(false))
		case <-send.C:
			samples := o.Waiting(true)
			for alloc, sum := range sums { // no division by zero: sums is empty until the first poll
				samples = append(samples, &pb.Sample{
					Of: alloc, Metric: cluster.MetricInFlight, Value: float64(sum) / float64(polls),
				})
			}
			for e := range o.cfg.Table().Replicas() {
				if ms, known := e.QueueTime.Mean(e.InFlight.Load()); known {
					samples = append(samples, &pb.Sample{Of: e.Alloc, Metric: cluster.MetricQueueTime, Value: ms})
				}
				if e.Unreached() {
					samples = append(samples, &pb.Sample{Of: e.Alloc, Metric: pb.MetricUnreachable, Value: 1})
				}
			}
			o.ReportTokens(ctx)
			now := time.Now()
			for _, m := range o.cfg.Table().Models {
				for _, t := range m.Rollouts {
					samples = append(samples, t.Samples(now.Sub(sent))...)
				}
			}
			report(append(samples, meter.samples(o.cfg.Table(), now, now.Sub(sent))...))
			clear(sums)
			polls = 0
			sent = now
		}
	}
}

// ReportTokens sends the tokens since the last report, for the cost report. While no server is reachable, they add up.
// After any other error they are dropped, because they may have arrived and must not be charged twice.
func (o *Observer) ReportTokens(ctx context.Context) {
	o.mu.Lock()
	defer o.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	for collected := false; ; {
		if len(o.unsent) == 0 && !collected {
			collected = true
			for _, m := range o.cfg.Table().Models {
				o.unsent = append(o.unsent, countsOf(m).tokens.samples(time.Now())...)
			}
		}
		if len(o.unsent) == 0 {
			return
		}
		part := o.unsent[:min(len(o.unsent), maxReported)]
		_, err := pb.NewFleetClient(o.cfg.Servers).Report(ctx, &pb.Samples{Source: o.cfg.Name, Samples: part})
		if status.Code(err) == codes.Unavailable {
			return
		}
		if err != nil {
			o.cfg.Logger.Warn("failed to report tokens; the cost report may lack them", "error", err)
		}
		o.unsent = o.unsent[len(part):]
	}
}

// Waiting returns the number of requests waiting for a replica, per model. Models without waiting requests are normally
// omitted. If the "all" argument is true, those that are running or can start on demand are reported with a count of
// zero. The zeros let the servers distinguish an idle model from missing data.
func (o *Observer) Waiting(all bool) (samples []*pb.Sample) {
	held := o.cfg.Queue.Counts()
	for name, m := range o.cfg.Table().Models {
		n := held[name]
		servable := func(v *routing.Version) bool { return v.Wakes || v.Starting > 0 || len(v.Ready) > 0 }
		if n > 0 || all && slices.ContainsFunc(m.All, servable) {
			samples = append(samples, &pb.Sample{Of: name, Metric: cluster.MetricHeld, Value: float64(n)})
		}
	}
	return samples
}
