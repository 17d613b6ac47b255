package e2e

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/vault/vaulttest"
)

const (
	monitoredTimeout = 4 * time.Minute // for each wait and each command
	monitoredPoll    = 500 * time.Millisecond
	monitoredGPUs    = 2 // per agent
)

// A monitoredRegion is a region under load that Prometheus and Alertmanager watch with the shipped configuration.
//
// It has three servers with TLS from the built-in CA, ACLs, a backup in S3 and a keyring that Vault encrypts. The
// agents n1 and n2 serve the model "fashion" behind one gateway. Every process has its own loopback address.
//
// Its methods may be called concurrently, as long as only one goroutine starts and stops each process. They fail the
// test in field t, so a subtest must use the copy that [monitoredRegion.in] returns.
type monitoredRegion struct {
	*region
	*monitoredParts
	t *testing.T
}

// monitoredParts holds what all copies of a monitoredRegion share.
type monitoredParts struct {
	owner      *testing.T // the test whose cleanup stops the processes
	vault      *vaulttest.Server
	backup     *backup
	bucket     *bucketLink // between the servers and the backup
	agents     []*monitoredProcess
	gateway    *monitoredProcess
	prometheus *alerting
	nvml       string // path of the fake NVML library

	rightAnswers atomic.Int64 // inferences that were answered correctly since the last one that was not

	mu    sync.Mutex
	hosts int // addresses in use
}

// newMonitoredRegion prepares a region. The caller may change the flags and environment of its processes before it
// calls start.
func newMonitoredRegion(t *testing.T) *monitoredRegion {
	ortLibrary(t)
	rxtest.Nomad(t)
	parts := &monitoredParts{owner: t, nvml: buildFakeNVML(t), prometheus: newAlerting(t), hosts: 3}
	parts.vault = vaulttest.Start(t)
	parts.vault.Setup()
	parts.backup, parts.bucket = newS3Backup(t).linked()

	hosts := &loopbackHosts{prefix: fmt.Sprintf("127.230.%d.", rand.N(256))}
	r := newRegionOn(t, hosts, binary, nil, parts.hosts, parts.hosts,
		"--blobs", "file://"+t.TempDir()+"?shared=true",
		"--min-heartbeat-ttl", "20s", "--node-lost-after", "20s", // the test machine is busy
		"--backup", parts.backup.url, "--backup-key-file", filepath.Join(parts.backup.dir, "backup.key"),
		"--vault-addr", parts.vault.URL, "--vault-token-file", parts.vault.TokenFile("rxvision-server"),
		"--keyring-transit-key", "rxvision-transit/keyring")
	for _, s := range r.servers {
		i := slices.Index(s.flags, "--keyring-key-file")
		s.flags = slices.Delete(s.flags, i, i+2)
		s.env = slices.Clone(parts.backup.env)
	}
	m := &monitoredRegion{region: r, monitoredParts: parts, t: t}
	m.agents = []*monitoredProcess{m.newAgent("n1"), m.newAgent("n2")}
	m.gateway = m.newProcess("gateway", "front")
	return m
}

// in returns a copy of m that reports failures to a subtest.
func (m *monitoredRegion) in(t *testing.T) *monitoredRegion {
	r := *m.region
	r.t = t
	return &monitoredRegion{region: &r, monitoredParts: m.monitoredParts, t: t}
}

// start starts the processes and the load. It returns once Prometheus has recorded requests for the model.
func (m *monitoredRegion) start() {
	m.region.start()
	m.bootstrapACL()
	for i := range m.servers {
		m.prometheus.addTarget(m.t, "server", m.instance(i))
	}
	for _, p := range append(slices.Clone(m.agents), m.gateway) {
		m.join(p)
	}
	m.run("model", "push", "fashion", filepath.Join(root, "examples/fashion/fashion.onnx"))
	m.run("job", "run", m.modelJob("first"))
	m.await("the model answers", func() bool { return m.classify("fashion") })
	m.startLoad()
	m.prometheus.start(m.region)
	m.await("Prometheus has recorded the burn rates of both objectives", func() bool {
		return len(m.query(`model_objective:rxvision_budget_burn:ratio5m{model="fashion"}`)) == 2
	})
}

// modelJob returns the path of the job that serves the newest version of the model. Changing the revision causes a
// rolling update, in which a canary first serves some of the requests and gets copies of the others.
func (m *monitoredRegion) modelJob(revision string) string {
	return write(m.t, "fashion.nomad.hcl", strings.NewReplacer(
		`job "rollout"`, `job "fashion"`,
		"auto_promote     = true", "auto_promote     = false",
		`"5% 10m, 30% 10m"`, `"20%"`,
		`rx_canary_max_errors  = "1%"`, `rx_canary_shadow = "100%"`,
		`rx_canary_max_latency = "p99 250ms"`, "",
		`driver = "onnx"`, fmt.Sprintf("driver = \"onnx\"\nenv { REVISION = %q }", revision),
	).Replace(readGuideFile(m.t, filepath.Join(root, "jobs/examples/rollout.nomad.hcl"))))
}

// instance returns the label "instance" of server i.
func (m *monitoredRegion) instance(i int) string {
	return net.JoinHostPort(m.net.ip(i), strconv.Itoa(regionHTTP))
}

// await polls until ok returns true. Unlike [region.await], it lets other goroutines stop and start servers.
func (m *monitoredRegion) await(what string, ok func() bool) {
	m.t.Helper()
	for deadline := time.Now().Add(monitoredTimeout); !ok(); time.Sleep(monitoredPoll) {
		if time.Now().After(deadline) {
			m.t.Fatalf("timed out after %v waiting until %s", monitoredTimeout, what)
		}
	}
}

// leader waits until a server reports that it is the leader, and returns its index.
func (m *monitoredRegion) leader() (leader int) {
	m.t.Helper()
	m.await("there is a leader", func() bool {
		leader = slices.IndexFunc(m.servers, func(s *serverProcess) bool {
			return strings.HasPrefix(m.leaderOf(s.i), m.net.advertised(s.i)+":")
		})
		return leader >= 0
	})
	return leader
}

// operatorEnv returns the environment of an operator's shell. It has rxvision and nomad on its PATH, and the addresses
// and tokens of the leader, the gateway, Vault and Prometheus.
func (m *monitoredRegion) operatorEnv() []string {
	path := []string{
		filepath.Dir(binary), filepath.Dir(rxtest.Nomad(m.t)), filepath.Dir(rxtest.Vault(m.t)), os.Getenv("PATH"),
	}
	return slices.Concat(guideEnv(m.t), m.clientEnv(m.leader()), []string{
		raceOptions, "PATH=" + strings.Join(path, ":"), "RXVISION_GATEWAY=" + m.gateway.address,
		"VAULT_ADDR=" + m.vault.URL, "VAULT_TOKEN=" + m.vault.Token(), "PROMETHEUS=" + m.prometheus.url,
	})
}

// command returns a command that runs in the region's directory with operatorEnv.
func (m *monitoredRegion) command(program string, args ...string) *exec.Cmd {
	ctx, cancel := context.WithTimeout(m.t.Context(), 3*monitoredTimeout)
	m.t.Cleanup(cancel)
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Dir = m.dir
	cmd.Env = m.operatorEnv()
	cmd.WaitDelay = time.Second
	return cmd
}

// run runs rxvision against the leader and returns its output. The command must succeed.
func (m *monitoredRegion) run(args ...string) string {
	m.t.Helper()
	return m.output(m.command(binary, args...))
}

// shell is like run, but runs a shell script.
func (m *monitoredRegion) shell(script string) string {
	m.t.Helper()
	return m.output(m.command("bash", "-euo", "pipefail", "-c", script))
}

func (m *monitoredRegion) output(cmd *exec.Cmd) string {
	m.t.Helper()
	out, err := cmd.CombinedOutput()
	if err != nil {
		m.t.Fatalf("%v: %v\n%s", cmd, err, out)
	}
	return strings.TrimSpace(string(out))
}

// query returns the current result of a PromQL expression.
func (m *monitoredRegion) query(expr string) []promSeries {
	m.t.Helper()
	return m.prometheus.query(m.t, expr)
}

// A monitoredProcess is an agent or a gateway. Its flags and environment may be changed before each start.
type monitoredProcess struct {
	role, name string
	address    string // of its metrics, and its label "instance"
	data       string
	gpuFile    string // describes an agent's GPUs to the fake NVML library, which rereads it for every call
	nodeID     string // set once an agent has joined
	flags, env []string

	dir string
	cmd *exec.Cmd
	out output
}

func (m *monitoredRegion) newProcess(role, name string) *monitoredProcess {
	m.mu.Lock()
	defer m.mu.Unlock()
	p := &monitoredProcess{role: role, name: name, dir: m.dir, data: m.path(name), address: freeAddr(m.t)}
	p.flags = append(m.rpcServers(), "--name", name, "--data-dir", p.data, "--tls-ca", m.path("ca.pem"),
		"--http-addr", p.address)
	if role == "agent" {
		users := 100_000 + 1000*m.hosts
		p.flags = append(p.flags, "--address", m.net.ip(m.hosts), "--task-users", fmt.Sprint(users, "-", users+999))
		m.hosts++
	}
	return p
}

// newAgent prepares an agent whose GPUs have the UUIDs GPU-NAME-0 and GPU-NAME-1. Pass it to join. To keep the normal
// load away from it, give it a --node-pool.
func (m *monitoredRegion) newAgent(name string, flags ...string) *monitoredProcess {
	p := m.newProcess("agent", name)
	gpus := fmt.Sprintf("driver 550.54.15\ncuda 12040\ncount %d\n", monitoredGPUs)
	for i := range monitoredGPUs {
		for _, line := range []string{
			fmt.Sprintf("uuid GPU-%s-%d", name, i), "name NVIDIA H100 80GB HBM3", "mem 81559", "used 1024", "temp 41",
			"gpu% 60", "mem% 10", "power 250000",
		} {
			gpus += fmt.Sprintf("%d.%s\n", i, line)
		}
	}
	p.gpuFile = write(m.owner, "gpus", gpus)
	p.env = []string{"RX_FAKE_NVML=" + p.gpuFile}
	p.flags = slices.Concat(p.flags, []string{
		"--nvml-library", m.nvml, "--ort-library", ortLibrary(m.t), "--raw-exec", "--stop-tasks-on-exit",
		"--spare-workers", "0", "--cgroup", "none",
	}, flags)
	return p
}

// join enrolls a process, starts it, waits until it is ready, and has Prometheus scrape it. The process runs until the
// whole test ends.
func (m *monitoredRegion) join(p *monitoredProcess) {
	m.t.Helper()
	role := strings.Replace(p.role, "agent", "node", 1)
	intro := strings.Fields(m.run("node", "intro", "--role", role, "--node-pool", "*"))
	p.env = append(p.env, "RXVISION_INTRO_TOKEN="+intro[len(intro)-1])
	m.owner.Cleanup(func() { p.cleanUp(m.owner) })
	p.start(m.t)
	m.await(p.name+" serves its metrics", p.answers)
	if p.role == "agent" {
		m.await(p.name+" is ready", func() bool {
			var nodes []struct{ ID, Name, Status string }
			m.get(m.leader(), "/v1/nodes", &nodes)
			for _, node := range nodes {
				if node.Name == p.name && node.Status == "ready" {
					p.nodeID = node.ID
				}
			}
			return p.nodeID != ""
		})
	}
	m.prometheus.addTarget(m.t, p.role, p.address)
}

// start starts the process without waiting for it.
func (p *monitoredProcess) start(t *testing.T) {
	t.Helper()
	cmd := exec.Command(binary, append([]string{p.role}, p.flags...)...)
	cmd.Dir = p.dir
	cmd.Env = slices.Concat(os.Environ(), []string{raceOptions}, p.env)
	cmd.Stdout = &p.out
	cmd.Stderr = &p.out
	cmd.WaitDelay = time.Second
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	p.cmd = cmd
}

// stop sends a signal and waits for the process to exit. After SIGKILL, an agent's tasks keep running.
func (p *monitoredProcess) stop(sig syscall.Signal) {
	if p.cmd != nil {
		_ = p.cmd.Process.Signal(syscall.SIGCONT)
		_ = p.cmd.Process.Signal(sig)
		_ = p.cmd.Wait()
		p.cmd = nil
	}
}

func (p *monitoredProcess) answers() bool {
	status, _, err := send(http.MethodGet, "http://"+p.address+"/metrics", nil, nil)
	return err == nil && status == http.StatusOK
}

// removeTasks removes the processes and mounts that a killed agent has left in its data directory.
func removeTasks(t *testing.T, dir string) {
	for pid := range (&platform{data: dir + "/"}).processes() {
		_ = syscall.Kill(pid, syscall.SIGKILL) // it may have exited
	}
	for _, field := range slices.Backward(strings.Fields(readGuideFile(t, "/proc/self/mounts"))) {
		if strings.HasPrefix(field, dir+"/") {
			_ = syscall.Unmount(field, syscall.MNT_DETACH) // if it fails, so does the removal of the directory
		}
	}
}

// cleanUp stops the process, and removes the tasks and mounts that a killed agent has left.
func (p *monitoredProcess) cleanUp(t *testing.T) {
	p.stop(syscall.SIGTERM)
	removeTasks(t, p.data)
	text := p.out.String()
	if strings.Contains(text, "DATA RACE") || strings.Contains(text, "panic:") {
		t.Errorf("%s crashed or raced:\n%s", p.name, text)
	} else if t.Failed() {
		t.Logf("%s printed:\n%s", p.name, text[max(0, len(text)-4000):])
	}
}

var monitoredImage = sync.OnceValue(func() string {
	return tail(filepath.Join(root, "examples/fashion/images/0000-9.png"), 1<<20)
})

// classify sends an image to the gateway and reports whether the answer is right.
func (m *monitoredRegion) classify(model string) bool {
	_, right := m.infer(model)
	return right
}

// infer is like classify, but also reports whether the model has answered at all.
func (m *monitoredRegion) infer(model string) (answered, right bool) {
	status, body, err := send(http.MethodPost, "http://"+m.gateway.address+"/v1/models/"+model+"/classify?top_k=1",
		map[string]string{"X-Nomad-Token": m.token}, strings.NewReader(monitoredImage()))
	answered = err == nil && status == http.StatusOK
	return answered, answered && strings.Contains(body, "Ankle boot")
}

// startLoad starts the normal load, which runs until the test ends: inferences, writes, and batch jobs that use a GPU.
func (m *monitoredRegion) startLoad() {
	l := &platformLoad{done: make(chan struct{})}
	m.t.Cleanup(func() { l.stop() })
	l.every(m.t, 100*time.Millisecond, func() {
		if m.classify("fashion") {
			m.rightAnswers.Add(1)
		} else {
			m.rightAnswers.Store(0)
		}
	})
	l.every(m.t, time.Second, func() {
		m.tryPut("/v1/var/load", map[string]any{"Items": map[string]string{"time": time.Now().String()}})
	})
	l.every(m.t, 20*time.Second, func() { m.submitBatch(1, 10*time.Second) })
}

// submitBatch submits a job whose allocations each hold one GPU for the given time. It reports whether it succeeded.
func (m *monitoredRegion) submitBatch(count int, lasts time.Duration) bool {
	job := deviceJob(fmt.Sprint("batch-", time.Now().UnixMicro()), "batch", count, 1, "")
	task := job["TaskGroups"].([]any)[0].(map[string]any)["Tasks"].([]any)[0].(map[string]any)
	task["Config"] = map[string]any{"command": "/bin/sleep", "args": []string{fmt.Sprint(lasts.Seconds())}}
	return m.tryPut("/v1/jobs", map[string]any{"Job": job})
}

// tryPut sends a request to the servers in random order, and reports whether one has accepted it.
func (m *monitoredRegion) tryPut(path string, body any) bool {
	return slices.ContainsFunc(rand.Perm(len(m.servers)), func(i int) bool {
		status, _, err := m.call(http.MethodPut, i, path, body)
		return err == nil && status == http.StatusOK
	})
}
