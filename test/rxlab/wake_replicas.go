package main

import (
	"context"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/rxvision/rxvision/internal/cli/bench"
	"github.com/rxvision/rxvision/internal/cli/local"
	"github.com/rxvision/rxvision/internal/loadtest"
	"github.com/rxvision/rxvision/internal/sleep"
)

// A footprint holds what some processes have used.
type footprint struct {
	cpu time.Duration
	pss float64 // MiB
}

// footprint measures the agent with all processes below it, and those processes alone.
func (p *benchPlatform) footprint(ctx context.Context) (node, tasks footprint, err error) {
	agent, err := p.Attach(ctx, "agent")
	if err != nil {
		return node, tasks, err
	}
	defer agent.Detach()
	usage, err := agent.Usage()
	for _, pid := range usage.PIDs {
		node.add(pid)
		if pid != agent.Identity().TaskPID {
			tasks.add(pid)
		}
	}
	return node, tasks, err
}

// add counts a process, unless it has exited. Its CPU clock is exact, unlike the ticks in /proc.
func (f *footprint) add(pid int) {
	var clock unix.Timespec
	_ = unix.ClockGettime(^int32(pid)<<3|2, &clock) // see clock_getcpuclockid(3)
	f.cpu += time.Duration(clock.Nano())

	text, _ := os.ReadFile(fmt.Sprintf("/proc/%d/smaps_rollup", pid))
	_, rest, _ := strings.Cut(string(text), "\nPss:")
	var kib float64
	_, _ = fmt.Sscan(rest, &kib)
	f.pss += kib / 1024
}

// timeRequest sends one request, and adds its milliseconds and those of the node's CPU to the series of a build.
func (p *benchPlatform) timeRequest(ctx context.Context, m *serveModel, build string, wall, cpu series) error {
	dial, err := p.dialModel(m)
	if err != nil {
		return err
	}
	before, _, err := p.footprint(ctx)
	if err != nil {
		return err
	}
	var took loadtest.Histogram
	if err := wake(ctx, dial, 1, &took); err != nil {
		return err
	}
	after, _, err := p.footprint(ctx)
	wall[build] = append(wall[build], took.Quantile(0.5).Seconds()*1000)
	cpu[build] = append(cpu[build], (after.cpu-before.cpu).Seconds()*1000)
	return err
}

// inTurns calls f for each build, in rounds.
func inTurns(rounds int, builds map[string]*benchPlatform, f func(build string, p *benchPlatform) error) error {
	for range rounds {
		for _, build := range []string{earlierBuild, thisBuild} {
			if err := f(build, builds[build]); err != nil {
				return fmt.Errorf("%s: %w", build, err)
			}
		}
	}
	return nil
}

// compareWeights measures two replicas of a model of 1 GiB, and its start from zero replicas.
func (w wakeFlags) compareWeights(ctx context.Context, dir string, r *bench.Report) error {
	const width, rounds, memoryMiB = 2048, 5, 2816
	m := &serveModel{name: wakeModel, path: dir + ".onnx", input: "x", shape: []int64{1, width}}
	if err := os.WriteFile(m.path, mlp{layers: 64, width: width}.onnx(), 0o600); err != nil {
		return err
	}

	first, pss, wall, cpu := series{}, series{}, series{}, series{}
	deploy := func(build string, p *benchPlatform) error {
		if err := p.push(ctx, m.name, m.path); err != nil {
			return err
		}
		start := time.Now()
		if err := p.command(ctx, "model", "deploy", "--address=http://"+p.ServerAddr, m.name, "--replicas=2"); err != nil {
			return err
		}
		first[build] = []float64{time.Since(start).Seconds()}
		sleep.For(ctx, 15*time.Second) // a worker ends its checks in the background
		_, tasks, err := p.footprint(ctx)
		pss[build] = []float64{tasks.pss}
		return err
	}
	fromZero := func(build string, p *benchPlatform) error {
		if _, err := p.client.StopJob(ctx, m.name, true); err != nil {
			return err
		}
		if err := p.sleep(ctx, w.pause, memoryMiB); err != nil {
			return err
		}
		return p.timeRequest(ctx, m, build, wall, cpu)
	}
	return w.withBuilds(ctx, dir, func(builds map[string]*benchPlatform) error {
		if err := inTurns(1, builds, deploy); err != nil {
			return err
		}
		r.Add(first.figure("1 GiB: first deployment on a node", "s", earlierBuild, noTarget))
		r.Add(pss.figure("1 GiB: PSS of two replicas", "MiB", earlierBuild, bench.AtMost(0.4).TimesPeer()))
		if err := inTurns(rounds, builds, fromZero); err != nil {
			return err
		}
		r.Add(wall.figure("1 GiB: from zero replicas to an answer", "ms", earlierBuild, bench.AtMost(0.25).TimesPeer()))
		r.Add(cpu.figure("1 GiB: CPU of that start", "ms", earlierBuild, noTarget))
		return nil
	})
}

// smallJob has the resources that `model deploy` chooses. With those of 0.3.0, 30 models do not fit on two cores.
const smallJob = `job %[1]q {
  update { min_healthy_time = "1ms" }
  task "model" {
    driver = "onnx"
    config { model = %[1]q }
    resources {
      cpu    = 100
      memory = 256
    }
  }
}`

// compareIdle measures a node with 30 small models, each of which has answered one photo.
func (w wakeFlags) compareIdle(ctx context.Context, dir string, r *bench.Report) error {
	const (
		models = 30
		settle = 30 * time.Second
		period = 2 * time.Minute // includes the garbage collection that Go forces
	)
	file := filepath.Join(w.dir, local.SampleModel)
	photo, err := os.ReadFile(filepath.Join(filepath.Dir(file), "images/0000-9.png"))
	if err != nil {
		return err
	}
	deployed := map[string]int{}
	deploy := func(build string, p *benchPlatform) error {
		deployed[build]++
		name := fmt.Sprint("small", deployed[build])
		if err := p.push(ctx, name, file); err != nil {
			return err
		}
		if err := p.run(ctx, name, fmt.Sprintf(smallJob, name)); err != nil {
			return err
		}
		return eventually(ctx, func() error {
			return requestOnce(ctx, http.DefaultClient, http.MethodPost,
				"http://"+p.GatewayAddr+"/v1/models/"+name+"/classify", http.Header{"Content-Type": {"image/png"}}, photo)
		})
	}

	pss, cpu := series{}, series{}
	before := map[string]time.Duration{}
	measure := func(build string, p *benchPlatform) error {
		node, tasks, err := p.footprint(ctx)
		pss[build] = []float64{tasks.pss}
		cpu[build] = []float64{1000 * (node.cpu - before[build]).Seconds() / period.Seconds()}
		before[build] = node.cpu
		return err
	}
	return w.withBuilds(ctx, dir, func(builds map[string]*benchPlatform) error {
		if err := inTurns(models, builds, deploy); err != nil {
			return err
		}
		for _, pause := range []time.Duration{settle, period} {
			fmt.Fprintln(r.Out, "idle: waiting for", pause)
			sleep.For(ctx, pause)
			if err := inTurns(1, builds, measure); err != nil {
				return err
			}
		}
		r.Add(pss.figure("30 idle models: PSS", "MiB", earlierBuild, bench.AtMost(0.6).TimesPeer()))
		r.Add(cpu.figure("30 idle models: CPU, with the agent", "ms/s", earlierBuild, bench.AtMost(0.2).TimesPeer()))
		return nil
	})
}

// compareDetector measures a model with subnormal weights. Only some CPUs are slow with those.
func (w wakeFlags) compareDetector(ctx context.Context, dir string, r *bench.Report) error {
	m := &serveModel{name: "detector", path: w.detector, input: "x", shape: []int64{1, 3, 640, 640}}
	return w.withBuilds(ctx, dir, func(builds map[string]*benchPlatform) error {
		err := inTurns(1, builds, func(_ string, p *benchPlatform) error {
			c, err := p.serve(ctx, m)
			if err != nil {
				return err
			}
			return c.stop()
		})
		if err != nil {
			return err
		}
		wall, cpu := series{}, series{}
		err = inTurns(11, builds, func(build string, p *benchPlatform) error {
			return p.timeRequest(ctx, m, build, wall, cpu)
		})
		if err != nil {
			return err
		}
		r.Add(wall.figure("PP-OCRv6 detector: latency", "ms", earlierBuild, bench.AtMost(0.5).TimesPeer()))
		r.Add(cpu.figure("PP-OCRv6 detector: CPU", "ms", earlierBuild, bench.AtMost(0.5).TimesPeer()))
		return nil
	})
}
