package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/cli/bench"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/loadtest"
	"github.com/rxvision/rxvision/internal/sleep"
)

type wakeFlags struct {
	*benchFlags
	times, crowds, crowd int
	pause                time.Duration
	part, detector       string
}

func newBenchWake(b *benchFlags) *cobra.Command {
	w := wakeFlags{benchFlags: b}
	cmd := &cobra.Command{
		Use:   "wake",
		Short: "Measure the cold-start latency of a model scaled to zero, for single requests and bursts",
		Long: `Starts a temporary platform and serves the sample model from a group that can scale to zero ("min = 0").
It repeatedly measures the latency of the first request after scaling to zero, and then does the same
for bursts of concurrent requests. The command fails if any request fails.

The other parts compare with an earlier build: "weights" a model of 1 GiB, "idle" 30 small models without requests,
and "subnormals" a published detector.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return w.run(cmd.Context(), cmd.OutOrStdout()) },
	}
	f := cmd.Flags()
	f.StringVar(&w.part, "part", "", "part to run: start, weights, idle or subnormals; default: all")
	f.StringVar(&w.detector, "detector", "out/bench/rapidocr/rapidocr/models/PP-OCRv6_det_small.onnx",
		"model for the part subnormals")
	f.IntVar(&w.times, "times", 50, "number of cold starts triggered by a single request")
	f.IntVar(&w.crowds, "crowds", 3, "number of cold starts triggered by a burst of requests")
	f.IntVar(&w.crowd, "crowd", 1000, "number of concurrent requests per burst")
	f.DurationVar(&w.pause, "pause", 3*time.Second,
		"idle time before each cold start, during which the node prepares its next worker")
	return cmd
}

const wakeModel = "wake"

func (w wakeFlags) run(ctx context.Context, out io.Writer) (err error) {
	validBurst := w.crowd >= 1 && w.crowd <= bench.MaxClients
	if w.times < 1 || w.crowds < 0 || !validBurst {
		return fmt.Errorf("got --times %d, --crowds %d, --crowd %d; want --times ≥ 1, "+
			"--crowds ≥ 0 and --crowd between 1 and %d", w.times, w.crowds, w.crowd, bench.MaxClients)
	}
	dir, err := os.MkdirTemp("", "rxvision-bench-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()

	fmt.Fprintln(out, bench.Machine())
	r := &bench.Report{Out: out}
	for _, part := range []struct {
		name string
		run  func(ctx context.Context, dir string, r *bench.Report) error
	}{{"start", w.coldStarts}, {"weights", w.compareWeights}, {"idle", w.compareIdle}, {"subnormals", w.compareDetector}} {
		if w.part != "" && w.part != part.name {
			continue
		}
		if err := part.run(ctx, filepath.Join(dir, part.name), r); err != nil {
			return err
		}
	}
	if len(r.Figures) == 0 {
		return fmt.Errorf("unknown part %q: use start, weights, idle or subnormals", w.part)
	}
	return r.Save(w.Flags)
}

func (w wakeFlags) coldStarts(ctx context.Context, dir string, r *bench.Report) (err error) {
	platform, err := w.startPlatform(ctx, dir)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, platform.stop()) }()
	if err := platform.push(ctx, wakeModel, filepath.Join(w.dir, local.SampleModel)); err != nil {
		return err
	}
	m := &serveModel{name: wakeModel, input: "images", shape: []int64{1, 1, 28, 28}}
	dial, err := platform.dialModel(m)
	if err != nil {
		return err
	}
	progress := cli.NewProgress(r.Out, "wake", func(total int64) string { return fmt.Sprintf("of %d cold starts", total) })
	var alone, burst loadtest.Histogram
	for i := range w.times + w.crowds {
		into := &alone
		clients := 1
		if i >= w.times {
			into = &burst
			clients = w.crowd
		}
		if i > 0 {
			if _, err := platform.client.StopJob(ctx, wakeModel, true); err != nil {
				return err
			}
		}
		if err := platform.sleep(ctx, w.pause, 256); err != nil {
			return err
		}
		if err := wake(ctx, dial, clients, into); err != nil {
			progress.Clear()
			return err
		}
		progress.Set(int64(i+1), int64(w.times+w.crowds))
	}
	progress.Clear()
	add := func(what string, h *loadtest.Histogram, q float64, target bench.Goal) {
		f := bench.Milliseconds(what, h.Quantile(q))
		f.Target = target
		r.Add(f)
	}
	add("first request latency, p50", &alone, 0.5, bench.AtMost(300))
	add("first request latency, p99", &alone, 0.99, bench.AtMost(1000))
	if w.crowds > 0 {
		what := fmt.Sprintf("%d concurrent first requests, ", w.crowd)
		add(what+"p50", &burst, 0.5, noTarget)
		add(what+"p99", &burst, 0.99, noTarget)
	}
	return nil
}

// dialModel returns a way to send one row to a model, through the gateway.
func (p *benchPlatform) dialModel(m *serveModel) (loadtest.Dial, error) {
	return bench.Target{Base: &url.URL{Scheme: "http", Host: p.GatewayAddr}, Model: m.name}.Dial(
		oip.Request{Inputs: []oip.Tensor{m.batch(1)}}, bench.BodyBinary)
}

// sleep prepares a cold start. The caller must have stopped the previous job, if any. The method waits until no
// allocation is running, registers the job with a count of zero, and then pauses for the given time.
func (p *benchPlatform) sleep(ctx context.Context, pause time.Duration, memoryMiB int) error {
	for running := true; running; {
		allocs, err := p.client.JobAllocations(ctx, wakeModel)
		if err != nil {
			return err
		}
		running = false
		for _, a := range allocs {
			running = running || a.ClientStatus == cluster.AllocClientRunning
		}
		if err := local.Pause(ctx); err != nil {
			return err
		}
	}
	err := p.run(ctx, wakeModel, fmt.Sprintf(`job %[1]q {
  group "serve" {
    count = 0
    network {
      port "http" {}
    }
    scaling {
      min = 0
      max = 1
      policy {
        check "load" {
          source = "rxvision"
          query  = "in_flight"
          strategy "target-value" {
            target = 8
          }
        }
      }
    }
    task %[1]q {
      driver = "onnx"
      config {
        model = %[1]q
      }
      resources {
        cpu    = 200
        memory = %[2]d
      }
    }
  }
}
`, wakeModel, memoryMiB))
	if err != nil {
		return err
	}
	sleep.For(ctx, pause)
	return ctx.Err()
}

// wake sends one request per client, concurrently, and records the latencies.
func wake(ctx context.Context, dial loadtest.Dial, clients int, into *loadtest.Histogram) error {
	conns := make([]loadtest.Conn, clients)
	defer func() {
		for _, c := range conns {
			if c != nil {
				_ = c.Close()
			}
		}
	}()
	for i := range conns {
		var err error
		if conns[i], err = dial(ctx, time.Now().Add(time.Minute)); err != nil {
			return err
		}
	}
	errs := make([]error, clients)
	took := make([]time.Duration, clients)
	var wg sync.WaitGroup
	for i, c := range conns {
		wg.Go(func() {
			begin := time.Now()
			errs[i] = c.Do()
			took[i] = time.Since(begin)
		})
	}
	wg.Wait()
	failed := 0
	var first error
	for i, err := range errs {
		if err != nil {
			failed++
			first = err
		}
		into.Add(took[i])
	}
	if failed > 0 {
		return fmt.Errorf("%d of %d requests failed, for example: %w", failed, clients, first)
	}
	return nil
}
