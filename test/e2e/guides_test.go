package e2e

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

const (
	guideTimeout      = 40 * time.Minute // for one page, which may have to compile rxvision and install two sites
	guideRetryTimeout = 10 * time.Minute // for one command, which may wait for a training
	guidePollInterval = 100 * time.Millisecond
)

// TestGuides runs the console blocks of the README and of every guide, each page in one shell. If a guide links to
// setup.md, the test runs setup.md first. See parseGuide for the notation.
func TestGuides(t *testing.T) {
	rxtest.Require(t, rxtest.Part("guides"), rxtest.Root)
	for _, page := range guidePages(t) {
		t.Run(filepath.Base(page), func(t *testing.T) {
			text := readGuideFile(t, page)
			if strings.Contains(text, "setup.md)") {
				text = readGuideFile(t, filepath.Join(root, "docs/start/setup.md")) + text
			}
			steps, err := parseGuide(text)
			if err != nil {
				t.Fatal(err)
			}
			hasOwnTest := isPackageGuide(page) || filepath.Base(page) == tutorialGuide
			if len(steps) == 0 || hasOwnTest {
				return
			}
			if strings.Contains(text, "# keeps running on platform.env") {
				// The cluster's data and cgroups are outside the sandbox, so let it remove them. The script runs
				// under its absolute path, and pkill sees only the sandbox's processes.
				steps = append(steps, guideStep{command: "pkill -ef '/tools/platform/run.sh --(empty|reference)$' && wait $!"})
			}
			// The container engine cannot see files written inside the sandbox, so use a data directory that both
			// share.
			if filepath.Base(page) == "run-containers.md" {
				e := startExampleEngine(t)
				export := fmt.Sprintf("export DOCKER_HOST=%s RXVISION_DATA_DIR=%s/data", e.Host, e.Shared)
				steps = append([]guideStep{{command: export}}, steps...)
			}
			sh := newGuideShell(t)
			for _, step := range steps {
				sh.run(step)
			}
			if filepath.Base(page) == "pipelines.md" {
				checkGuideOCR(t, sh)
			}
			sh.checkBackground()
		})
	}
}

// TestGuidesAreWellFormed finds blocks that TestGuides would refuse, without the long tier.
func TestGuidesAreWellFormed(t *testing.T) {
	for _, page := range guidePages(t) {
		if _, err := parseGuide(readGuideFile(t, page)); err != nil {
			t.Errorf("%s: %v", page, err)
		}
	}
}

// TestReadme runs the README's console blocks. Unlike TestGuides it needs no sandbox, and therefore no root: it
// replaces the default ports and the data directory. Only TestGuides uses the real `nomad`.
func TestReadme(t *testing.T) {
	p := newPlatform(t)
	local := strings.NewReplacer("127.0.0.1:8080", p.addrs["gateway-addr"], "127.0.0.1:7646", p.addrs["http-addr"],
		"out/region.snap", filepath.Join(t.TempDir(), "region.snap"), "$ nomad job run", "$ rxvision job run")
	steps, err := parseGuide(local.Replace(readGuideFile(t, filepath.Join(root, "README.md"))))
	rxtest.Must(t, err)
	if !slices.ContainsFunc(steps, func(s guideStep) bool { return len(s.want) > 0 }) {
		t.Fatal("the README shows no output to compare with")
	}
	if _, err := exec.LookPath("python3"); err != nil { // this tier does not require it
		steps = slices.DeleteFunc(steps, func(s guideStep) bool { return strings.Contains(s.command, "-- python ") })
	}

	ctx, cancel := context.WithTimeout(t.Context(), guideTimeout)
	defer cancel()
	shell := exec.CommandContext(ctx, "bash", "-o", "pipefail")
	shell.Dir = root
	shell.Env = append(guideEnv(t), "RXVISION_DATA_DIR="+p.data, "NOMAD_ADDR="+p.http(),
		"RXVISION_GATEWAY="+p.addrs["gateway-addr"], "HF_ENDPOINT=http://"+freeAddr(t)) // this tier needs no hub
	for flag, addr := range p.addrs {
		shell.Env = append(shell.Env, "RXVISION_"+strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))+"="+addr)
	}
	shell.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	shell.Cancel = func() error { return syscall.Kill(-shell.Process.Pid, syscall.SIGTERM) }
	t.Cleanup(func() { p.await("the platform has stopped", func() bool { return len(p.processes()) == 0 }) })

	sh := startGuideShell(t, shell, t.TempDir())
	for _, step := range steps {
		sh.run(step)
	}
	sh.checkBackground()
}

func guidePages(t *testing.T) []string {
	pages, err := filepath.Glob(filepath.Join(root, "docs/*/*.md"))
	if err != nil || len(pages) == 0 {
		t.Fatalf("no guides found: %v", err)
	}
	pages = slices.DeleteFunc(pages, func(page string) bool { return filepath.Base(filepath.Dir(page)) == "reference" })
	return append(pages, filepath.Join(root, "README.md"))
}

func readGuideFile(t *testing.T, path string) string {
	t.Helper()
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

// checkGuideOCR checks the OCR pipeline in more detail than its guide shows.
func checkGuideOCR(t *testing.T, sh *guideShell) {
	lines := strings.Split(readGuideFile(t, filepath.Join(root, "examples/ocr/text.txt")), "\n")
	clients := map[string]bool{}
	for command, log := range sh.logs {
		if !strings.Contains(command, "examples/ocr/photo.jpg") {
			continue
		}
		clients[strings.Fields(command)[0]] = true
		if err := matchGuideOutput(readGuideFile(t, log), lines); err != nil {
			t.Errorf("%s: %v", command, err)
		}
	}
	if !clients["rxvision"] || !clients["curl"] {
		t.Errorf("the photo was sent by %v, want rxvision and curl", clients)
	}
	for _, step := range []guideStep{
		{command: "rxvision infer ocr@production examples/ocr/receipt.png | grep -F 'Two cinnamon buns 5.80'"},
		{
			// An ensemble without labels cannot classify. The error points to the right route.
			command: "curl -s -w 'status %{http_code}' -d x http://127.0.0.1:8080/v1/models/ocr/classify",
			want:    []string{"status 422", "/v2/models/ocr/infer"},
		},
		{command: "nomad job status ocr", want: []string{"running"}},
		{command: "rxvision model show ocr", want: []string{"ocr_lines", "ocr_read"}},
		{command: "rxvision infer ocr_read examples/ocr/receipt.png", exit: 1}, // steps are not served on their own
	} {
		sh.run(step)
	}
}

// guideSandbox prepares new network, mount and PID namespaces, then starts a shell that reads standard input. An
// in-memory overlay captures all writes to the checkout ($1). The checkout keeps its path, so Go's build cache still
// applies.
const guideSandbox = `
mount --make-rprivate /
mount -t proc proc /proc
ip link set lo up
mount -t tmpfs tmpfs "$2"
mkdir "$2/upper" "$2/work" "$2/tmp"
mount -t overlay overlay -o "lowerdir=$1,upperdir=$2/upper,workdir=$2/work" "$1"
cd "$1"
mkdir -p rxvision-data
mount -t tmpfs tmpfs rxvision-data # hides the state of the developer's own "make run"
TMPDIR=$2/tmp exec bash -o pipefail
`

// guideShell is a shell in a sandbox where the default ports are free. When it exits, the kernel kills every process
// it started.
type guideShell struct {
	t          *testing.T
	dir        string
	stdin      io.Writer
	stdout     *bufio.Scanner
	count      int               // commands started so far
	logs       map[string]string // output file by command
	background map[string]string // command by PID
}

func newGuideShell(t *testing.T) *guideShell {
	// The sandbox has no network, so all downloads must be in place.
	if _, err := os.Stat(filepath.Join(root, "out/ocr/installed.json")); err != nil {
		t.Skip("the OCR models are missing: run `make ocr`")
	}
	env := append(guideEnv(t), "PATH="+filepath.Dir(rxtest.Nomad(t))+":"+os.Getenv("PATH"))
	ctx, cancel := context.WithTimeout(t.Context(), guideTimeout)
	t.Cleanup(cancel)
	sandbox := func() *exec.Cmd {
		cmd := exec.CommandContext(ctx, "bash", "-ec", guideSandbox, "sandbox", root, t.TempDir())
		cmd.Env = env
		cmd.SysProcAttr = &syscall.SysProcAttr{
			Cloneflags: syscall.CLONE_NEWNET | syscall.CLONE_NEWNS | syscall.CLONE_NEWPID,
		}
		return cmd
	}
	if out, err := sandbox().CombinedOutput(); err != nil {
		t.Skipf("the sandbox needs root, iproute2 and overlayfs: %v\n%s", err, out)
	}
	return startGuideShell(t, sandbox(), t.TempDir())
}

// startGuideShell starts cmd, a shell that reads standard input. The shell must see dir under the same path.
func startGuideShell(t *testing.T, cmd *exec.Cmd, dir string) *guideShell {
	stdin, err := cmd.StdinPipe()
	if err != nil {
		t.Fatal(err)
	}
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	sh := &guideShell{
		t: t, dir: dir, stdin: stdin, stdout: bufio.NewScanner(stdout),
		logs: map[string]string{}, background: map[string]string{},
	}
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = stdin.Close()
		_ = cmd.Wait() // killed when the test's context ended, or exits at the end of its input
		if t.Failed() {
			for _, command := range sh.background {
				t.Logf("$ %s\n%s", command, readGuideFile(t, sh.logs[command]))
			}
		}
	})
	return sh
}

// guideEnv returns the environment without the developer's own Nomad and rxvision settings.
func guideEnv(t *testing.T) []string {
	var env []string
	for _, v := range os.Environ() {
		if prefix, _, _ := strings.Cut(v, "_"); prefix != "NOMAD" && prefix != "CONSUL" && prefix != "RXVISION" {
			env = append(env, v)
		}
	}
	return append(env,
		"RXVISION_ORT_LIBRARY="+ortLibrary(t),
		"RXVISION_CGROUP=none", // cgroups would outlive the sandbox
		"MAKEFLAGS=",
		"no_proxy=*", "NO_PROXY=*",
	)
}

// eval runs a script and returns its exit code and the file that receives its output.
func (sh *guideShell) eval(script string) (exit int, log string) {
	sh.count++
	file := filepath.Join(sh.dir, strconv.Itoa(sh.count))
	log = file + ".log"
	if err := os.WriteFile(file, []byte(script+"\n"), 0o600); err != nil {
		sh.t.Fatal(err)
	}
	_, err := fmt.Fprintf(sh.stdin, "source %q </dev/null &>%q; echo $?\n", file, log)
	if err != nil || !sh.stdout.Scan() {
		sh.t.Fatalf("$ %s\nthe shell exited or timed out:\n%s", script, readGuideFile(sh.t, log))
	}
	exit, err = strconv.Atoi(sh.stdout.Text())
	if err != nil {
		sh.t.Fatal(err)
	}
	return exit, log
}

// run runs one step and fails the test unless its exit code and output match the page.
func (sh *guideShell) run(step guideStep) {
	if step.address != "" {
		sh.startServer(step)
		return
	}
	if strings.HasPrefix(step.command, "make test") {
		// This test is part of "make test", so a real run would recurse. Check only that the target resolves.
		step.command = strings.Replace(step.command, "make", "make --dry-run", 1)
	}
	start := time.Now()
	for poll := time.Tick(guidePollInterval); ; <-poll {
		exit, log := sh.eval(step.command)
		sh.logs[step.command] = log
		out := readGuideFile(sh.t, log)
		err := matchGuideOutput(out, step.want)
		if exit != step.exit {
			err = fmt.Errorf("exit code %d, want %d", exit, step.exit)
		}
		if err == nil {
			sh.t.Logf("(%.1f s) $ %s", time.Since(start).Seconds(), step.command)
			break
		}
		if !step.retry || time.Since(start) > guideRetryTimeout {
			sh.t.Fatalf("$ %s\n%s\n%v", step.command, out, err)
		}
		time.Sleep(time.Since(start) / 30) // leaves the CPU to the work that the command waits for
	}
	if strings.HasSuffix(step.command, "&") {
		sh.track(step.command)
	}
}

// startServer starts a command that a reader leaves running in another terminal, and waits for it to print its address.
func (sh *guideShell) startServer(step guideStep) {
	_, log := sh.eval("{\n" + step.command + "\n} &")
	sh.logs[step.command] = log
	pid := sh.track(step.command)
	for poll := time.Tick(guidePollInterval); !strings.Contains(readGuideFile(sh.t, log), step.address); <-poll {
		if exit, _ := sh.eval("kill -0 " + pid); exit != 0 {
			sh.t.Fatalf("$ %s\nexited before it was ready", step.command)
		}
	}
	if err := matchGuideOutput(readGuideFile(sh.t, log), step.want); err != nil {
		sh.t.Fatalf("$ %s\n%v", step.command, err)
	}
}

// track records the latest background command and returns its PID.
func (sh *guideShell) track(command string) string {
	_, log := sh.eval("printf %s $!")
	pid := readGuideFile(sh.t, log)
	sh.background[pid] = command
	return pid
}

// checkBackground fails the test if a background command has failed.
func (sh *guideShell) checkBackground() {
	for pid, command := range sh.background {
		if exit, _ := sh.eval("kill -0 " + pid + " || wait " + pid); exit != 0 {
			sh.t.Errorf("$ %s\nexit code %d", command, exit)
		}
	}
}
