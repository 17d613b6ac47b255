package daemon

import (
	"context"
	"slices"
	"time"

	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/telemetry/diag"
)

const (
	scrapeChunk = 64 << 10 // bytes
	scrapeRetry = 2 * time.Second
)

// offerMetrics lets the servers read the gateway's metrics until ctx is done.
func (p *process) offerMetrics(ctx context.Context) {
	for sleep.For(ctx, scrapeRetry) {
		err := p.answerScrapes(ctx)
		p.log.Debug("the servers cannot read the metrics", "error", err)
	}
}

// answerScrapes serves one stream, and returns the error that has ended it.
func (p *process) answerScrapes(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := pb.NewFleetClient(p.link).Scrape(ctx)
	if err != nil {
		return err
	}

	for {
		if err := stream.Send(&pb.ScrapeChunk{Gateway: p.conf.Gateway.Name}); err != nil {
			return err
		}
		if _, err := stream.Recv(); err != nil {
			return err
		}
		text, err := diag.MetricsText(p.metrics)
		if err != nil {
			return err
		}
		for part := range slices.Chunk(text, scrapeChunk) {
			if err := stream.Send(&pb.ScrapeChunk{Text: part}); err != nil {
				return err
			}
		}
	}
}
