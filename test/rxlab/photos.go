package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/spf13/cobra"

	"github.com/rxvision/rxvision/internal/cli/bench"
	"github.com/rxvision/rxvision/internal/freeport"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/internal/sleep"
)

// photoBench sends JPEG files to models.
type photoBench struct {
	*benchFlags
	models, triton, beside string
	part                   string
	runs                   int
	each                   time.Duration
	client                 *http.Client
}

func newBenchPhotos(b *benchFlags) *cobra.Command {
	p := photoBench{benchFlags: b, client: &http.Client{
		Transport: &http.Transport{DisableCompression: true, MaxIdleConnsPerHost: 1024},
	}}
	cmd := &cobra.Command{
		Use:   "photos",
		Short: "Compare photos per second through a gateway with Triton and Pillow",
		Long: `Sends JPEG files to ResNet-18, in turns through a gateway and to Triton's Python backend. Both have one
instance for each CPU, and get two clients for each. Both must first give the same answer. That is the part "resnet".

The part "feed" does the same with a model that costs nothing, and also compares the CPU time with an earlier build.
The part "lone" compares ResNet-18 with that build, for one client and under load.`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return p.run(cmd.Context(), cmd.OutOrStdout()) },
	}
	f := cmd.Flags()
	f.StringVar(&p.models, "models", "out/models", "directory written by tools/models/vision/run.sh")
	f.StringVar(&p.triton, "triton", "out/triton/tritonserver", "program installed by tools/peers/triton/get.sh")
	f.StringVar(&p.beside, "beside", "", "another rxvision binary whose memory to compare; default: none")
	f.StringVar(&p.part, "part", "", "part to run: resnet, feed or lone; default: all")
	f.IntVar(&p.runs, "runs", 5, "number of turns per server")
	f.DurationVar(&p.each, "each", 4*time.Second, "duration of each turn, plus 20 % for warm-up")
	return cmd
}

// A photoServer is one side of a comparison.
type photoServer struct {
	classify classifier
	pids     []int // the processes that, with their descendants, do its work
}

// A classifier sends a file to one server, and returns the best class with its probability.
type classifier func(ctx context.Context, file []byte) (vision.Class, error)

func (p *photoBench) run(ctx context.Context, out io.Writer) (err error) {
	if p.runs < 1 {
		return fmt.Errorf("--runs %d: use 1 or more", p.runs)
	}
	parts := []string{"resnet", "feed", "lone"}
	if p.part != "" {
		if !slices.Contains(parts, p.part) {
			return fmt.Errorf("--part %q: use resnet, feed or lone", p.part)
		}
		parts = []string{p.part}
	}
	dir, cleanUp, err := scratchDir()
	if err != nil {
		return err
	}
	defer func() { err = cleanUp(err) }()
	small, err1 := os.ReadFile(filepath.Join(p.models, "photos/1mp.jpg"))
	large, err2 := os.ReadFile(filepath.Join(p.models, "photos/12mp.jpg"))
	if err := errors.Join(err1, err2); err != nil {
		return err
	}
	fmt.Fprintf(out, "%s; shared by the clients and servers\n", bench.Machine())
	r := &bench.Report{Out: out}
	for _, part := range parts {
		switch part {
		case "resnet":
			err = p.compareResNet(ctx, dir, small, large, r)
		case "feed":
			err = p.compareFeeding(ctx, filepath.Join(dir, part), large, r)
		case "lone":
			err = p.compareLone(ctx, filepath.Join(dir, part), small, r)
		}
		if err != nil {
			return err
		}
	}
	return r.Save(p.Flags)
}

func (p *photoBench) compareResNet(ctx context.Context, dir string, small, large []byte, r *bench.Report) (err error) {
	if err := p.compareRates(ctx, dir, small, large, r); err != nil {
		return err
	}

	memory := bench.Figure{Metric: "memory that 12-megapixel photos add, 2 clients", Unit: "MiB"}
	if memory.Value, err = p.addedMemory(ctx, filepath.Join(dir, "memory"), p.binary, large); err != nil {
		return err
	}
	if p.beside != "" {
		memory.Peer = "the other build"
		memory.Target = bench.AtMost(0.4).TimesPeer()
		if memory.PeerValue, err = p.addedMemory(ctx, filepath.Join(dir, "other"), binaryPath(p.beside), large); err != nil {
			return err
		}
	}
	r.Add(memory)
	return nil
}

func (p *photoBench) compareRates(ctx context.Context, dir string, small, large []byte, r *bench.Report) (err error) {
	platform, err := p.startPlatform(ctx, filepath.Join(dir, "platform"))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, platform.stop()) }()
	servers := map[string]photoServer{}
	for name, flags := range map[string][]string{"exact": nil, "reduced": {"--decode", "reduced"}} {
		servers[name], err = p.serve(ctx, platform, &serveModel{name: name, path: p.modelFile()}, flags...)
		if err != nil {
			return err
		}
	}
	triton, stop, err := p.startTriton(ctx, dir, p.modelFile())
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, stop()) }()
	servers[tritonPeer] = triton

	for _, photo := range []struct {
		name    string
		file    []byte
		targets map[string]float64
	}{
		{"12 megapixels", large, map[string]float64{"exact": 1.4, "reduced": 2.2}},
		{"1 megapixel", small, map[string]float64{"exact": 1.15}},
	} {
		ours := slices.Sorted(maps.Keys(photo.targets))
		got, err := p.takeTurns(ctx, servers, append([]string{tritonPeer}, ours...), busyClients(), photo.file)
		if err != nil {
			return fmt.Errorf("%s: %w", photo.name, err)
		}
		for _, name := range ours {
			r.Add(bench.Figure{
				Metric: fmt.Sprintf("%s, %s, median of %d", photo.name, name, p.runs), Unit: "photos/s",
				Value: median(got.rate[name]), Peer: tritonPeer, PeerValue: median(got.rate[tritonPeer]),
				Spread: bench.SpreadOf(got.rate[name], got.rate[tritonPeer]),
				Target: bench.AtLeast(photo.targets[name]).TimesPeer(),
			})
		}
	}
	return nil
}

// A series holds one value for each turn, by server.
type series map[string][]float64

// figure compares the median of this build with that of a peer.
func (s series) figure(metric, unit, peer string, target bench.Goal) bench.Figure {
	return bench.Figure{
		Metric: metric, Unit: unit, Value: median(s[thisBuild]), Peer: peer, PeerValue: median(s[peer]), Target: target,
		Spread: bench.SpreadOf(s[thisBuild], s[peer]),
	}
}

// photoTurns holds photos per second, and the latency and CPU time of a photo in milliseconds.
type photoTurns struct{ rate, latency, cpu series }

// takeTurns measures the named servers in alternating order. Every answer must agree with the first server's.
func (p *photoBench) takeTurns(
	ctx context.Context, servers map[string]photoServer, order []string, clients int, file []byte,
) (*photoTurns, error) {
	want, err := servers[order[0]].classify(ctx, file)
	if err != nil {
		return nil, err
	}
	turns := &photoTurns{series{}, series{}, series{}}
	for range p.runs {
		for _, name := range order {
			tolerance := 1e-4
			if name == "reduced" {
				tolerance = 0.05
			}
			var photos atomic.Int64
			before := treeCPU(servers[name].pids)
			s, err := closedLoop(ctx, clients, p.each, func(ctx context.Context, _ int) error {
				photos.Add(1)
				got, err := servers[name].classify(ctx, file)
				if err == nil && (got.Index != want.Index || math.Abs(got.Probability-want.Probability) > tolerance) {
					err = fmt.Errorf("got %+v, want %+v", got, want)
				}
				return err
			})
			if err != nil {
				return nil, fmt.Errorf("%s: %w", name, err)
			}
			cpu := treeCPU(servers[name].pids) - before
			turns.rate[name] = append(turns.rate[name], s.perSecond)
			turns.latency[name] = append(turns.latency[name], 1000*s.p50.Seconds())
			turns.cpu[name] = append(turns.cpu[name], 1000*cpu.Seconds()/float64(photos.Load()))
		}
		slices.Reverse(order)
	}
	return turns, nil
}

func (p *photoBench) modelFile() string { return filepath.Join(p.models, "resnet18/model.onnx") }

// serve runs a model behind the gateway of a platform, until that stops.
func (p *photoBench) serve(
	ctx context.Context, platform *benchPlatform, m *serveModel, flags ...string,
) (photoServer, error) {
	c, err := platform.serve(ctx, m, flags...)
	if err != nil {
		return photoServer{}, err
	}
	s := photoServer{p.gateway(platform, m.name), []int{c.gateway.Identity().PID, c.server.Identity().PID}}
	return s, c.stop() // it only detaches
}

func (p *photoBench) gateway(platform *benchPlatform, model string) classifier {
	url := "http://" + platform.GatewayAddr + "/v1/models/" + model + "/classify"
	return func(ctx context.Context, file []byte) (vision.Class, error) {
		request, err := http.NewRequestWithContext(ctx, http.MethodPost, url, bytes.NewReader(file))
		if err != nil {
			return vision.Class{}, err
		}
		response, err := p.client.Do(request)
		if err != nil {
			return vision.Class{}, err
		}
		defer response.Body.Close()
		text, _ := io.ReadAll(response.Body) // a partial body is no valid JSON
		var result vision.Result
		if json.Unmarshal(text, &result) != nil || len(result.Classes) == 0 {
			return vision.Class{}, fmt.Errorf("%s: %s", response.Status, text)
		}
		return result.Classes[0], nil
	}
}

// writeTritonModel creates the folder of a model for Triton's Python backend, with one instance for each CPU.
func (p *photoBench) writeTritonModel(folder, model string) error {
	if err := os.CopyFS(folder, os.DirFS(filepath.Join(p.dir, "tools/peers/triton/photos"))); err != nil {
		return err
	}

	configFile := filepath.Join(folder, "config.pbtxt")
	config, err := os.ReadFile(configFile)
	if err != nil {
		return err
	}
	config = fmt.Appendf(config, "instance_group [{ kind: KIND_CPU, count: %d }]\n", runtime.GOMAXPROCS(0))
	if err := os.WriteFile(configFile, config, 0o600); err != nil {
		return err
	}

	if model, err = filepath.Abs(model); err != nil {
		return err
	}
	return os.Symlink(model, filepath.Join(folder, "1/model.onnx"))
}

func (p *photoBench) startTriton(ctx context.Context, dir, model string) (s photoServer, stop func() error, err error) {
	folder := filepath.Join(dir, "triton/photos")
	if err := p.writeTritonModel(folder, model); err != nil {
		return s, nil, err
	}
	program, err1 := filepath.Abs(p.triton)
	addr, err2 := freeport.Addr()
	if err := errors.Join(err1, err2); err != nil {
		return s, nil, err
	}
	host, port, _ := net.SplitHostPort(addr) // addr is always valid
	server, err := (&launcher{dir: dir}).spawn("tritonserver", program, "--model-repository", filepath.Dir(folder),
		"--http-address", host, "--http-port", port, "--allow-grpc=false", "--allow-metrics=false")
	if err != nil {
		return s, nil, err
	}
	stop = func() error {
		defer server.Detach()
		_, err := server.Stop(context.WithoutCancel(ctx), syscall.SIGTERM, 10*time.Second)
		return err
	}

	client := &oip.Client{BaseURL: "http://" + addr, HTTP: p.client}
	starting, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	ready := client.BaseURL + "/v2/models/photos/ready"
	for requestOnce(starting, p.client, http.MethodGet, ready, http.Header{}, nil) != nil {
		if sleep.For(starting, 100*time.Millisecond); starting.Err() != nil {
			return s, nil, errors.Join(fmt.Errorf("tritonserver did not become ready; see its log in %s", dir), stop())
		}
	}
	s.pids = []int{server.Identity().PID}
	s.classify = func(ctx context.Context, file []byte) (c vision.Class, err error) {
		input := oip.TensorMetadata{Name: "image", Datatype: oip.BYTES, Shape: []int64{1}}
		response, err := client.Infer(ctx, "photos", "", bench.FileRequest(input, file), true)
		if err != nil {
			return c, err
		}
		for _, t := range response.Outputs {
			into := map[string]any{"index": &c.Index, "probability": &c.Probability}[t.Name]
			_, _ = fmt.Sscan(t.ElementText(0), into) // the caller compares the values
		}
		return c, nil
	}
	return s, stop, nil
}

// addedMemory returns the peak memory, in MiB, that photos add to a new gateway and worker and to their children.
func (p *photoBench) addedMemory(
	ctx context.Context, dir string, binary binaryPath, file []byte,
) (_ float64, err error) {
	flags := *p.benchFlags
	flags.binary = binary
	platform, err := flags.startPlatform(ctx, dir)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, platform.stop()) }()
	c, err := platform.serve(ctx, &serveModel{name: "m", path: p.modelFile()})
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, c.stop()) }()
	used := func() int64 { return treeMemory(c.gateway.Identity().PID) + treeMemory(c.server.Identity().PID) }

	before := used()
	done := make(chan error, 1)
	go func() {
		_, err := closedLoop(ctx, 2, 2*p.each, func(ctx context.Context, _ int) error {
			_, err := p.gateway(platform, "m")(ctx, file)
			return err
		})
		done <- err
	}()
	for peak := before; ; peak = max(peak, used()) {
		select {
		case err := <-done:
			return float64(peak-before) / (1 << 20), err
		case <-time.After(50 * time.Millisecond):
		}
	}
}

// treeMemory returns the proportional set size of a process and its descendants, in bytes.
func treeMemory(pid int) int64 {
	var kib int64
	rollup, _ := os.ReadFile(fmt.Sprintf("/proc/%d/smaps_rollup", pid)) // a process that has exited uses nothing
	_, rest, _ := strings.Cut(string(rollup), "\nPss:")
	_, _ = fmt.Sscan(rest, &kib)
	total := kib << 10
	for _, child := range childrenOf(pid) {
		total += treeMemory(child)
	}
	return total
}

// treeCPU returns the user and kernel time of processes and their descendants, including those that have exited.
//
// Source: proc_pid_stat(5), fields 14 to 17.
func treeCPU(pids []int) (total time.Duration) {
	const tick, first, end = 10 * time.Millisecond, 11, 15 // fields are counted from the one after the name
	for _, pid := range pids {
		stat, _ := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid)) // its parent accounts for a process that has exited
		fields := strings.Fields(string(stat[bytes.LastIndexByte(stat, ')')+1:]))
		for i := first; i < min(end, len(fields)); i++ {
			ticks, _ := strconv.Atoi(fields[i])
			total += time.Duration(ticks) * tick
		}
		total += treeCPU(childrenOf(pid))
	}
	return total
}

func childrenOf(pid int) (pids []int) {
	lists, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", pid))
	for _, list := range lists {
		children, _ := os.ReadFile(list)
		for child := range strings.FieldsSeq(string(children)) {
			id, _ := strconv.Atoi(child)
			pids = append(pids, id)
		}
	}
	return pids
}
