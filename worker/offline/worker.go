package offline

import (
	"context"
	"crypto/rand"
	"errors"
	"log/slog"
	"net/http"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/sync/errgroup"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/worker"
)

// Requests at a time. They also hide the time of reading from a bucket, and let a GPU form batches.
const (
	parallelPerCPU = 4
	minParallel    = 16
	gpuParallel    = 128
)

// ErrInterrupted marks the error of a run that was canceled, or whose worker has failed. Another run can continue.
var ErrInterrupted = errors.New("interrupted before every input had its row")

// RunWithWorker is like Run. It starts a worker for one model, which only this process can call.
func RunWithWorker(ctx context.Context, c Config, w worker.Config, log *slog.Logger) error {
	token := rand.Text()
	w.Listen, w.Tokens = "127.0.0.1:0", []string{token}
	c.Model, c.Version = w.Models[0].Name, w.Models[0].Version
	c.Parallel = max(minParallel, parallelPerCPU*w.Processors)
	if len(w.Providers) > 0 {
		c.Parallel = gpuParallel
	}

	// The worker outlives an interruption, so that no request fails because of it.
	serving, stopServing := context.WithCancel(context.WithoutCancel(ctx))
	g, working := errgroup.WithContext(ctx)
	ready := make(chan string, 1)
	g.Go(func() error {
		return worker.Run(serving, w, log, prometheus.NewRegistry(), func(address string) { ready <- address })
	})
	g.Go(func() error {
		defer stopServing()
		select {
		case address := <-ready:
			transport := &http.Transport{MaxIdleConnsPerHost: c.Parallel, DisableCompression: true}
			defer transport.CloseIdleConnections()
			c.Worker = &oip.Client{BaseURL: "http://" + address, HTTP: &http.Client{Transport: withToken{token, transport}}}
			return Run(working, c)
		case <-working.Done():
			return ErrInterrupted
		}
	})

	err := g.Wait()
	if err != nil && ctx.Err() != nil {
		return ErrInterrupted
	}
	return err
}

type withToken struct {
	token string
	next  http.RoundTripper
}

func (w withToken) RoundTrip(r *http.Request) (*http.Response, error) {
	r = r.Clone(r.Context())
	r.Header.Set("Authorization", "Bearer "+w.token)
	return w.next.RoundTrip(r)
}
