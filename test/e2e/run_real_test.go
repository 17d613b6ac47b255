package e2e

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"math"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// with returns the folder with another program, and further variables.
func (f *folder) with(program string, env ...string) *folder {
	other := *f
	other.program = program
	other.env = slices.Concat(f.env, env)
	return &other
}

// peerProgram returns a program of an environment that `make workflows` installs.
func peerProgram(env, name string) string { return rxtest.Path("out/tools/" + env + "/bin/" + name) }

func peerScript(name string) string { return rxtest.Path("test/e2e/testdata/run/" + name) }

// TestRealRunOfLightning takes an ordinary project from two nodes through a preemption to a served model. The nodes
// have PyTorch already, which saves two installations of 7 GB.
func TestRealRunOfLightning(t *testing.T) {
	rxtest.Require(t, rxtest.Part("run"))
	python := rxtest.Path("out/tools/python")
	base := strings.TrimSpace(runPinnedPython(t, "import sys; print(sys.base_prefix)"))
	r := newRunRegion(t, "--min-heartbeat-ttl", "1m")
	r.agentFlags = []string{
		"--host-path", python, "--host-path", base, "--reserve-memory", "4096", "--ort-library", ortLibrary(t),
	}
	r.agentEnv = []string{"PATH=" + python + "/bin:/usr/bin:/bin"}
	r.addNode(t, "one")
	r.addNode(t, "two")
	gateway := freeAddr(t)
	intro := strings.Fields(r.run("node", "intro", "--role", "gateway"))
	r.spawn([]string{"RXVISION_INTRO_TOKEN=" + intro[len(intro)-1]}, append([]string{
		"gateway", "--data-dir", r.path("gateway"), "--tls-ca", "ca.pem", "--http-addr", gateway,
	}, r.rpcServers()...)...)

	var rows [][3]float64
	for i := range 32 {
		a, b := float64(i%8)/8, float64(i/8)/4
		rows = append(rows, [3]float64{a, b, 2*a - b})
	}
	table, _ := json.Marshal(rows)
	f := newFolder(t, r.addTenant("team", ""), "table/rows.json", string(table))
	rxtest.Must(t, os.CopyFS(f.dir, os.DirFS(peerScript("lightning"))))

	c := f.start("run --name fit --nodes 2 --memory 3000 --priority 10 --data table -- torchrun train.py --nodes 2")
	c.await("epoch 3 on rank 0 of 2")
	f.run(0, "run --nodes 2 --memory 3000 --priority 90 -- sleep 3")
	out := c.end(0)
	out.has(t, "placed on one", "placed on two", "Preempted", "epoch 5 on rank 1 of 2")
	if n := strings.Count(out.text, "epoch 0 on rank 0"); n != 1 {
		t.Errorf("the training began %d times:\n%s", n, out.text)
	}

	f.run(0, "job download fit")
	f.with(binary, "NOMAD_TOKEN="+r.token).run(0, "model deploy line rxvision-results/fit/runs/model.onnx")
	want, err := strconv.ParseFloat(tail(filepath.Join(f.dir, "rxvision-results/fit/runs/answer.json"), 100), 64)
	rxtest.Must(t, err)
	var answer struct{ Outputs []struct{ Data []float64 } }
	r.await("the model answers", func() bool {
		_, body, _ := send("POST", "http://"+gateway+"/v2/models/line/infer",
			map[string]string{"Authorization": "Bearer " + r.token},
			strings.NewReader(`{"inputs":[{"name":"x","datatype":"FP32","shape":[1,2],"data":[1,2]}]}`))
		return json.Unmarshal([]byte(body), &answer) == nil && len(answer.Outputs) == 1
	})
	if got := answer.Outputs[0].Data[0]; math.Abs(got-want) > 1e-5 {
		t.Errorf("the model answers %v, but Lightning computed %v", got, want)
	}
}

// TestRealRunOfPeers installs Ray and JupyterLab from the user's index, and calls Nomad's clients for Python.
func TestRealRunOfPeers(t *testing.T) {
	rxtest.Require(t, rxtest.Part("run"))
	p := newPlatform(t)
	p.start()
	env := []string{"NOMAD_ADDR=" + p.http()}

	t.Run("Ray", func(t *testing.T) {
		f := newFolder(t, env)
		rxtest.Must(t, os.CopyFS(f.dir, os.DirFS(rxtest.Path("examples/ray"))))
		p.nomad(0, "var", "put", "nomad/jobs", "RAY_AUTH_TOKEN="+rand.Text())
		f.run(0, "run --nodes 2 --secrets nomad/jobs -- python on_ray.py python main.py").
			has(t, "sum 328350 from the ranks ['0', '1']")
	})

	t.Run("JupyterLab", func(t *testing.T) {
		f := newFolder(t, env, "requirements.txt", "jupyterlab==4.6.7")
		port := freePort(t)
		c := f.start("run --name lab --port 0:" + port + " -- jupyter lab --IdentityProvider.token=secret --port " + port)
		c.await("is running at")
		f.with(peerProgram("ray", "python")).run(0, peerScript("with_jupyterlab.py"), c.forwarded(), "secret").
			has(t, "result: 42")
		f.run(0, "job stop lab")
		c.end(1)
		f.run(0, "job download lab -o out")
		f.expectFile("out/cell.txt", "kept")
	})

	t.Run("Airflow", func(t *testing.T) {
		host, port, _ := net.SplitHostPort(p.addrs["http-addr"])
		f := newFolder(t, env)
		f.with(peerProgram("airflow", "python"), "AIRFLOW_HOME="+f.dir, "AIRFLOW__NOMAD_PROVIDER__AGENT_HOST="+host,
			"AIRFLOW__NOMAD_PROVIDER__AGENT_SERVER_PORT="+port, "AIRFLOW__NOMAD_PROVIDER__OPERATOR_POLL_DELAY=0",
			"AIRFLOW__NOMAD_PROVIDER__RUNNER_LOG_DIR="+f.dir,
		).run(0, peerScript("with_airflow.py")).has(t, "returned: the answer")
	})

	t.Run("JupyterHub", func(t *testing.T) {
		newFolder(t, env).with(peerProgram("jupyterhub", "python")).run(0, peerScript("with_jupyterhub.py")).
			has(t, "started: ('127.0.0.1', ", "exit status: None")
	})
}

// TestRealRunWithMLflow checks the metrics in the table of a sweep.
func TestRealRunWithMLflow(t *testing.T) {
	rxtest.Require(t, rxtest.Part("run"))
	python := rxtest.Path("out/tools/python")
	p := newPlatform(t, "--python", python, "--mlflow-program", python+"/bin/mlflow", "--mlflow-addr", freeAddr(t))
	p.start()
	f := newFolder(t, []string{"NOMAD_ADDR=" + p.http()}, "train.py", `import mlflow, sys
for step in 1, 2: mlflow.log_metric("loss", float(sys.argv[1]) / step, step=step)`)
	f.run(0, "run --sweep lr=1,5 -- python train.py {lr}").
		matches(t, `STATUS +loss`, `item-1 +1 +succeeded +0\.5$`, `item-2 +5 +succeeded +2\.5$`)
}

// TestRealRunFromAWheel installs the client for laptops with pip, and uses it. For macOS, it only builds it.
func TestRealRunFromAWheel(t *testing.T) {
	rxtest.Require(t, rxtest.Part("run"))
	dir := t.TempDir()
	shellIn(t, root, fmt.Sprintf(`tools/release/wheels.sh "$(tools/release/version.sh)" %[1]q linux/%[2]s darwin/arm64
		python3 -m venv %[1]q/env
		%[1]q/env/bin/pip install --no-index --find-links %[1]q rxvision`, dir, runtime.GOARCH))
	p := newRootlessPlatform(t)
	p.start()

	f := newFolder(t, []string{"NOMAD_ADDR=" + p.http(), "RXVISION_GATEWAY=" + p.addrs["gateway-addr"]}).
		with(filepath.Join(dir, "env/bin/rxvision"))
	runResults(t, f)
	rxtest.Must(t, os.RemoveAll(f.dir))
	runLocalData(t, f)
	f.run(0, "model deploy shop", rxtest.Path("examples/fashion/fashion.onnx"))
	f.run(0, "infer shop", rxtest.Path("examples/fashion/images/0000-9.png")).has(t, "Ankle boot")
	f.run(0, "job run --detach", rxtest.Path("jobs/examples/resume.nomad.hcl"))
	f.run(1, "server").has(t, "unknown command")
}

// A meter is a TCP proxy that counts the bytes in each direction.
type meter struct {
	address  string
	up, down byteCounter
}

type byteCounter struct{ atomic.Int64 }

func (c *byteCounter) Write(p []byte) (int, error) {
	c.Add(int64(len(p)))
	return len(p), nil
}

func (c *byteCounter) take() float64 { return float64(c.Swap(0)) }

func newMeter(t *testing.T, target string) *meter {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	rxtest.Must(t, err)
	t.Cleanup(func() { l.Close() })
	m := &meter{address: l.Addr().String()}
	relay := func(to, from net.Conn, count *byteCounter) {
		_, _ = io.Copy(io.MultiWriter(count, to), from) // either side may hang up
		to.Close()
	}
	go func() {
		for client, err := l.Accept(); err == nil; client, err = l.Accept() {
			server, err := net.Dial("tcp", target)
			if err != nil {
				client.Close()
				continue
			}
			go relay(server, client, &m.up)
			go relay(client, server, &m.down)
		}
	}()
	return m
}

// TestBenchRun writes out/bench/run.json.
func TestBenchRun(t *testing.T) {
	rxtest.Require(t, rxtest.Part("bench-run"))
	figures := earlierFigures(t, "run")
	compare := func(name string, ours, peers float64) {
		figures[name+"_rxvision"], figures[name+"_peer"], figures[name+"_ratio"] = ours, peers, ours/peers
		t.Logf("%s: %.2f against %.2f, or %.3f times", name, ours, peers, ours/peers)
	}
	t.Run("Ray", func(t *testing.T) { compareWithRay(t, compare) })
	t.Run("rclone", func(t *testing.T) { compareWithRclone(t, compare) })
	t.Run("environments", func(t *testing.T) { benchEnvironments(t, compare) })
	t.Run("bucket", func(t *testing.T) { benchBucket(t, compare) })
	writeFigures(t, "run", figures)
}

// earlierFigures returns what writeFigures has stored, so that one part of a benchmark keeps the figures of the others.
func earlierFigures(t *testing.T, name string) map[string]float64 {
	figures := map[string]float64{}
	if earlier, err := os.ReadFile(rxtest.Path("out/bench/" + name + ".json")); err == nil {
		rxtest.Must(t, json.Unmarshal(earlier, &figures))
	}
	return figures
}

func seconds(f func()) float64 {
	start := time.Now()
	f()
	return time.Since(start).Seconds()
}

func compareWithRay(t *testing.T, compare func(name string, ours, peers float64)) {
	p := newPlatform(t)
	p.start()
	dashboard := freePort(t)
	ourMeter, rayMeter := newMeter(t, p.addrs["http-addr"]), newMeter(t, "127.0.0.1:"+dashboard)
	f := newFolder(t, []string{"NOMAD_ADDR=" + ourMeter.address}, "requirements.txt", "tqdm")
	for i := range 5000 {
		f.write(fmt.Sprintf("package%d/module%d.py", i/100, i), "# "+strings.Repeat(rand.Text(), 80))
	}
	temp, err := os.MkdirTemp("/tmp", "ray-") // short, for its sockets
	rxtest.Must(t, err)
	defer os.RemoveAll(temp)
	ray := f.with(peerProgram("ray", "ray"), "RAY_USAGE_STATS_ENABLED=0", "RAY_AUTH_MODE=token",
		"RAY_AUTH_TOKEN="+rand.Text(), "PYTHONUNBUFFERED=1", "PATH="+peerProgram("ray", "")+":"+os.Getenv("PATH"))
	head := ray.start("start --head --block --node-ip-address 127.0.0.1 --temp-dir " + temp + " --port " + freePort(t) +
		" --dashboard-port " + dashboard + " --min-worker-port 61000 --max-worker-port 61999")
	defer func() {
		_ = head.cmd.Process.Signal(syscall.SIGTERM) // it may have ended
		<-head.done
	}()
	head.await("Ray runtime started")

	const rounds = 3
	var times, bytes [2][]float64
	for round := range rounds + 1 { // the first fills the caches
		f.write("main.py", fmt.Sprintf("import tqdm\nprint('first', 'line', %d)", round))
		time.Sleep(2 * time.Second) // as a person would take
		for i, start := range []func() *call{
			func() *call { return f.start("run -- python main.py") },
			func() *call {
				return ray.start(`job submit --working-dir . --runtime-env-json {"pip":["tqdm"]} --address http://` +
					rayMeter.address + " -- python main.py")
			},
		} {
			var c *call
			times[i] = append(times[i], seconds(func() {
				c = start()
				c.await("first line")
			}))
			c.end(0)
			bytes[i] = append(bytes[i], []*meter{ourMeter, rayMeter}[i].up.take())
		}
	}
	median := func(all []float64) float64 { return slices.Sorted(slices.Values(all[1:]))[rounds/2] }
	t.Logf("MEASURED seconds to the first line: %.2f, and with Ray %.2f", times[0][1:], times[1][1:])
	compare("first_line_seconds", median(times[0]), median(times[1]))
	compare("uploaded_bytes", median(bytes[0]), median(bytes[1]))

	// Ray gets its library instead of a command for each item, and no folder. Its jobs are independent, so it
	// runs only a fifth of them.
	empty := newFolder(t, f.env)
	ours := seconds(func() { empty.run(0, "run --sweep n=1..100 --parallel 2 -- true {n}") })
	printed := ray.with(peerProgram("ray", "python")).run(0, peerScript("ray_sweep.py"), "http://"+rayMeter.address, "20")
	peers, err := strconv.ParseFloat(strings.Fields(printed.find(t, `seconds \S+`))[1], 64)
	rxtest.Must(t, err)
	compare("sweep_seconds", ours, 5*peers)
}

func compareWithRclone(t *testing.T, compare func(name string, ours, peers float64)) {
	p := newPlatform(t)
	p.start()
	const files, fileBytes = 100_000, 4096
	address := freeAddr(t)
	store := newFolder(t, []string{"AWS_ACCESS_KEY_ID=test", "AWS_SECRET_ACCESS_KEY=" + rand.Text()})
	for i := range files {
		store.write(fmt.Sprintf("data/photos/%d/%d.jpg", i/1000, i), fmt.Sprintf("%*d", fileBytes, i))
	}
	_, secret, _ := strings.Cut(store.env[1], "=")
	store.with(rxtest.Path("out/tools/versitygw"), "ROOT_ACCESS_KEY=test", "ROOT_SECRET_KEY="+secret).
		start("--quiet --port " + address + " posix " + store.dir)
	rxtest.Await(t, "the S3 server answers", func() bool {
		_, _, err := send("GET", "http://"+address, nil, nil)
		return err == nil
	})
	m := newMeter(t, address)
	syscall.Sync()

	f := newFolder(t, slices.Concat(store.env, []string{"NOMAD_ADDR=" + p.http(), "AWS_CA_BUNDLE="}))
	line := "run --env AWS_ACCESS_KEY_ID --env AWS_SECRET_ACCESS_KEY --data s3::http://" + m.address + "/data/photos -- "
	ours := seconds(func() { f.run(0, line+"true") })
	first := m.down.take()
	f.run(0, line+"sh -c", "find photos/ -type f | wc -l").has(t, fmt.Sprintln(files))
	compare("second_job_bytes", m.down.take(), first)
	syscall.Sync()

	// It gets as many connections as the agent opens, instead of its default of 4.
	compare("first_job_seconds", ours, seconds(func() {
		f.with("rclone").run(0, "copy --transfers 16 --fast-list --use-server-modtime --s3-no-head-object --s3-env-auth "+
			"--s3-provider Other --s3-endpoint http://"+m.address+" :s3:data/photos "+t.TempDir())
	}))
}
