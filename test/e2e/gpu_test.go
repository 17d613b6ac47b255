package e2e

import (
	"bytes"
	"context"
	stdbinary "encoding/binary"
	"encoding/json"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

const (
	resNet18 = "out/models/resnet18/model.onnx"
	miniLM   = "hf://Xenova/all-MiniLM-L6-v2"
)

// standInState is the struct "state" of tools/test/cuda/standin.c.
type standInState struct {
	DeviceBytes, PeakBytes, Runs, PlanningRuns, InputBytes, Planned, Error, Capacity int64
}

// A standalone is a process of `rxvision serve` with the model "m".
type standalone struct {
	*oip.Client
	t      *testing.T
	log    *output
	exited chan struct{}
	state  string // the file of the stand-in for CUDA
	stop   func()
}

// serveAlone starts a program's `serve` command, and waits until it is ready.
func serveAlone(t *testing.T, program string, env []string, args ...string) *standalone {
	t.Helper()
	address := freeAddr(t)
	s := &standalone{t: t, log: new(output), exited: make(chan struct{})}
	s.Client = &oip.Client{BaseURL: "http://" + address}
	s.state = write(t, "state", string(make([]byte, stdbinary.Size(standInState{}))))
	cmd := exec.Command(program, append([]string{"serve", "--listen", address, "--model", "m"}, args...)...)
	cmd.Dir = root
	cmd.Env = append(os.Environ(), "RXVISION_ORT_LIBRARY="+ortLibrary(t), "STANDIN_STATE="+s.state)
	cmd.Env = append(cmd.Env, env...)
	cmd.Stderr = s.log
	rxtest.Must(t, cmd.Start())
	go func() {
		_ = cmd.Wait() // the tests read its log
		close(s.exited)
	}()
	s.stop = func() {
		_ = cmd.Process.Signal(syscall.SIGKILL) // it may have exited
		<-s.exited
	}
	t.Cleanup(s.stop)

	for s.Ready(t.Context()) != nil {
		select {
		case <-s.exited:
			t.Fatalf("serve exited:\n%s", s.log)
		case <-time.After(50 * time.Millisecond):
		}
	}
	return s
}

// onStandIn serves a model on CUDA. An output then holds a sample of the input, so that requests are batched.
func onStandIn(t *testing.T, program string, convolution time.Duration, args ...string) *standalone {
	env := append(onnxtest.CUDA(t), "STANDIN_ECHO=1", fmt.Sprint("STANDIN_CONV_US=", convolution.Microseconds()))
	return serveAlone(t, program, env, append(args, "--provider", "cuda")...)
}

func (s *standalone) counts() (c standInState) {
	data, err := os.ReadFile(s.state)
	rxtest.Must(s.t, err)
	rxtest.Must(s.t, stdbinary.Read(bytes.NewReader(data), stdbinary.NativeEndian, &c))
	return c
}

// change changes the stand-in's state, which no run may use meanwhile.
func (s *standalone) change(edit func(*standInState)) {
	c := s.counts()
	edit(&c)
	f, err := os.OpenFile(s.state, os.O_WRONLY, 0)
	rxtest.Must(s.t, err)
	defer f.Close()
	rxtest.Must(s.t, stdbinary.Write(f, stdbinary.NativeEndian, c))
}

func (s *standalone) execution() *oip.Execution {
	m, err := s.Metadata(s.t.Context(), "m", "")
	rxtest.Must(s.t, err)
	return m.Execution
}

const photoValues = 3 * 224 * 224

// photos returns a function that sends ResNet-18 some rows, each filled with its number. It returns an error unless
// the stand-in echoes them.
func (s *standalone) photos() func(rows int64) error {
	m, err := s.Metadata(s.t.Context(), "m", "")
	rxtest.Must(s.t, err)
	const most = 40
	var values []float32
	for row := range most {
		values = append(values, slices.Repeat([]float32{float32(row)}, photoValues)...)
	}
	data := oip.FromFloat32("", nil, values).Data
	return func(rows int64) error {
		first := rand.Int64N(most - rows + 1)
		in := oip.Tensor{Name: m.Inputs[0].Name, Datatype: oip.FP32, Shape: []int64{rows, 3, 224, 224}}
		in.Data = data[4*photoValues*first : 4*photoValues*(first+rows)]
		r, err := s.Infer(s.t.Context(), "m", "", &oip.Request{Inputs: []oip.Tensor{in}, BinaryOutput: true}, true)
		if err != nil {
			return err
		}
		scores, _ := r.Outputs[0].Floats()
		for i, score := range scores {
			if want := float64(first + int64(i/1000)); score != want || len(scores) != int(rows)*1000 {
				return fmt.Errorf("score %d of %d: got %g, want %g", i, len(scores), score, want)
			}
		}
		return nil
	}
}

// underLoad sends single photos at random times. It returns the share of the runs that planned, the padded rows per
// real row, and the rows per run.
func (s *standalone) underLoad(requests int, rate float64) (planning, padding, batch float64) {
	send := s.photos()
	random := rand.New(rand.NewPCG(1, 1))
	before := s.counts()
	var wg sync.WaitGroup
	inFlight := make(chan struct{}, 96)
	due := time.Now()
	for range requests {
		due = due.Add(time.Duration(random.ExpFloat64() / rate * float64(time.Second)))
		time.Sleep(time.Until(due))
		inFlight <- struct{}{}
		wg.Go(func() {
			if err := send(1); err != nil {
				s.t.Error(err)
			}
			<-inFlight
		})
	}
	wg.Wait()

	after := s.counts()
	runs := float64(after.Runs - before.Runs)
	rows := float64(after.InputBytes-before.InputBytes) / (4 * photoValues)
	return float64(after.PlanningRuns-before.PlanningRuns) / runs, rows/float64(requests) - 1, float64(requests) / runs
}

// TestCUDAServing runs ONNX Runtime's real CUDA provider on the stand-in.
func TestCUDAServing(t *testing.T) {
	rxtest.Require(t, rxtest.Part("cuda"))
	t.Run("ResNet-18 in a small share", func(t *testing.T) {
		s := onStandIn(t, binary, time.Millisecond, "--gpu-memory", fmt.Sprint(256<<20), resNet18)
		result{text: strings.Join(s.execution().Notices, "\n")}.matches(t, "its answers may be wrong: on cuda",
			`holds batches of \d+ rows instead of 32, so larger requests run in parts`)
		send := s.photos()
		for rows := range int64(40) {
			rxtest.Must(t, send(rows+1))
		}
		if peak := s.counts().PeakBytes >> 20; peak > 192 {
			t.Errorf("the worker took %d MiB, more than its share without CUDA's part", peak)
		}
	})
	t.Run("a neighbor takes the memory", func(t *testing.T) {
		const shrinks = `{"max_batch_size":32,"dynamic_batching":{"max_queue_delay_microseconds":1},
			"parameters":{"memory.enable_memory_arena_shrinkage":{"string_value":"gpu:0"}}}`
		s := onStandIn(t, binary, time.Millisecond, "--model-config", shrinks, resNet18)
		s.change(func(c *standInState) { c.Capacity = c.DeviceBytes + 32<<20 })
		rxtest.Must(t, s.photos()(32))
		result{text: s.log.String()}.has(t, "a batch does not fit in the GPU's memory")
	})
	t.Run("a fragmented arena is freed", func(t *testing.T) {
		const exact = `{"parameters":{"arena_extend_strategy":{"string_value":"1"},"dynamic_batching":{"string_value":"0"}}}`
		send := onStandIn(t, binary, 0, "--gpu-memory", fmt.Sprint(1<<30), "--model-config", exact, resNet18).photos()
		for rows := range int64(32) {
			rxtest.Must(t, send(rows+1))
		}
	})
	t.Run("shapes stay", func(t *testing.T) {
		planning, padding, batch := onStandIn(t, binary, 2*time.Millisecond, resNet18).underLoad(1000, 80)
		if planning > 0.05 || padding > 1 || batch < 2 {
			t.Errorf("%.3f of the runs planned, with %.2f padded rows per row and %.1f rows per run", planning, padding, batch)
		}
	})
	t.Run("a broken context stops the worker", func(t *testing.T) {
		s := onStandIn(t, binary, 0, resNet18)
		const illegalAddress = 700
		s.change(func(c *standInState) { c.Error = illegalAddress })
		if err := s.photos()(1); oip.StatusOf(err) != 500 {
			t.Errorf("got %v, want status 500", err)
		}
		select {
		case <-s.exited:
			result{text: s.log.String()}.has(t, "the GPU fails for every input until the worker restarts")
		case <-time.After(time.Minute):
			t.Error("the worker still runs after the first failure")
		}
	})
	t.Run("MiniLM", func(t *testing.T) {
		s := serveAlone(t, binary, onnxtest.CUDA(t), "--provider", "cuda", "--gpu-memory", fmt.Sprint(1<<30), miniLM)
		e := s.execution()
		if !strings.HasPrefix(e.Provider, "cuda") || e.HeavyOnCPU != nil || e.Compared {
			t.Errorf("got %+v, want CUDA with wrong answers", e)
		}
		held := s.counts().DeviceBytes
		s.embed(slices.Repeat([]string{strings.Repeat("word ", 600)}, 8)...)
		if now := s.counts().DeviceBytes; now != held {
			t.Errorf("the longest texts changed the GPU's memory from %d to %d MiB", held>>20, now>>20)
		}
	})
}

// embed returns the embeddings of texts, one after the other.
func (s *standalone) embed(texts ...string) (values []float64) {
	request, _ := json.Marshal(map[string]any{"model": "m", "input": texts})
	body, err := s.Call(s.t.Context(), "/v1/embeddings", request)
	rxtest.Must(s.t, err)
	var answer struct {
		Data []struct{ Embedding []float64 }
	}
	rxtest.Must(s.t, json.Unmarshal(body, &answer))
	for _, d := range answer.Data {
		values = append(values, d.Embedding...)
	}
	return values
}

// lavapipe returns the variable that selects Mesa's software device. Unlike SwiftShader, it computes in float16.
func lavapipe() string {
	return "VK_ICD_FILENAMES=" + rxtest.Path("out/tools/lavapipe/share/vulkan/icd.d/lvp_icd.x86_64.json")
}

// TestGPUAnswers compares the answers of real models on GPU_PROVIDER with the CPU's. By default it uses WebGPU on a
// software device.
func TestGPUAnswers(t *testing.T) {
	rxtest.Require(t, rxtest.Part("cuda"))
	provider := os.Getenv("GPU_PROVIDER")
	var env []string
	if provider == "" {
		provider = "webgpu"
		env = []string{lavapipe()}
	}
	for model, ask := range map[string]func(*standalone) []float64{
		resNet18: func(s *standalone) []float64 {
			m, err := s.Metadata(s.t.Context(), "m", "")
			rxtest.Must(s.t, err)
			waves := make([]float32, 2*photoValues)
			for i := range waves {
				waves[i] = float32(2 * math.Sin(float64(i*i%100003)/9000))
			}
			in := oip.FromFloat32(m.Inputs[0].Name, []int64{2, 3, 224, 224}, waves)
			r, err := s.Infer(s.t.Context(), "m", "", &oip.Request{Inputs: []oip.Tensor{in}}, true)
			rxtest.Must(s.t, err)
			scores, _ := r.Outputs[0].Floats()
			return scores
		},
		miniLM: func(s *standalone) []float64 { return s.embed("A cat.", "Prices rose by 12% in May, the bank said.") },
	} {
		t.Run(filepath.Base(strings.TrimSuffix(model, "/model.onnx")), func(t *testing.T) {
			want := ask(serveAlone(t, binary, nil, "--provider", "cpu", model))
			s := serveAlone(t, binary, env, "--provider", provider, model)
			if e := s.execution(); !e.Compared || e.Notices != nil {
				t.Errorf("the worker's own checks: %+v", e)
			}
			got := ask(s)
			if len(got) != len(want) || len(want) == 0 {
				t.Fatalf("got %d values, want %d", len(got), len(want))
			}
			var distance, length float64
			for i := range want {
				distance, length = math.Hypot(distance, got[i]-want[i]), math.Hypot(length, want[i])
			}
			t.Logf("MEASURED relative error on %s: %.1g", provider, distance/length)
			if !(distance < 0.01*length) {
				t.Errorf("the answer on %s differs from the CPU's by %.2g of its length", provider, distance/length)
			}
		})
	}
}

// TestGPUFaultsAreCaught uses real faults of WebGPU with the mean of many float16 values.
func TestGPUFaultsAreCaught(t *testing.T) {
	mean := onnxtest.Identity(onnxtest.Float16, []int64{1, 1, 112, 112})
	mean.Nodes[0].Op = "ReduceMean"
	mean.Outputs[0].Dims = []int64{1, 1, 1, 1}
	path := mean.Write(t)
	check := func(t *testing.T, device, want string) {
		s := serveAlone(t, binary, []string{device}, "--provider", "webgpu", path)
		if e := s.execution(); !strings.Contains(fmt.Sprint(e.Notices), want) {
			t.Fatalf("serve has the notices %q, want %s", e.Notices, want)
		}
		r := newPlatform(t).command("env", device, binary, "worker",
			"--provider", "webgpu", "--listen", freeAddr(t), "--file", path)
		r.has(t, want, "compare_with_cpu = false")
		if r.code != 1 {
			t.Errorf("the worker exited with %d, want 1", r.code)
		}
	}

	t.Run("the device lacks float16", func(t *testing.T) { check(t, onnxtest.Vulkan(t), "requires f16") })
	t.Run("the sum overflows", func(t *testing.T) {
		rxtest.Require(t, rxtest.Part("cuda"))
		check(t, lavapipe(), `output "y" differs from the CPU's: element 0 is +Inf instead of`)
	})
}

// TestCUDADeployments runs isolated workers on the stand-in.
func TestCUDADeployments(t *testing.T) {
	rxtest.Require(t, rxtest.Part("cuda"), rxtest.Root)
	p, _ := startWithGPUs(t, "--ort-library", rxtest.Path("out/cuda/libonnxruntime.so.1"))

	p.rxvision(0, "model", "push", "m", "examples/fashion/fashion.onnx")
	const failFast = "restart {\nattempts = 0\n}\nupdate {\nprogress_deadline = \"0\"\n}\n"
	job := strings.Replace(tail(gpuModelJob(t, "wrong", false, ""), 1<<20), `task "t"`, failFast+`task "t"`, 1)
	p.rxvision(1, "job", "run", write(t, "wrong.hcl", job)).has(t, "differs from the CPU's", "rxvision doctor --gpu")
	p.rxvision(0, "job", "stop", "wrong")

	// The stand-in only copies, and the CPU does the rest, so this model's answers are right.
	m := onnxtest.Identity(onnxtest.Float, []int64{1})
	m.Nodes = append(m.Nodes, onnxtest.Node{Op: "MatMulInteger", Inputs: []string{"a", "a"}, Outputs: []string{"aa"}})
	m.Inputs = append(m.Inputs, onnxtest.Value{Name: "a", Elem: onnxtest.Uint8, Dims: []int64{2, 2}})
	m.Outputs = append(m.Outputs, onnxtest.Value{Name: "aa", Elem: onnxtest.Int32, Dims: []int64{2, 2}})
	deploy := func() (skips bool) {
		p.rxvision(0, "model", "deploy", "int8", m.Write(t), "--gpu", "1").has(t,
			"CPU Fallback: Model int8 runs on cuda", "leaves the costly operators MatMulInteger to the CPU")
		log := p.rxvision(0, "job", "logs", "int8")
		log.has(t, `"matches_cpu":true`)
		skips = strings.Contains(log.text, `"compared_earlier":true`)
		p.rxvision(0, "model", "undeploy", "int8")
		return skips
	}
	if first, second := deploy(), deploy(); first || !second {
		t.Errorf("the first worker skipped the comparison: %t; the second: %t", first, second)
	}
}

func TestDoctorGPU(t *testing.T) {
	rxtest.Require(t, rxtest.Part("cuda"), rxtest.Root)
	doctor := func(t *testing.T, env []string, flags ...string) result {
		return newPlatform(t).command("env", slices.Concat(env, []string{
			binary, "doctor", "--gpu", "agent", "--", "--data-dir", t.TempDir(), "--http-addr", freeAddr(t),
		}, flags)...)
	}
	t.Run("WebGPU", func(t *testing.T) {
		r := doctor(t, []string{onnxtest.Vulkan(t)})
		r.matches(t, `sandbox: true`, `ok +WebGPU +batches of 1 equal the CPU, at`, `ok +WebGPU +batches of 32 equal`)
		if r.code != 0 {
			t.Errorf("exit code %d, want 0", r.code)
		}
	})
	t.Run("the stand-in fails", func(t *testing.T) {
		flags, env := fakeGPUs(t)
		go growMemory(t.Context(), strings.TrimPrefix(env[0], "RX_FAKE_NVML="))
		r := doctor(t, env, append(flags, "--ort-library", rxtest.Path("out/cuda/libonnxruntime.so.1"))...)
		r.matches(t, `FAIL +GPU 0 +batches of 1 differ from the CPU.*\n +fix: serve no models`,
			`FAIL +GPU 0 +a worker with a share of 2048 MiB took \d+ MiB`, `FAIL +GPU 1 +batches of 32 differ`,
			`GPU 1: NVIDIA H100 80GB HBM3, 81559 MiB`)
		_, report, _ := strings.Cut(r.text, "For a bug report")
		if r.code != 1 || strings.Contains(r.text, "rows/s") || strings.Contains(report, "GPU-aaaa") {
			t.Errorf("exit code %d; want 1, no rate of wrong answers, and no UUID in the report", r.code)
		}
	})
}

// growMemory makes the fake NVML report 3,000 MiB more for the first GPU while a self-test runs.
func growMemory(ctx context.Context, script string) {
	for ; ctx.Err() == nil; time.Sleep(20 * time.Millisecond) {
		commands, _ := filepath.Glob("/proc/[0-9]*/cmdline")
		isSelfTest := func(file string) bool { return strings.Contains(tail(file, 1<<10), "-self-test") }
		if slices.ContainsFunc(commands, isSelfTest) {
			text := strings.Replace(tail(script, 1<<20), "0.used 1024", "0.used 4024", 1)
			_ = os.WriteFile(script+".new", []byte(text), 0o600) // the test fails if this does
			_ = os.Rename(script+".new", script)
			return
		}
	}
}

// TestBenchGPU writes out/bench/gpu.json for `make bench-gpu`. It counts calls on the stand-in, and measures no time.
func TestBenchGPU(t *testing.T) {
	rxtest.Require(t, rxtest.Part("cuda"))
	figures := map[string]float64{}
	const convolution = 4 * time.Millisecond // 80 ms per run, so that two cores can fill batches of 32 photos
	for name, program := range map[string]string{"now": binary, "0.2.0": rxtest.Path("out/tools/rxvision-0.2.0")} {
		for _, seed := range []uint64{0, 1, 2, 3} { // ascending, descending, and two random orders
			s := onStandIn(t, program, convolution, resNet18)
			order := rand.New(rand.NewPCG(seed, seed)).Perm(32)
			if seed < 2 {
				slices.SortFunc(order, func(a, b int) int { return (a - b) * (1 - 2*int(seed)) })
			}
			send := s.photos()
			for _, rows := range order {
				rxtest.Must(t, send(int64(rows)+1))
			}
			figures["MiB, "+name] = max(figures["MiB, "+name], float64(s.counts().PeakBytes>>20))
			s.stop()
		}

		s := onStandIn(t, program, convolution, resNet18)
		for _, load := range []struct {
			name     string
			requests int
			rate     float64
		}{{"warm-up", 1500, 500}, {"low", 150, 5}, {"medium", 1200, 60}, {"high", 4000, 250}, {"overload", 4000, 600}} {
			planning, padding, batch := s.underLoad(load.requests, load.rate)
			if load.name != "warm-up" {
				suffix := ", " + load.name + ", " + name
				figures["share of runs that plan"+suffix] = planning
				figures["padded rows per row"+suffix] = padding
				figures["rows per run"+suffix] = batch
			}
		}
		s.stop()
	}
	figures["memory against 0.2.0"] = figures["MiB, now"] / figures["MiB, 0.2.0"]
	t.Logf("MEASURED %v", figures)
	writeFigures(t, "gpu", figures)
}
