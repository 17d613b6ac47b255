package e2e

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
	"golang.org/x/sys/unix"
)

// platformTimeout limits each wait. The longest one includes an installation and a training.
const platformTimeout = 15 * time.Minute

// platformPart is a kind of process, with a pattern for its command line.
type platformPart struct{ name, pattern string }

// platformParts lists the processes that every installation has.
var platformParts = []platformPart{
	{"gateway", `^\S*/rxvision\S* gateway `},
	{"worker", ""}, // a spare worker has the same command line as one that serves
	{"agent", `^\S*/rxvision\S* agent `},
	{"server", `^\S*/rxvision\S* server `},
	{"redis", `^redis-server \S*:7651`},
	{"postgres", `^\S*/postgres -D `},
	{"prometheus", `^prometheus `},
	{"alertmanager", `^prometheus-alertmanager `},
	{"logs", `^\S*/victoria-logs `},
	{"logs-proxy", `^\S*/haproxy .*secrets/proxy\.cfg`},
	{"collector", `^\S*/otelcol `},
	{"haproxy", `^\S*/haproxy .*haproxy\.cfg`},
	{"consul", `^consul agent `},
	{"vault", `^vault server `},
	{"nomad", `^(nomad|stand-in) agent `},
}

// TestPlatformJobs installs jobs/platform on one machine, with Consul's ACLs on. Under load, it kills each part
// and upgrades each job. The jobs' old form runs on the pinned Nomad, and their default form on an rxvision region.
func TestPlatformJobs(t *testing.T) {
	rxtest.Require(t, rxtest.Part("platform"))
	t.Run("legacy_tokens", func(t *testing.T) { testPlatformJobs(t, "") })
	t.Run("identities", func(t *testing.T) { testPlatformJobs(t, "--stand-in") })
	t.Run("mlflow", func(t *testing.T) { startPlatformJobs(t, "--stand-in").checkMLflow() })
}

func testPlatformJobs(t *testing.T, option string) {
	p := startPlatformJobs(t, option)
	checkMemory := p.watchMemory()
	p.checkPreconditions()
	if option == "--stand-in" {
		p.checkRoleBinding()
	}
	p.region("until nomad job scale -detach fashion 2; do sleep 1; done") // refused until the deployment has finished
	p.awaitHealthy()
	p.checkAlerts()
	p.checkScrapes()
	p.checkShippedLogs()
	p.checkLogPasswords()
	p.checkLogSearch()

	const rate = 100
	stores := p.stores()
	for _, part := range platformParts {
		workers := p.workers()
		load := p.startLoad(rate)
		p.kill(part.name, part.pattern)
		p.awaitHealthy()
		inferences, writes := load.stop()
		t.Logf("killed %s: inferences: %v; writes: %v", part.name, inferences, writes)
		// A client has nothing else to connect to while the only HAProxy restarts. A write that a server was handling
		// when it died has an unknown outcome, so HAProxy must not repeat it.
		if part.name != "haproxy" {
			inferences.wantNoFailure(t, "inferences while "+part.name+" was killed")
		}
		if part.name != "haproxy" && part.name != "server" {
			writes.wantNoFailure(t, "writes while "+part.name+" was killed")
		}
		if now := p.workers(); part.name != "worker" && !slices.Equal(now, workers) {
			t.Errorf("killing %s changed the workers from %v to %v", part.name, workers, now)
		}
	}

	jobs := []string{
		"servers", "agents", "gateways", "haproxy", "redis", "postgres", "prometheus", "alertmanager", "logs",
		"collector",
	}
	p.shell(`cp "$NOMAD_VAR_rxvision" "$NOMAD_VAR_rxvision-new"`)
	workers := p.workers()
	for _, job := range jobs {
		jobRate := rate
		if job == "gateways" {
			jobRate = 500
		}
		load := p.startLoad(jobRate)
		var written []string
		stopWriting := func() {}
		if s, ok := stores[job]; ok {
			stopWriting = s.keepWriting(&written)
		}
		p.upgrade(job)
		stopWriting()
		inferences, writes := load.stop()
		t.Logf("upgraded %s: inferences at %d/s: %v; writes: %v", job, jobRate, inferences, writes)
		inferences.wantNoFailure(t, "inferences during the upgrade of "+job)
		writes.wantNoFailure(t, "writes during the upgrade of "+job)
		if s, ok := stores[job]; ok {
			p.await(job+" to return all acknowledged writes", func() error { return s.check(written) })
		}
	}
	if now := p.workers(); !slices.Equal(now, workers) {
		t.Errorf("the upgrade changed the workers from %v to %v", workers, now)
	}
	if err := missingLines(p.region("nomad var list -out=terse"), p.written); err != nil {
		t.Errorf("variables: %v", err)
	}
	p.checkBackupJobs("", "jobs, postgres")
	checkMemory()
	p.checkSecondInstall()
	if !t.Failed() { // otherwise keep the logs for printing
		p.interrupt()
	}
}

// platformJobs is a running tools/platform/run.sh. It has its own network namespace, because its ports are fixed.
type platformJobs struct {
	t       *testing.T
	cmd     *exec.Cmd
	exited  chan struct{}
	out     output
	envFile string
	dir     string   // the platform's data
	netns   *os.File // its network namespace
	host    string   // the address of its services
	roots   *x509.CertPool
	client  *http.Client
	token   string   // management token of the region
	consul  string   // management token of Consul
	written []string // paths of the variables whose writes were acknowledged
	serial  int      // number of variable writes so far
}

// launchPlatform runs run.sh with an option, and waits for its first answer.
func launchPlatform(t *testing.T, option string) *platformJobs {
	rxtest.Require(t, rxtest.Root)
	rxtest.Tool(t, "victoria-logs")
	p := &platformJobs{t: t, exited: make(chan struct{}), envFile: filepath.Join(t.TempDir(), "env")}
	// If a shell started the test in the background, SIGINT is ignored, and children would inherit that.
	p.cmd = exec.Command("sh", "-c", "ip link set lo up && exec env --default-signal=INT tools/platform/run.sh "+option)
	p.cmd.Dir = root
	p.cmd.Env = append(os.Environ(), "PLATFORM_ENV="+p.envFile, "RXVISION_ORT_LIBRARY="+ortLibrary(t))
	p.cmd.Stdout = &p.out
	p.cmd.Stderr = &p.out
	p.cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET, Setpgid: true}
	if err := p.cmd.Start(); err != nil {
		t.Fatal(err)
	}
	var err error
	p.netns, err = os.Open(fmt.Sprintf("/proc/%d/ns/net", p.cmd.Process.Pid))
	go func() {
		_ = p.cmd.Wait() // interrupt checks the exit code
		close(p.exited)
	}()
	t.Cleanup(func() {
		if t.Failed() {
			p.printLogs()
		}
		_ = p.cmd.Process.Signal(syscall.SIGTERM) // fails if the test has already stopped it
		<-p.exited
		p.netns.Close()
	})
	if err != nil {
		t.Fatal(err)
	}
	p.await("the platform to start", func() error {
		if !strings.Contains(p.out.String(), "Ctrl-C") {
			return errors.New("still starting")
		}
		return nil
	})
	t.Log(p.out.String())
	if !strings.Contains(p.out.String(), `"label":"Ankle boot"`) {
		t.Fatal("the platform did not classify the image")
	}
	return p
}

func startPlatformJobs(t *testing.T, option string) *platformJobs {
	p := launchPlatform(t, option)
	p.host = "127.0.0.1"
	p.dir = filepath.Dir(p.shell("printenv NOMAD_VAR_data_dir"))
	p.token = p.region("printenv NOMAD_TOKEN")
	p.consul = p.shell("printenv CONSUL_HTTP_TOKEN")
	p.trust("region/ca.pem")
	return p
}

// trust creates the client, with the root certificates in files below p.dir.
func (p *platformJobs) trust(files ...string) {
	p.roots = x509.NewCertPool()
	for _, file := range files {
		p.roots.AppendCertsFromPEM([]byte(readGuideFile(p.t, filepath.Join(p.dir, file))))
	}
	p.client = &http.Client{Timeout: time.Minute, Transport: &http.Transport{
		DialContext: p.dial, TLSClientConfig: &tls.Config{RootCAs: p.roots},
		MaxConnsPerHost: 64, MaxIdleConnsPerHost: 64, IdleConnTimeout: 10 * time.Second,
	}}
	p.t.Cleanup(p.client.CloseIdleConnections)
}

func (p *platformJobs) printLogs() {
	p.t.Log(p.out.String())
	dir, err := p.try("printenv NOMAD_VAR_data_dir")
	if err != nil {
		return // it has not started, or has already stopped
	}
	for _, pattern := range []string{"logs/*", "nomad/alloc*/*/alloc/logs/*.stderr.0"} {
		logs, _ := filepath.Glob(filepath.Join(filepath.Dir(dir), pattern)) // the pattern is valid
		for _, log := range logs {
			p.t.Logf("%s:\n%s", log, tail(log, 3000))
		}
	}
}

// dial opens a connection inside the platform's network namespace.
func (p *platformJobs) dial(ctx context.Context, network, addr string) (conn net.Conn, err error) {
	err = p.inNetwork(func() (err error) {
		conn, err = new(net.Dialer).DialContext(ctx, network, addr)
		return err
	})
	return conn, err
}

// inNetwork calls f in the platform's network namespace.
func (p *platformJobs) inNetwork(f func() error) (err error) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		var home *os.File
		if home, err = os.Open("/proc/thread-self/ns/net"); err != nil {
			return
		}
		defer home.Close()
		runtime.LockOSThread()
		if err = unix.Setns(int(p.netns.Fd()), unix.CLONE_NEWNET); err == nil {
			err = f()
		}
		// Keep the thread alive. Its exit would kill the processes that other tests started on it with Pdeathsig.
		if unix.Setns(int(home.Fd()), unix.CLONE_NEWNET) == nil {
			runtime.UnlockOSThread()
		}
	}()
	<-done
	return err
}

// try runs a shell script in jobs/platform, with the addresses and tokens of Nomad and Vault.
func (p *platformJobs) try(script string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), platformTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "nsenter", "--net=/proc/self/fd/3", "bash", "-ec", "source \"$0\"\n"+script, p.envFile)
	cmd.Dir = filepath.Join(root, "jobs/platform")
	cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "HOME=" + filepath.Dir(p.envFile)}
	cmd.ExtraFiles = []*os.File{p.netns}
	out, err := cmd.CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%s: %w\n%s", script, err, out)
	}
	return strings.TrimSpace(string(out)), nil
}

// shell is like try, but fails the test on an error.
func (p *platformJobs) shell(script string) string {
	p.t.Helper()
	out, err := p.try(script)
	if err != nil {
		p.t.Fatal(err)
	}
	return out
}

// region is like shell, but NOMAD_ADDR points to the rxvision region.
func (p *platformJobs) region(script string) string {
	p.t.Helper()
	return p.shell("source " + p.dir + "/region/env\n" + script)
}

func (p *platformJobs) await(what string, check func() error) {
	p.t.Helper()
	deadline := time.After(platformTimeout)
	for poll := time.Tick(300 * time.Millisecond); ; {
		err := check()
		if err == nil {
			return
		}
		select {
		case <-poll:
		case <-deadline:
			p.t.Fatalf("timed out waiting for %s: %v", what, err)
		case <-p.exited:
			p.t.Fatalf("the platform exited while the test waited for %s: %v", what, err)
		}
	}
}

// call sends a request and returns the body of a successful response.
func (p *platformJobs) call(method, url string, body []byte) ([]byte, error) {
	req, err := http.NewRequest(method, url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	req.Header.Set("X-Nomad-Token", p.token)
	req.Header.Set("X-Consul-Token", p.consul)
	resp, err := p.client.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	answer, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode/100 != 2 {
		err = fmt.Errorf("%s %s: %s: %s", method, req.URL.Path, resp.Status, answer)
	}
	return answer, err
}

func (p *platformJobs) get(url string, v any) error {
	body, err := p.call(http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	return json.Unmarshal(body, v)
}

// awaitHealthy waits until every process is back and passes its checks.
func (p *platformJobs) awaitHealthy() {
	p.t.Helper()
	p.awaitServices(map[string]int{"rxvision-model-fashion?": 2})
}

// awaitServices waits for the services of every installation, and for a number of instances of each further one.
func (p *platformJobs) awaitServices(services map[string]int) {
	p.t.Helper()
	maps.Copy(services, map[string]int{
		"rxvision?tag=http": 3, "rxvision-gateway?tag=http": 3, "rxvision-haproxy?tag=metrics": 1,
		"rxvision-agent?": 1, "rxvision-postgres?": 1, "rxvision-redis?": 1, "rxvision-prometheus?": 1,
		"rxvision-logs?": 1, "nomad?tag=http": 1, "nomad-client?": 1,
		"rxvision-alertmanager?": 1, "rxvision-collector?": 1,
	})
	p.await("all services to be healthy", func() error {
		for service, want := range services {
			var passing []struct{}
			if err := p.get("http://127.0.0.1:8500/v1/health/service/"+service+"&passing", &passing); err != nil {
				return err
			}
			if len(passing) != want {
				return fmt.Errorf("%s has %d healthy instances, want %d", service, len(passing), want)
			}
		}
		for _, url := range []string{
			"http://127.0.0.1:8200/v1/sys/health", "http://127.0.0.1:4646/v1/agent/health",
			"https://" + p.host + ":7646/v1/operator/autopilot/health",
		} {
			if _, err := p.call(http.MethodGet, url, nil); err != nil {
				return err
			}
		}
		return nil
	})
}

// checkScrapes waits until Prometheus has scraped every kind of process.
func (p *platformJobs) checkScrapes() {
	password := p.shell("vault kv get -field=password rxvision-kv/prometheus")
	p.await("Prometheus to scrape the platform", func() error {
		var reply struct{ Data struct{ Result []any } }
		if err := p.get("https://rxvision:"+password+"@"+p.host+":7652/api/v1/query?query=up==1", &reply); err != nil {
			return err
		}
		if want := 3 + 3 + 1 + 1 + 1; len(reply.Data.Result) != want { // servers, gateways, agent, HAProxy, collector
			return fmt.Errorf("want %d targets that are up, got %v", want, reply.Data.Result)
		}

		const private = "rxvision_agent_model_ready" // an agent omits it unless it accepts Prometheus's token
		if err := p.get("https://rxvision:"+password+"@"+p.host+":7652/api/v1/query?query="+private, &reply); err != nil {
			return err
		}
		if len(reply.Data.Result) == 0 {
			return fmt.Errorf("want series of %s, got none", private)
		}
		return nil
	})
}

// platformTestRule is a rule file of an operator. Its alert fires once the shipped rules have recorded a default.
const platformTestRule = `groups:
  - name: test
    rules:
      - alert: Test
        expr: model:rxvision_success_ratio:objective
        annotations: { summary: "The objective is {{ $value }}." }
`

// checkAlerts adds platformTestRule and waits until its alert has reached Alertmanager, which must require a password.
func (p *platformJobs) checkAlerts() {
	p.shell(fmt.Sprintf(`nomad job run -detach -var 'rule_files=[%q]' prometheus.nomad.hcl`,
		write(p.t, "test.yml", platformTestRule)))
	const address = "127.0.0.1:7654/api/v2/alerts"
	if _, err := p.call(http.MethodGet, "https://"+address, nil); !strings.Contains(fmt.Sprint(err), "401") {
		p.t.Errorf("Alertmanager without a password: got %v, want status 401", err)
	}
	password := p.shell("vault kv get -field=password rxvision-kv/alertmanager")
	p.await("Alertmanager to get an alert", func() error {
		body, err := p.call(http.MethodGet, "https://rxvision:"+password+"@"+address, nil)
		if err == nil && !bytes.Contains(body, []byte("The objective is 0.999.")) {
			err = fmt.Errorf("it has %s", body)
		}
		return err
	})
}

// checkShippedLogs waits until the store has lines from the model's workers and from the platform's programs.
func (p *platformJobs) checkShippedLogs() {
	password := p.shell("vault kv get -field=password rxvision-kv/logs")
	p.await("the collector to ship the logs", func() error {
		body, err := p.call(http.MethodGet,
			"https://rxvision:"+password+"@"+p.host+":7653/select/logsql/query?query=node:*|uniq(component)", nil)
		for name := range strings.FieldsSeq("worker server agent gateway haproxy postgres redis prometheus collector") {
			if err == nil && !bytes.Contains(body, []byte(strconv.Quote(name))) {
				err = fmt.Errorf("no lines from %s among %s", name, body)
			}
		}
		return err
	})
}

// checkLogPasswords checks that the collectors' password cannot read the logs, and that the servers' cannot add any.
func (p *platformJobs) checkLogPasswords() {
	for secret, paths := range map[string][]string{
		"logs":       {"/insert/jsonline", "/metrics"},
		"logs-write": {"/select/logsql/query?query=*", "/insert/../select/logsql/query?query=*", "/metrics"},
	} {
		password := p.shell("vault kv get -field=password rxvision-kv/" + secret)
		for _, path := range paths {
			_, err := p.call(http.MethodGet, "https://rxvision:"+password+"@127.0.0.1:7653"+path, nil)
			if !strings.Contains(fmt.Sprint(err), "401") {
				p.t.Errorf("%s with the password in %s: got %v, want status 401", path, secret, err)
			}
		}
	}
}

// find returns the IDs of the platform's processes whose command line matches pattern, in ascending order.
func (p *platformJobs) find(pattern string) (pids []int) {
	re := regexp.MustCompile(pattern)
	ours, err := p.netns.Stat()
	if err != nil {
		p.t.Fatal(err)
	}
	dirs, _ := filepath.Glob("/proc/[0-9]*") // the pattern is valid
	for _, dir := range dirs {
		// A process can exit at any time. This test's own threads visit the namespace to open connections.
		ns, nsErr := os.Stat(dir + "/ns/net")
		line, lineErr := os.ReadFile(dir + "/cmdline")
		pid, pidErr := strconv.Atoi(filepath.Base(dir))
		if errors.Join(nsErr, lineErr, pidErr) != nil || pid == os.Getpid() {
			continue
		}
		if os.SameFile(ns, ours) && re.Match(bytes.ReplaceAll(line, []byte{0}, []byte{' '})) {
			pids = append(pids, pid)
		}
	}
	slices.Sort(pids)
	return pids
}

// workers returns the IDs of the processes that listen on the ports of the model's replicas, in ascending order.
func (p *platformJobs) workers() (pids []int) {
	var replicas []struct{ ServicePort int }
	if err := p.get("http://127.0.0.1:8500/v1/catalog/service/rxvision-model-fashion", &replicas); err != nil {
		p.t.Fatal(err)
	}
	for _, r := range replicas {
		sockets := p.shell(fmt.Sprint("ss -Hltnp sport = :", r.ServicePort))
		if _, rest, ok := strings.Cut(sockets, "pid="); ok {
			var pid int
			if _, err := fmt.Sscanf(rest, "%d,", &pid); err != nil {
				p.t.Fatalf("%s: %v", sockets, err)
			}
			pids = append(pids, pid)
		}
	}
	slices.Sort(pids)
	return pids
}

// kill sends SIGKILL to one instance of a part, and waits until it is replaced. Of the servers, it picks the leader.
func (p *platformJobs) kill(name, pattern string) {
	find := func() []int { return p.find(pattern) }
	if name == "worker" {
		find = p.workers
	}
	before := find()
	if len(before) == 0 {
		p.t.Fatalf("no %s is running", name)
	}
	victims := before[:1]
	switch name {
	case "haproxy":
		victims = before // the master and its worker
	case "server":
		var leader string
		if err := p.get("https://127.0.0.1:7646/v1/status/leader", &leader); err != nil {
			p.t.Fatal(err)
		}
		if victims = p.find(pattern + ".*" + regexp.QuoteMeta(leader)); len(victims) != 1 {
			p.t.Fatalf("the leader at %s has the processes %v", leader, victims)
		}
	}
	for _, pid := range victims {
		if err := syscall.Kill(pid, syscall.SIGKILL); err != nil && !errors.Is(err, syscall.ESRCH) {
			p.t.Fatal(err)
		}
	}
	p.await("a new "+name, func() error {
		if now := find(); len(now) != len(before) || slices.Contains(now, victims[0]) {
			return fmt.Errorf("processes are %v; before the kill they were %v", now, before)
		}
		return nil
	})
}

// upgrade replaces all allocations of a job with ones that run the program rxvision-new.
func (p *platformJobs) upgrade(job string) {
	old := p.shell(`nomad job inspect -t '{{.Version}}' rxvision-` + job)
	p.shell(`NOMAD_VAR_revision=2 NOMAD_VAR_rxvision=$NOMAD_VAR_rxvision-new nomad job run -detach ` + job + ".nomad.hcl")
	p.await("the old allocations of "+job+" to end", func() error {
		states, err := p.try(`nomad job allocs -t '{{range .}}{{.JobVersion}}:{{.ClientStatus}} {{end}}' rxvision-` + job)
		done := strings.Contains(states, ":running") && !regexp.MustCompile(old+`:running|pending`).MatchString(states)
		if err == nil && !done {
			err = fmt.Errorf("versions and states: %s", states)
		}
		return err
	})
	p.awaitHealthy()
}

// interrupt does what Ctrl-C does, and checks that nothing is left.
func (p *platformJobs) interrupt() {
	if err := syscall.Kill(-p.cmd.Process.Pid, syscall.SIGINT); err != nil {
		p.t.Fatal(err)
	}
	select {
	case <-p.exited:
	case <-time.After(2 * time.Minute):
		p.t.Fatal("the platform still runs after SIGINT")
	}
	if !p.cmd.ProcessState.Success() {
		p.t.Errorf("after SIGINT: %v", p.cmd.ProcessState)
	}
	if left := p.find(""); len(left) > 0 {
		p.t.Errorf("processes are left: %v", left)
	}
	if _, err := os.Stat(p.dir); !errors.Is(err, os.ErrNotExist) {
		p.t.Errorf("%s is left: %v", p.dir, err)
	}
}

// tally counts the outcomes of requests.
type tally struct {
	mu       sync.Mutex
	sent     int
	failures []error
	omitted  atomic.Int64 // not sent, because too many were waiting
}

func (c *tally) add(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sent++
	if err != nil {
		c.failures = append(c.failures, err)
	}
}

func (c *tally) String() string {
	text := fmt.Sprintf("%d of %d failed", len(c.failures), c.sent)
	if n := c.omitted.Load(); n > 0 {
		text += fmt.Sprintf(", and %d more were not sent", n)
	}
	return text
}

func (c *tally) wantNoFailure(t *testing.T, what string) {
	t.Helper()
	if len(c.failures) > 0 || c.sent == 0 {
		t.Errorf("%s: %v: %v", what, c, errors.Join(c.failures[:min(5, len(c.failures))]...))
	}
}

// platformLoad sends inferences and writes through HAProxy. It never repeats a failed request.
type platformLoad struct {
	done               chan struct{}
	running            sync.WaitGroup
	inferences, writes tally
}

// maxUnanswered limits the inferences that a platformLoad waits for. A small machine cannot answer at every rate.
// Without a limit, requests would then time out in the client's own queue for a connection.
const maxUnanswered = 1000

// startLoad sends rate inferences per second, as long as fewer than maxUnanswered are waiting. It also writes up to ten
// variables per second, one after the other.
func (p *platformJobs) startLoad(rate int) *platformLoad {
	l := &platformLoad{done: make(chan struct{})}
	image := []byte(readGuideFile(p.t, filepath.Join(root, "examples/fashion/images/0000-9.png")))
	unanswered := make(chan struct{}, maxUnanswered)
	infer := func() {
		select {
		case unanswered <- struct{}{}:
			defer func() { <-unanswered }()
		default:
			l.inferences.omitted.Add(1)
			return
		}
		answer, err := p.call(http.MethodPost, "https://127.0.0.1:8443/v1/models/fashion/classify", image)
		if err == nil && !bytes.Contains(answer, []byte("Ankle boot")) {
			err = fmt.Errorf("wrong answer: %s", answer)
		}
		l.inferences.add(err)
	}
	l.every(p.t, time.Second/time.Duration(rate), func() { l.running.Go(infer) })
	l.every(p.t, 100*time.Millisecond, func() {
		p.serial++
		path := fmt.Sprint("load/", p.serial)
		_, err := p.call(http.MethodPut, "https://127.0.0.1:7646/v1/var/"+path, []byte(`{"Items":{"a":"b"}}`))
		l.writes.add(err)
		if err == nil {
			p.written = append(p.written, path)
		}
	})
	return l
}

// every calls f at the given interval until the load stops. It catches up after a delay.
func (l *platformLoad) every(t *testing.T, interval time.Duration, f func()) {
	l.running.Go(func() {
		for next := time.Now(); ; next = next.Add(interval) {
			select {
			case <-l.done:
				return
			case <-t.Context().Done():
				return
			case <-time.After(time.Until(next)):
				f()
			}
		}
	})
}

func (l *platformLoad) stop() (inferences, writes *tally) {
	close(l.done)
	l.running.Wait()
	return &l.inferences, &l.writes
}

// platformStore is a database of the platform, with shell commands that write the value in $v and list all values.
type platformStore struct {
	p           *platformJobs
	write, list string
}

// stores returns the databases by job name. PostgreSQL's user comes from Vault's database engine.
func (p *platformJobs) stores() map[string]platformStore {
	ca := p.dir + "/region/ca.pem"
	user := strings.Fields(p.shell(
		`vault read -format=json rxvision-database/creds/jobs | jq -r '.data.username, .data.password'`))
	psql := fmt.Sprintf("PGPASSWORD=%s psql 'host=127.0.0.1 port=7650 dbname=jobs user=%s sslmode=verify-full "+
		"sslrootcert=%s' -Atc ", user[1], user[0], ca)
	p.shell(psql + "'CREATE TABLE load (v text)'")
	redis := fmt.Sprintf("REDISCLI_AUTH=%s redis-cli -e --tls --cacert %s -p 7651 ",
		p.shell("vault kv get -field=password rxvision-kv/redis"), ca)
	curl := func(secret string) string {
		return fmt.Sprintf("curl -fsS --cacert %s -u rxvision:%s -H Content-Type:application/stream+json ",
			ca, p.shell("vault kv get -field=password rxvision-kv/"+secret))
	}
	return map[string]platformStore{
		"postgres": {p, psql + `"INSERT INTO load VALUES ('$v')"`, psql + "'SELECT v FROM load'"},
		"redis":    {p, redis + "SADD load $v", redis + "SMEMBERS load"},
		"logs": {
			p, `printf '{"_msg":"%s"}\n' $v | ` + curl("logs-write") +
				"--data-binary @- https://127.0.0.1:7653/insert/jsonline",
			curl("logs") + "'https://127.0.0.1:7653/select/logsql/query?query=-component:*' | jq -r ._msg",
		},
	}
}

// keepWriting writes one value, and then more in the background until stop is called. It appends the acknowledged ones
// to written. Writes fail while the store restarts, because there is only one instance.
func (s platformStore) keepWriting(written *[]string) (stop func()) {
	s.p.shell("v=0; " + s.write)
	*written = append(*written, "0")
	l := &platformLoad{done: make(chan struct{})}
	n := 0
	l.every(s.p.t, 100*time.Millisecond, func() {
		n++
		if _, err := s.p.try(fmt.Sprintf("v=%d; %s", n, s.write)); err == nil {
			*written = append(*written, strconv.Itoa(n))
		}
	})
	return func() { l.stop() }
}

func (s platformStore) check(written []string) error {
	out, err := s.p.try(s.list)
	if err != nil {
		return err
	}
	return missingLines(out, written)
}

// missingLines returns an error unless text has each of the wanted lines.
func missingLines(text string, want []string) error {
	lines := strings.Fields(text)
	missing := slices.DeleteFunc(slices.Clone(want), func(line string) bool { return slices.Contains(lines, line) })
	if len(missing) > 0 {
		return fmt.Errorf("%d of %d acknowledged writes are missing: %v", len(missing), len(want), missing)
	}
	return nil
}
