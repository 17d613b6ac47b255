package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/internal/cli/bench"
	"github.com/rxvision/rxvision/internal/sleep"
)

// benchFlags holds the flags shared by all benchmarks.
type benchFlags struct {
	bench.Flags
	binary          binaryPath
	dir, nomad, ort string
	earlier         string
}

func newBench() *cobra.Command {
	var b benchFlags
	cmd := &cobra.Command{
		Use:   "bench",
		Short: "Measure the platform on this machine",
		Long: `Measures the platform, along with a baseline or a peer in the same run. Each benchmark starts the
processes it needs with default settings, a temporary directory and free ports, and stops them
afterwards. Run it in the project's directory.`,
		Example: "  rxlab bench sched --part rate --binary ../other/out/bin/rxvision",
	}
	f := cmd.PersistentFlags()
	b.Register(f)
	f.StringVar((*string)(&b.binary), "binary", "", "rxvision binary to measure; default: the one next to rxlab")
	f.StringVar(&b.earlier, "earlier", "out/tools/rxvision-0.3.0", "earlier rxvision binary, for photos and wake")
	f.StringVar(&b.dir, "dir", ".", "project directory")
	f.StringVar(&b.ort, "ort-library", "", "path of the ONNX Runtime library")
	cmd.AddCommand(
		newBenchServe(&b), newBenchREST(&b), newBenchSoak(&b), newBenchWake(&b), newBenchHostile(&b),
		newBenchControl(&b), newBenchSched(&b), newBenchPlace(&b), newBenchDay(&b), newBenchContainers(&b),
		newBenchRecovery(&b), newBenchCost(&b), newBenchPhotos(&b), newBenchFeatures(&b),
		newBenchNodes(), newBenchPlain(), newBenchPress(),
	)
	return cmd
}

// noTarget marks a figure that is measured for information only.
var noTarget bench.Goal

// sample is the result of a closed-loop measurement.
type sample struct {
	perSecond float64
	p50, p99  time.Duration
}

var errNoSamples = errors.New("no requests were measured")

// closedLoop runs n clients concurrently. Each client calls f again as soon as its previous call returns. After a
// warm-up, closedLoop measures the calls for the given duration. It stops at the first error.
func closedLoop(
	ctx context.Context, n int, duration time.Duration, f func(context.Context, int) error,
) (sample, error) {
	var (
		wg      sync.WaitGroup
		warm    atomic.Bool
		mu      sync.Mutex
		all     []time.Duration
		failure error
	)
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stop := make(chan struct{})
	for i := range n {
		wg.Go(func() {
			var latencies []time.Duration
			defer func() { mu.Lock(); all = append(all, latencies...); mu.Unlock() }()
			for {
				select {
				case <-stop:
					return
				default:
				}
				measured := warm.Load()
				started := time.Now()
				if err := f(ctx, i); err != nil {
					mu.Lock()
					failure = cmp.Or(failure, err)
					mu.Unlock()
					cancel()
					return
				}
				if measured {
					latencies = append(latencies, time.Since(started))
				}
			}
		})
	}
	sleep.For(ctx, duration/5)
	warm.Store(true)
	started := time.Now()
	sleep.For(ctx, duration)
	close(stop)
	wg.Wait()
	took := time.Since(started)
	if failure != nil {
		return sample{}, failure
	}
	if len(all) == 0 {
		return sample{}, cmp.Or(ctx.Err(), errNoSamples)
	}
	slices.Sort(all)
	return sample{float64(len(all)) / took.Seconds(), all[len(all)/2], all[len(all)*99/100]}, nil
}

// requestOnce sends a request and reads the response. Any status other than 200 is an error.
func requestOnce(
	ctx context.Context, client *http.Client, method, target string, header http.Header, body []byte,
) error {
	req, err := http.NewRequestWithContext(ctx, method, target, bytes.NewReader(body))
	if err != nil {
		return err
	}
	req.Header = header
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	response, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		err = fmt.Errorf("%s: %s", resp.Status, response)
	}
	return err
}
