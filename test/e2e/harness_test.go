package e2e

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/agent/csi/csitest"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// raceOptions makes a process exit at its first data race, and skips the pause of a second at exit.
const raceOptions = "GORACE=halt_on_error=1 exitcode=66 atexit_sleep_ms=0"

var root = rxtest.Path(".")

// The programs under test. They use the race detector if the tests do.
var (
	binary string // rxvision
	lab    string // rxlab; not built in the quick tier
)

func TestMain(m *testing.M) {
	csitest.Main()
	if len(os.Args) > 1 && os.Args[1] == gpuPluginCommand {
		if err := serveGPUPlugin(os.Args[2:]); err != nil {
			fmt.Fprintln(os.Stderr, err)
			os.Exit(1)
		}
		return
	}
	if len(os.Args) > 2 && os.Args[1] == modelServerCommand {
		fmt.Fprintln(os.Stderr, serveTestModel(os.Args[2]))
		os.Exit(1)
	}
	os.Exit(testMain(m))
}

func testMain(m *testing.M) int {
	dir, err := os.MkdirTemp("", "rxvision-e2e-")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	defer os.RemoveAll(dir)
	_ = os.Chmod(dir, 0o755) // otherwise, the tests that run it as another user fail
	binary = filepath.Join(dir, "rxvision")
	lab = filepath.Join(dir, "rxlab")
	build := exec.Command("go", "build", "-ldflags=-w", "-o", dir)
	if rxtest.Race() { // with the flags of `make test-race`, or Go would compile every package a second time
		build.Args = append(build.Args, "-race", "-gcflags=all=-dwarf=false")
	}
	build.Args = append(build.Args, "./cmd/rxvision")
	build.Args = append(build.Args, rxtest.ByTier(nil, []string{"./test/rxlab"}, []string{"./test/rxlab"})...)
	build.Dir = root
	if out, err := build.CombinedOutput(); err != nil {
		fmt.Fprintf(os.Stderr, "build rxvision and rxlab: %v\n%s", err, out)
		return 1
	}
	return m.Run()
}

// ortLibrary returns the path of the ONNX Runtime library, or skips the test if it is missing.
func ortLibrary(t testing.TB) string {
	rxtest.NoCache()
	for _, p := range []string{os.Getenv("RXVISION_ORT_LIBRARY"), filepath.Join(root, "out/lib/libonnxruntime.so.1")} {
		if p == "" {
			continue
		}
		if _, err := os.Stat(p); err == nil {
			return p
		}
	}
	t.Skip("ONNX Runtime's library is missing: run `make ort`, or set RXVISION_ORT_LIBRARY")
	return ""
}

// platform is an `rxvision dev` instance with its own data directory and ports. It can be restarted after a shutdown
// or a crash.
type platform struct {
	t     testing.TB
	data  string
	extra []string // additional flags for `rxvision dev`
	env   []string
	addrs map[string]string   // flag → address
	user  *syscall.Credential // nil means that of the test

	program string // default: binary

	cmd *exec.Cmd
	out *output
}

// output collects a process's output. It is safe to read while the process is running.
type output struct {
	mu sync.Mutex
	b  bytes.Buffer
}

func (o *output) Write(p []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.b.Write(p)
}

func (o *output) String() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.b.String()
}

// newPlatform returns a platform that has not been started. Test cleanup stops the platform and checks for leaked
// processes.
func newPlatform(t testing.TB, extra ...string) *platform {
	p := &platform{t: t, data: filepath.Join(t.TempDir(), "data"), extra: extra, addrs: map[string]string{}}
	for _, flag := range []string{"http-addr", "rpc-addr", "raft-addr", "agent-http-addr", "gateway-addr"} {
		p.addrs[flag] = freeAddr(t)
	}
	t.Cleanup(func() {
		p.kill()
		stop := exec.Command(binary, append([]string{"dev", "--stop", "--data-dir", p.data}, p.flags()...)...)
		if out, err := stop.CombinedOutput(); err != nil {
			t.Errorf("dev --stop: %v\n%s", err, out)
		}
		if left := p.processes(); len(left) > 0 {
			t.Errorf("leaked processes: %v", left)
			for pid := range left {
				_ = syscall.Kill(pid, syscall.SIGKILL)
			}
		}
		if t.Failed() {
			t.Logf("dev printed:\n%s", p.printed())
			logs, _ := filepath.Glob(filepath.Join(p.data, "dev", "*.stderr.*"))
			for _, l := range logs {
				t.Logf("%s:\n%s", filepath.Base(l), tail(l, 6000))
			}
		}
	})
	return p
}

func (p *platform) printed() string {
	if p.out == nil {
		return ""
	}
	return p.out.String()
}

func tail(path string, n int) string {
	b, err := os.ReadFile(path)
	if err != nil {
		return err.Error()
	}
	return string(b[max(0, len(b)-n):])
}

func freeAddr(t testing.TB) string { return rxtest.FreeAddr(t) }

func freePort(t testing.TB) string { return strconv.Itoa(rxtest.FreePort(t)) }

func (p *platform) flags() []string {
	var out []string
	for f, a := range p.addrs {
		out = append(out, "--"+f, a)
	}
	return append(out, p.extra...)
}

func (p *platform) http() string    { return "http://" + p.addrs["http-addr"] }
func (p *platform) gateway() string { return "http://" + p.addrs["gateway-addr"] }

// launch starts `rxvision dev` without waiting for it to become ready.
func (p *platform) launch() {
	p.t.Helper()
	p.out = &output{}
	p.cmd = exec.Command(cmp.Or(p.program, binary), append([]string{"dev", "--data-dir", p.data}, p.flags()...)...)
	p.cmd.Dir = root
	if p.user != nil {
		p.cmd.Dir = filepath.Dir(p.data)
		p.cmd.SysProcAttr = &syscall.SysProcAttr{Credential: p.user}
	}
	p.cmd.Env = append(os.Environ(), "RXVISION_ORT_LIBRARY="+ortLibrary(p.t), raceOptions)
	// On a busy machine, an agent can take longer to restart than the default TTL. Its replicas would get spares.
	p.cmd.Env = append(p.cmd.Env, "RXVISION_MIN_HEARTBEAT_TTL=5m")
	p.cmd.Env = append(p.cmd.Env, p.env...)
	p.cmd.Stdout = p.out
	p.cmd.Stderr = p.out
	if err := p.cmd.Start(); err != nil {
		p.t.Fatal(err)
	}
}

// start starts `rxvision dev` and waits until it is ready.
func (p *platform) start() {
	p.t.Helper()
	p.launch()
	p.await("dev is up", func() bool { return strings.Contains(p.out.String(), "Press Ctrl-C to stop everything.") })
}

// await polls until the ok function returns true. It fails the test after two minutes.
func (p *platform) await(what string, ok func() bool) {
	p.t.Helper()
	deadline := time.Now().Add(2 * time.Minute)
	for !ok() {
		if time.Now().After(deadline) {
			p.t.Fatalf("timed out after two minutes waiting until %s", what)
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// interrupt sends SIGINT to the supervisor and waits for it to exit.
func (p *platform) interrupt() error {
	p.t.Helper()
	if err := p.cmd.Process.Signal(os.Interrupt); err != nil {
		p.t.Fatal(err)
	}
	err := p.cmd.Wait()
	p.cmd = nil
	return err
}

// kill sends SIGKILL to the supervisor. Its children keep running.
func (p *platform) kill() {
	if p.cmd == nil {
		return
	}
	_ = p.cmd.Process.Kill()
	_ = p.cmd.Wait()
	p.cmd = nil
}

// processes returns the command lines of the processes that use the platform's data directory, keyed by PID. It also
// checks working directories, because a prestarted worker does not have the data directory in its arguments.
func (p *platform) processes() map[int]string {
	out := map[int]string{}
	dirs, _ := filepath.Glob("/proc/[0-9]*")
	for _, d := range dirs {
		b, err := os.ReadFile(filepath.Join(d, "cmdline"))
		if err != nil {
			continue
		}
		cwd, _ := os.Readlink(filepath.Join(d, "cwd"))
		if !bytes.Contains(b, []byte(p.data)) && !strings.HasPrefix(cwd, p.data) {
			continue
		}
		pid, err := strconv.Atoi(filepath.Base(d))
		if err == nil && (p.cmd == nil || pid != p.cmd.Process.Pid) {
			out[pid] = strings.ReplaceAll(strings.TrimRight(string(b), "\x00"), "\x00", " ")
		}
	}
	return out
}

// result is the output and exit code of a command.
type result struct {
	text string // stdout and stderr
	code int
}

func (r result) has(t testing.TB, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(r.text, part) {
			t.Errorf("%q not found in:\n%s", part, r.text)
		}
	}
}

func (r result) matches(t testing.TB, exprs ...string) {
	t.Helper()
	for _, e := range exprs {
		if !regexp.MustCompile("(?m)" + e).MatchString(r.text) {
			t.Errorf("nothing matches %q in:\n%s", e, r.text)
		}
	}
}

// command runs a program to completion with the platform's addresses in its environment.
func (p *platform) command(program string, args ...string) result {
	p.t.Helper()
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Minute)
	defer cancel()
	cmd := exec.CommandContext(ctx, program, args...)
	cmd.Dir = root
	cmd.Env = append(os.Environ(), "NOMAD_ADDR="+p.http(), "RXVISION_GATEWAY="+p.addrs["gateway-addr"],
		"NOMAD_CLI_NO_COLOR=1",
		"RXVISION_ORT_LIBRARY="+ortLibrary(p.t), "COLUMNS=200")
	b, err := cmd.CombinedOutput()
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) {
		p.t.Fatalf("%s %s: %v", program, strings.Join(args, " "), err)
	}
	r := result{string(b), cmd.ProcessState.ExitCode()}
	if strings.Contains(r.text, "runtime error") || strings.Contains(r.text, "panic:") {
		p.t.Fatalf("%s %s crashed:\n%s", program, strings.Join(args, " "), r.text)
	}
	return r
}

// nomad runs the nomad CLI and checks that it exits with the given code.
func (p *platform) nomad(code int, args ...string) result {
	p.t.Helper()
	r := p.command(rxtest.Nomad(p.t), args...)
	if r.code != code {
		p.t.Fatalf("nomad %s: exit code %d, want %d:\n%s", strings.Join(args, " "), r.code, code, r.text)
	}
	return r
}

// rxvision runs the rxvision CLI and checks that it exits with the given code.
func (p *platform) rxvision(code int, args ...string) result {
	p.t.Helper()
	r := p.command(binary, args...)
	if r.code != code {
		p.t.Fatalf("rxvision %s: exit code %d, want %d:\n%s", strings.Join(args, " "), r.code, code, r.text)
	}
	return r
}

// serveFashion pushes the sample model, submits its job and waits until the job is healthy.
func (p *platform) serveFashion() {
	p.t.Helper()
	p.rxvision(0, "model", "push", "fashion", "examples/fashion/fashion.onnx")
	p.rxvision(0, "job", "run", "jobs/examples/fashion.nomad.hcl")
}

// get fetches path from the HTTP API and decodes the JSON response into out.
func (p *platform) get(path string, out any) {
	p.t.Helper()
	resp, err := http.Get(p.http() + path)
	if err != nil {
		p.t.Fatal(err)
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != 200 {
		p.t.Fatalf("GET %s: %s %s %v", path, resp.Status, b, err)
	}
	if err := json.Unmarshal(b, out); err != nil {
		p.t.Fatalf("GET %s: %v in %s", path, err, b)
	}
}

// send sends one request and returns the response's status and body.
func send(method, url string, header map[string]string, body io.Reader) (int, string, error) {
	req, err := http.NewRequest(method, url, body)
	if err != nil {
		return 0, "", err
	}
	for k, v := range header {
		req.Header.Set(k, v)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return 0, "", err
	}
	defer resp.Body.Close()
	b, err := io.ReadAll(resp.Body)
	return resp.StatusCode, string(b), err
}

// write creates a file in a temporary directory and returns its path.
func write(t testing.TB, name, text string) string {
	path := filepath.Join(t.TempDir(), name)
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}
