package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/internal/cli/bench"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/proc"
)

// turnsFlags holds the flags of the benchmark that alternates between a worker and another server.
type turnsFlags struct {
	serveFlags
	runs, clients int
	peer          string // name of the other server
}

func newBenchREST(b *benchFlags) *cobra.Command {
	g := turnsFlags{serveFlags: serveFlags{benchFlags: b, bodies: []string{bench.BodyBinary}}, peer: peerGo}
	cmd := &cobra.Command{
		Use:   "rest",
		Short: "Compare a worker's REST throughput with a plain Go server, using wrk",
		Long: `Compares a worker with a plain net/http server. The third-party load generator wrk sends binary tensors.

The two servers take turns, and their order alternates. Each run starts a new server, because a worker
chooses its batch size at startup. The result is each server's median rate and the ratio of the medians.`,
		Args: cobra.NoArgs,
	}
	cmd.RunE = func(cmd *cobra.Command, _ []string) (err error) {
		if g.otherBinary != "" {
			g.peer = otherBuild
			if g.otherBinary, err = filepath.Abs(g.otherBinary); err != nil {
				return err
			}
		}
		return g.run(cmd.Context(), cmd.OutOrStdout())
	}
	f := cmd.Flags()
	f.StringSliceVar(&g.models, "models", []string{"fashion"}, "models to measure, from "+fmt.Sprint(serveModels))
	f.StringVar(&g.otherBinary,
		"beside", "", "another rxvision binary to compare against, instead of the usual server; default: none")
	f.IntVar(&g.runs, "runs", 10, "number of runs per server")
	f.IntVar(&g.clients, "concurrency", 32, "number of concurrent clients")
	f.DurationVar(&g.Each, "each", 2*time.Second, "duration of each run, plus 20 % for warm-up")
	f.StringVar(&g.ocr, "ocr", "out/ocr",
		`directory of the cls and rec models, installed by "tools/install/npm.sh models/ocr"`)
	return cmd
}

func (g *turnsFlags) run(ctx context.Context, out io.Writer) (err error) {
	g.concurrency = []int{g.clients}
	if err := g.check(); err != nil {
		return err
	}
	if g.runs < 1 {
		return fmt.Errorf("--runs %d: use 1 or more", g.runs)
	}
	b := &serveBench{serveFlags: g.serveFlags, out: out}
	models, err := b.open()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(b.dir)) }()
	fmt.Fprintf(out, "%s; shared by the client, server and model\n", bench.Machine())
	r := &bench.Report{Out: out}
	for _, m := range models {
		rates, err := g.compare(ctx, b, m)
		if err != nil {
			return fmt.Errorf("%s: %w", m.name, err)
		}
		f := bench.Figure{
			Metric: fmt.Sprintf("%s, %s, %d clients, median of %d", m.name, g.bodies[0], g.clients, g.runs),
			Unit:   "requests/s",
			Value:  median(rates[ourWorker]), Peer: g.peer, PeerValue: median(rates[g.peer]),
			Spread: bench.SpreadOf(rates[ourWorker], rates[g.peer]),
		}
		if m.name == "fashion" && g.peer == peerGo {
			f.Target = bench.AtLeast(1.6).TimesPeer()
		}
		r.Add(f)
	}
	return r.Save(g.Flags)
}

func median(values []float64) float64 {
	values = slices.Sorted(slices.Values(values))
	n := len(values)
	return (values[(n-1)/2] + values[n/2]) / 2
}

// compare measures the two servers alternately and returns their rates, keyed by server name.
func (g *turnsFlags) compare(ctx context.Context, b *serveBench, m *serveModel) (map[string][]float64, error) {
	want, err := b.measureFloor(ctx, m)
	if err != nil {
		return nil, err
	}
	fmt.Fprintf(b.out, "run %10s %10s requests/s, then server CPU µs per request\n", ourWorker, g.peer)
	rates := map[string][]float64{}
	cpu := map[string]time.Duration{}
	order := []string{ourWorker, g.peer}
	for i := range g.runs {
		for _, name := range order {
			c, err := b.startChecked(ctx, name, m, want)
			if err != nil {
				return nil, fmt.Errorf("%s: %w", name, err)
			}
			var t tally
			err = c.measureWithWrk(ctx, m, b.dir, g.clients, g.Each, &t)
			if err = errors.Join(err, t.first, c.stop()); err != nil {
				return nil, fmt.Errorf("%s: %w", name, err)
			}
			f := t.figure()
			rates[name] = append(rates[name], f.rate)
			cpu[name] = f.server
		}
		slices.Reverse(order)
		fmt.Fprintf(b.out, "%3d %10s %10s %10d %10d\n",
			i+1, bench.FormatRate(rates[ourWorker][i]), bench.FormatRate(rates[g.peer][i]),
			cpu[ourWorker].Microseconds(), cpu[g.peer].Microseconds())
	}
	return rates, nil
}

// wrkScript makes wrk POST the contents of a file. The format arguments are the file's path and the name and value of
// a header.
const wrkScript = `local file = io.open(%q, "rb")
wrk.method, wrk.body = "POST", file:read("*a")
wrk.headers["Content-Type"], wrk.headers[%q] = "application/octet-stream", "%d"
`

// measureWithWrk is like measure, but uses wrk as the client and always sends binary tensors.
func (c *contender) measureWithWrk(
	ctx context.Context, m *serveModel, dir string, clients int, each time.Duration, t *tally,
) error {
	r := *m.request
	r.BinaryOutput = true
	head, tail, err := r.Encode(nil, true)
	if err != nil {
		return err
	}
	body := filepath.Join(dir, "wrk.body")
	script := filepath.Join(dir, "wrk.lua")
	err = errors.Join(os.WriteFile(body, append(head, bytes.Join(tail, nil)...), 0o600),
		os.WriteFile(script, fmt.Appendf(nil, wrkScript, body, oip.HeaderLength, len(head)), 0o600))
	if err != nil {
		return err
	}
	url := c.base.String() + bench.ModelPath("/v2", m.name, "", "infer")
	if _, _, err := runWrk(ctx, script, url, clients, each/5); err != nil {
		return err
	}
	before, err := c.usage()
	if err != nil {
		return err
	}
	rate, _, err := runWrk(ctx, script, url, clients, each)
	if err != nil {
		return err
	}
	after, err := c.usage()
	t.turns, t.rate, t.all = 1, rate, int64(rate*max(1, each.Seconds()))
	t.used = resourceUsage{server: after.server - before.server, memory: after.memory}
	return err
}

// runWrk runs wrk for a duration in whole seconds, and returns the requests per second and its output. Any failed
// request is an error.
func runWrk(ctx context.Context, script, url string, clients int, d time.Duration) (float64, []byte, error) {
	out, err := proc.Output(ctx, proc.Spec{
		Path: "wrk", Env: os.Environ(), Dir: filepath.Dir(script), DieWithParent: true, Args: []string{
			"--threads", "1", "--connections", strconv.Itoa(clients), "--timeout", "30s",
			"--duration", fmt.Sprintf("%ds", max(1, int(d.Seconds()))), "--script", script, url,
		},
	})
	if err != nil {
		return 0, nil, fmt.Errorf("run wrk (install it with `apt-get install wrk`): %w", err)
	}
	found := wrkRate.FindSubmatch(out)
	if found == nil || bytes.Contains(out, []byte("Non-2xx")) || bytes.Contains(out, []byte("Socket errors")) {
		return 0, nil, fmt.Errorf("wrk: %s", out)
	}
	rate, err := strconv.ParseFloat(string(found[1]), 64)
	return rate, out, err
}

var wrkRate = regexp.MustCompile(`Requests/sec: *([0-9.]+)`)
