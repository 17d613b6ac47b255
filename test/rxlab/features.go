package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/gateway/feast"
	"github.com/rxvision/rxvision/internal/cli/bench"
	"github.com/rxvision/rxvision/internal/freeport"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	peerFeast       = "Feast"
	featureEntities = 10_000
)

type featuresBench struct {
	*benchFlags
	environment   string
	runs, clients int
	each          time.Duration

	work string            // the temporary directory
	urls map[string]string // of the servers, by name
}

func newBenchFeatures(b *benchFlags) *cobra.Command {
	g := featuresBench{benchFlags: b}
	cmd := &cobra.Command{
		Use:   "features",
		Short: "Compare reading features through a gateway with Feast's server, using wrk",
		Long: `Compares a gateway with Feast's Python server, which gets one worker for each CPU. Both read the same
Redis, which Feast has filled with 50 features of 10,000 entities. Each request names random entities.
The servers take turns, and the results are medians.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return g.run(cmd.Context(), cmd.OutOrStdout()) },
	}
	f := cmd.Flags()
	f.StringVar(&g.environment, "feast", "out/tools/feast", `Python environment with Feast, from "make feast"`)
	f.IntVar(&g.runs, "runs", 5, "number of runs per server and figure")
	f.IntVar(&g.clients, "concurrency", 32, "number of concurrent clients")
	f.DurationVar(&g.each, "each", 4*time.Second, "duration of each run, in whole seconds")
	return cmd
}

func (g *featuresBench) run(ctx context.Context, out io.Writer) (err error) {
	if g.runs < 1 {
		return fmt.Errorf("--runs %d: use 1 or more", g.runs)
	}
	dir, cleanUp, err := scratchDir()
	if err != nil {
		return err
	}
	defer func() { err = cleanUp(err) }()
	g.work = dir
	fmt.Fprintf(out, "%s; shared by the client, the servers and Redis\n", bench.Machine())

	// 1. Start Redis, fill it, and start both servers.
	l := launcher{dir: dir}
	environment, err := filepath.Abs(g.environment)
	script, err2 := filepath.Abs(filepath.Join(g.dir, "test/rxlab/testdata/features.py"))
	redisAddr, err3 := freeport.Addr()
	feastAddr, err4 := freeport.Addr()
	if err := errors.Join(err, err2, err3, err4); err != nil {
		return err
	}
	stop := func(p *proc.Process) {
		_, _ = p.Stop(context.WithoutCancel(ctx), syscall.SIGTERM, time.Minute) // the figures are complete
		p.Detach()
	}
	port := func(addr string) string { return addr[strings.LastIndex(addr, ":")+1:] }
	redis, err := l.spawn("redis", "redis-server", "--bind", "127.0.0.1", "--port", port(redisAddr), "--save", "")
	if err != nil {
		return err
	}
	defer stop(redis)
	fmt.Fprintln(out, "materializing the features with Feast")
	err = l.runProgram(ctx, environment+"/bin/python", "-B", script, redisAddr, strconv.Itoa(featureEntities))
	if err != nil {
		return err
	}
	peer, err := l.spawn("feast", environment+"/bin/feast", "serve", "--port", port(feastAddr), "--max-requests", "0",
		"--workers", strconv.Itoa(runtime.NumCPU()), "--no-access-log", "--registry_ttl_sec", "3600")
	if err != nil {
		return err
	}
	defer stop(peer)
	platform, err := g.startPlatform(ctx, filepath.Join(dir, "platform"), "--feature-store", dir)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, platform.stop()) }()
	g.urls = map[string]string{ourGateway: "http://" + platform.GatewayAddr, peerFeast: "http://" + feastAddr}
	if err := g.check(ctx); err != nil {
		return err
	}

	// 2. Measure.
	r := &bench.Report{Out: out}
	for _, shape := range []struct {
		service            string
		features, entities int
		times              float64
	}{{"fifty", 50, 10, 20}, {"ten", 10, 1, 12}} {
		rates, p99, err := g.compare(ctx, out, shape.service, shape.entities)
		if err != nil {
			return err
		}
		name := fmt.Sprintf("%d features × %d entities, %d clients", shape.features, shape.entities, g.clients)
		r.Add(bench.Figure{
			Metric: name, Unit: "requests/s", Value: median(rates[ourGateway]),
			Peer: peerFeast, PeerValue: median(rates[peerFeast]), Target: bench.AtLeast(shape.times).TimesPeer(),
			Spread: bench.SpreadOf(rates[ourGateway], rates[peerFeast]),
		})
		if shape.entities > 1 {
			r.Add(bench.Figure{
				Metric: name + ", p99", Unit: "ms", Value: median(p99[ourGateway]),
				Peer: peerFeast, PeerValue: median(p99[peerFeast]), Target: bench.AtMost(0.1).TimesPeer(),
			})
		}
	}
	added, err := g.addedLatency(ctx, out, platform)
	if err != nil {
		return err
	}
	r.Add(added)
	return r.Save(g.Flags)
}

// check waits for both servers, and checks that they return the same values.
func (g *featuresBench) check(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Minute)
	defer cancel()
	request := []byte(`{"features": ["view4:f49"], "entities": {"id": [7]}}`)
	for name, url := range g.urls {
		client := oip.Client{BaseURL: url}
		body, err := client.Call(ctx, feast.Path, request)
		for err != nil && oip.StatusOf(err) == 0 && sleep.For(ctx, 100*time.Millisecond) {
			body, err = client.Call(ctx, feast.Path, request)
		}
		if err != nil || !bytes.Contains(body, []byte(`"values":[56.5],"statuses":["PRESENT"]`)) {
			return fmt.Errorf("%s does not return the stored value: %w", name, errors.Join(err, errors.New(string(body))))
		}
	}
	http.DefaultClient.CloseIdleConnections()
	return nil
}

// featuresScript makes wrk ask for random entities. The format arguments are the number of entities in a request,
// their total number, and the feature service.
const featuresScript = `wrk.method, wrk.headers["Content-Type"] = "POST", "application/json"
function request()
  local ids = {}
  for i = 1, %d do ids[i] = math.random(0, %d - 1) end
  return wrk.format(nil, nil, nil, '{"feature_service":"%s","entities":{"id":[' .. table.concat(ids, ",") .. ']}}')
end
function done(_, latency) print("p99 " .. latency:percentile(99)) end
`

var wrkP99 = regexp.MustCompile(`p99 (\d+)`)

// compare measures the servers alternately, and returns their rates and their p99 in milliseconds, by name.
func (g *featuresBench) compare(
	ctx context.Context, out io.Writer, service string, entities int,
) (rates, p99 map[string][]float64, err error) {
	script := filepath.Join(g.work, "wrk.lua")
	lua := fmt.Appendf(nil, featuresScript, entities, featureEntities, service)
	if err := os.WriteFile(script, lua, 0o600); err != nil {
		return nil, nil, err
	}
	rates = map[string][]float64{}
	p99 = map[string][]float64{}
	order := []string{ourGateway, peerFeast}
	for run := range g.runs + 1 {
		for _, name := range order {
			rate, text, err := runWrk(ctx, script, g.urls[name]+feast.Path, g.clients, g.each)
			found := wrkP99.FindSubmatch(text)
			if err != nil || found == nil {
				return nil, nil, fmt.Errorf("%s: %w", name, errors.Join(err, errors.New(string(text))))
			}
			if run == 0 { // a warm-up
				continue
			}
			if rate*g.each.Seconds() < float64(2*g.clients) {
				return nil, nil, fmt.Errorf("%s answered only %.1f requests/s: use an idle machine, or raise --each", name, rate)
			}
			micros, _ := strconv.ParseFloat(string(found[1]), 64) // it consists of digits
			rates[name] = append(rates[name], rate)
			p99[name] = append(p99[name], micros/1000)
			fmt.Fprintf(out, "%-6s %-8s %10s requests/s, p99 %.1f ms\n", service, name, bench.FormatRate(rate), micros/1000)
		}
		slices.Reverse(order)
	}
	return rates, p99, nil
}
