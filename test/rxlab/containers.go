package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/internal/cli/bench"
)

const (
	// containerTimeout limits the duration of one measurement, including the removal of its containers.
	containerTimeout = 15 * time.Minute
	// settleTime is the pause between measurements, which lets the engine finish cleaning up.
	settleTime = 300 * time.Millisecond
)

type containerFlags struct {
	*benchFlags
	host, image, network  string
	starts, count, rounds int
}

func newBenchContainers(b *benchFlags) *cobra.Command {
	c := &containerFlags{benchFlags: b}
	cmd := &cobra.Command{
		Use:   "containers",
		Short: "Compare container start times with Nomad and with the engine alone",
		Long: `Starts containers through rxvision, through Nomad, and directly through the engine's API. The three
take turns on the same engine with the same image. Both schedulers get the same job, and have one
server with its state on disk, one node, and no TLS or ACLs.

The clock runs from the first request to the start time that the engine records for the last
container. The time until a scheduler reports the containers as running is shown separately.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if c.nomad == "" || c.image == "" || !strings.HasPrefix(c.host, "unix://") {
				return errors.New("--nomad, --image and --docker-host unix://PATH are required; see `make bench-containers`")
			}
			if c.count < 1 {
				return fmt.Errorf("--count %d: want a number above zero", c.count)
			}
			report := &bench.Report{Out: cmd.OutOrStdout()}
			return errors.Join(c.run(cmd.Context(), report), report.Save(c.Flags))
		},
	}
	f := cmd.Flags()
	f.StringVar(&c.nomad, "nomad", "", "nomad binary to compare with")
	f.StringVar(&c.host, "docker-host", "", "address of an engine without containers, as unix://PATH")
	f.StringVar(&c.image, "image", "", "image that is already in the engine and contains /bin/sleep")
	f.StringVar(&c.network, "network", "bridge", "network mode of the containers")
	f.IntVar(&c.starts, "starts", 41, "number of rounds that start a single container")
	f.IntVar(&c.rounds, "rounds", 3, "number of rounds that start --count containers")
	f.IntVar(&c.count, "count", 200, "number of containers to start at once")
	return cmd
}

// starter starts containers. It is either a scheduler or the container engine itself.
type starter interface {
	fmt.Stringer
	// start returns once it knows that count new containers are running. The returned function removes them.
	start(ctx context.Context, count int) (remove func() error, err error)
}

// startTimes holds one starter's measurements.
type startTimes struct {
	started  []time.Duration // until the engine started the last container
	reported []time.Duration // until the starter reported all containers as running
}

func (c *containerFlags) run(ctx context.Context, report *bench.Report) (err error) {
	engine := newBenchEngine(c)
	if ids, err := engine.containers(ctx); err != nil {
		return err
	} else if len(ids) > 0 {
		return fmt.Errorf("the engine at %s has %d containers; use an empty engine", c.host, len(ids))
	}
	dir, cleanUp, err := scratchDir()
	if err != nil {
		return err
	}
	defer func() { err = cleanUp(err) }()
	platform, err := c.startPlatform(ctx, filepath.Join(dir, "rxvision"), "--docker-host", c.host)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, platform.stop()) }()
	nomad, stopNomad, err := c.startNomad(ctx, dir, fmt.Sprintf(nomadDocker, c.host))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, stopNomad()) }()
	starters := []starter{
		engine, containerScheduler{newBenchScheduler("rxvision", platform.ServerAddr), c}, containerScheduler{nomad, c},
	}

	fmt.Fprintln(report.Out, "warming up")
	if _, err := engine.takeTurns(ctx, starters, 1, 1, report); err != nil {
		return err
	}
	for _, part := range []struct {
		name                     string
		rounds, count            int
		totalTarget, addedTarget bench.Goal
	}{
		{"one container", c.starts, 1, noTarget, bench.AtMost(0.5).TimesPeer()},
		{fmt.Sprintf("%d containers", c.count), c.rounds, c.count, bench.AtMost(0.8).TimesPeer(), noTarget},
	} {
		if part.rounds < 1 {
			continue
		}
		fmt.Fprintln(report.Out, part.name)
		times, err := engine.takeTurns(ctx, starters, part.rounds, part.count, report)
		if err != nil {
			return err
		}
		compare := func(metric string, target bench.Goal, ours, theirs []time.Duration, floor time.Duration) {
			f := bench.Milliseconds(part.name+": "+metric+", p50", medianTime(ours)-floor)
			f.Peer = nomad.String()
			f.PeerValue = bench.Milliseconds("", medianTime(theirs)-floor).Value
			f.Target = target
			if floor == 0 {
				f.Spread = bench.SpreadOf(ours, theirs)
			}
			report.Add(f)
		}
		floor := medianTime(times[0].started)
		report.Add(bench.Milliseconds(part.name+": engine alone, p50", floor))
		compare("total", part.totalTarget, times[1].started, times[2].started, 0)
		compare("overhead over the engine alone", part.addedTarget, times[1].started, times[2].started, floor)
		compare("until reported as running", noTarget, times[1].reported, times[2].reported, 0)
	}
	return nil
}

func medianTime(times []time.Duration) time.Duration {
	sorted := slices.Sorted(slices.Values(times))
	return (sorted[(len(sorted)-1)/2] + sorted[len(sorted)/2]) / 2
}

// takeTurns measures each starter once per round. The order changes from round to round, so that a starter does not
// always have the same predecessor.
func (e *benchEngine) takeTurns(
	ctx context.Context, starters []starter, rounds, count int, report *bench.Report,
) ([]startTimes, error) {
	times := make([]startTimes, len(starters))
	for round := range rounds {
		for i := range starters {
			if round%2 == 1 && i > 0 {
				i = len(starters) - i
			}
			if err := e.measure(ctx, starters[i], count, &times[i]); err != nil {
				return nil, fmt.Errorf("%s: %w", starters[i], err)
			}
			fmt.Fprintf(report.Out, "  %s: %s ms", starters[i], bench.FormatMillis(times[i].started[round]))
		}
		fmt.Fprintln(report.Out)
	}
	return times, nil
}

// measure starts containers, records the times, and waits until the containers have been removed.
func (e *benchEngine) measure(ctx context.Context, s starter, count int, times *startTimes) error {
	ctx, cancel := context.WithTimeout(ctx, containerTimeout)
	defer cancel()
	time.Sleep(settleTime)
	began := time.Now()
	remove, err := s.start(ctx, count)
	if err != nil {
		return err
	}
	times.reported = append(times.reported, time.Since(began))
	last, err := e.lastStart(ctx, count)
	if err := errors.Join(err, remove()); err != nil {
		return err
	}
	times.started = append(times.started, last.Sub(began))
	for ; ; time.Sleep(settleTime) {
		if ids, err := e.containers(ctx); err != nil || len(ids) == 0 {
			return err
		}
	}
}
