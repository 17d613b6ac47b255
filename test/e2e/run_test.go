package e2e

import (
	"archive/zip"
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/blob/s3test"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// A folder is a user's project, from which rxvision is called.
type folder struct {
	t       *testing.T
	dir     string
	program string
	env     []string
}

// newFolder returns a folder with the given files. The arguments alternate between paths and contents.
func newFolder(t *testing.T, env []string, files ...string) *folder {
	f := &folder{t: t, dir: filepath.Join(t.TempDir(), "project"), program: binary, env: env}
	rxtest.Must(t, os.Mkdir(f.dir, 0o755))
	f.write(files...)
	return f
}

func (f *folder) write(files ...string) {
	for file := range slices.Chunk(files, 2) {
		path := filepath.Join(f.dir, file[0])
		rxtest.Must(f.t, os.MkdirAll(filepath.Dir(path), 0o755))
		rxtest.Must(f.t, os.WriteFile(path, []byte(file[1]), 0o644))
	}
}

func (f *folder) expectFile(name, want string) {
	f.t.Helper()
	if got, err := os.ReadFile(filepath.Join(f.dir, name)); string(got) != want || err != nil {
		f.t.Errorf("%s holds %q (%v), want %q", name, got, err, want)
	}
}

// A call is a command that is running.
type call struct {
	t    *testing.T
	cmd  *exec.Cmd
	out  *output
	done chan struct{}
}

// start calls rxvision with the words of a line, followed by further arguments.
func (f *folder) start(line string, args ...string) *call {
	ctx, cancel := context.WithTimeout(f.t.Context(), rxtest.ByTier(3*time.Minute, 3*time.Minute, 30*time.Minute))
	c := &call{t: f.t, out: new(output), done: make(chan struct{})}
	c.cmd = exec.CommandContext(ctx, f.program, append(strings.Fields(line), args...)...)
	c.cmd.Dir = f.dir
	c.cmd.Env = append(os.Environ(), f.env...)
	c.cmd.Stdout = c.out
	c.cmd.Stderr = c.out
	rxtest.Must(f.t, c.cmd.Start())
	go func() {
		defer cancel()
		defer close(c.done)
		_ = c.cmd.Wait() // end checks the exit code
	}()
	return c
}

func (f *folder) run(code int, line string, args ...string) result {
	f.t.Helper()
	return f.start(line, args...).end(code)
}

// await waits until the command has printed a text.
func (c *call) await(text string) {
	c.t.Helper()
	for ended := false; !strings.Contains(c.out.String(), text); {
		if ended {
			c.t.Fatalf("%q has ended without printing %q:\n%s", c.cmd.Args[1:], text, c.out)
		}
		select {
		case <-c.done:
			ended = true
		case <-time.After(20 * time.Millisecond):
		}
	}
}

// forwarded returns the local address of the first forwarded port.
func (c *call) forwarded() string {
	c.await(" leads to port")
	return strings.Fields(result{text: c.out.String()}.find(c.t, `\S+ leads to port`))[0]
}

func (c *call) end(code int) result {
	c.t.Helper()
	<-c.done
	r := result{c.out.String(), c.cmd.ProcessState.ExitCode()}
	if r.code != code {
		c.t.Fatalf("%q: exit code %d, want %d:\n%s", c.cmd.Args[1:], r.code, code, r.text)
	}
	return r
}

func (r result) lacks(t testing.TB, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if strings.Contains(r.text, part) {
			t.Errorf("%q found in:\n%s", part, r.text)
		}
	}
}

// small starts a run that reserves little, so that many fit on a node.
const small = "run --memory 256 --cpu 20 "

// newRootlessPlatform returns a platform that runs without root, even if the test has it.
func newRootlessPlatform(t *testing.T, flags ...string) *platform {
	p := newPlatform(t, flags...)
	if os.Geteuid() == 0 {
		const nobody = 65534
		home := filepath.Dir(p.data)
		rxtest.Must(t, errors.Join(os.Chmod(filepath.Dir(home), 0o755), os.Chown(home, nobody, nobody)))
		p.user = &syscall.Credential{Uid: nobody, Gid: nobody}
		p.env = append(p.env, "HOME="+home, "PATH=/usr/bin:/bin")
	}
	return p
}

// TestRunUnderDev uses `rxvision run` and the commands around it, without root.
func TestRunUnderDev(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	p := newRootlessPlatform(t)
	p.start()
	env := []string{"NOMAD_ADDR=" + p.http()}
	for name, scenario := range map[string]func(*testing.T, *folder){
		"results": runResults, "bad input": runBadInput, "sweep": runSweep, "after": runAfter, "data": runLocalData,
		"stuck": runStuck, "doubtful files": runDoubtfulFiles, "detach": runDetached, "git": runPlantingGit,
		"resume arguments": runResumeArgs, "layout": runLayout, "equal data": runEqualData,
	} {
		t.Run(name, func(t *testing.T) { scenario(t, newFolder(t, env)) })
	}

	t.Run("printed job", func(t *testing.T) {
		f := newFolder(t, env, "text", "frozen")
		printed := f.run(0, small+"--print --name printed -- cat text").text
		f.write("text", "edited")
		p.nomad(0, "job", "run", "-detach", write(t, "run.hcl", printed[strings.Index(printed, `job "printed"`):]))
		f.run(0, "job wait printed").has(t, "frozen")
	})

	t.Run("restart of the platform", func(t *testing.T) {
		f := newFolder(t, env, "train.sh", `trap 'echo 1 >saved; exit 143' TERM
if [ -e saved ]; then echo "again in $(pwd -P), was $(cat dir)"; test "$(pwd -P)" = "$(cat dir)"; exit; fi
pwd -P >dir; echo first; while :; do sleep 0.1; done`)
		c := f.start(small + "-- sh train.sh")
		c.await("first\n")
		rxtest.Must(t, p.interrupt())
		c.await("keeps trying") // on a busy machine, it could miss a short outage
		p.start()
		r := c.end(0)
		r.has(t, "again in")
		if n := strings.Count(r.text, "first\n"); n != 1 {
			t.Errorf("the first line was printed %d times:\n%s", n, r.text)
		}
	})
}

func runPlantingGit(t *testing.T, f *folder) {
	f.run(0, small+"--name planter -- sh -c",
		"mkdir .git a b b/refs; touch b/HEAD; "+
			"echo x > .git/config; echo gitdir: ../b > a/.GIT; ln -s ../a b/.git; printf x > a/kept")
	f.run(0, "job download planter -o got").has(t, "every other .git")

	f.expectFile("got/a/kept", "x")
	for _, name := range []string{".git", "a/.GIT", "b/.git", "b/HEAD"} {
		if _, err := os.Lstat(filepath.Join(f.dir, "got", name)); err == nil {
			t.Errorf("%s was downloaded", name)
		}
	}
}

func runResults(t *testing.T, f *folder) {
	f.write("helper.py", "N = 1", ".env", "SECRET=1", ".gitignore", "*.log", "old.log", "",
		"train.py", `import helper, os, sys
os.makedirs("runs", exist_ok=True)
with open("runs/log", "a") as f: f.write(str(helper.N))
for i in range(3): print(f"\rstep {i}", end="", file=sys.stderr)
print(sys.argv[2:], sorted(os.listdir()))
sys.exit(int(sys.argv[1]))`)
	r := f.run(0, small+"--name first -- python train.py 0", "${HOME} %{x}")
	r.has(t, "not isolated", ".env (may be secret)", "old.log (.gitignore)", "\nstep 2\n",
		"['${HOME} %{x}'] ['.gitignore', '.rxvision', 'helper.py', 'runs', 'train.py']")
	r.lacks(t, "step 1")

	f.write("helper.py", "N = 2")
	r = f.run(7, small+"--name second --resume first -- python train.py 7")
	if n := strings.Count(r.text, "step 2"); n != 1 {
		t.Errorf("the failing script ran %d times:\n%s", n, r.text)
	}
	f.run(7, "job logs --follow second").has(t, "stderr | step 2")
	f.run(0, "job download second")
	f.expectFile("rxvision-results/second/runs/log", "12")
	if _, err := os.Stat(filepath.Join(f.dir, "rxvision-results/second/train.py")); err == nil {
		t.Error("the unchanged code is among the results")
	}

	f.run(0, small+"--name third -- python train.py 0")
	f.run(0, "job download third -o new")
	f.expectFile("new/runs/log", "2")
	f.run(1, small+"--name third -- true").has(t, "--resume third")

	f.write("runs/log", "local")
	f.run(0, small+"--name fourth --resume third -- cat runs/log").has(t, "local", "newer versions of 1 files that")
	f.run(0, "job download fourth").has(t, "has stored no files")
	rxtest.Must(t, os.RemoveAll(filepath.Join(f.dir, "runs")))

	unchanged := f.with("sh").run(0, "-c", f.program+" "+small+`-- head -c 200000 /dev/zero 2>/dev/null | wc -c`)
	unchanged.matches(t, "^200000$")
}

func runBadInput(t *testing.T, f *folder) {
	f.write("train.py", "")
	for line, want := range map[string]string{
		"-- python trian.py":          `did you mean "train.py"?`,
		"--gpus 64 -- true":           "missing devices",
		"--data missing -- true":      "no such file",
		"--data job/missing -- true":  "there is no job",
		"--resume missing -- true":    "there is no job",
		"--secrets missing -- true":   "no variable",
		"--after missing -- true":     `no job "missing"`,
		"--sweep lr=1,2 -- echo {l}":  "{lr}",
		"--namespace missing -- true": `"missing"`,
		"-- no-such-program-anywhere": "no-such-program-anywhere",
	} {
		f.run(1, small+line).has(t, want)
	}
	rxtest.Must(t, os.Symlink("../elsewhere", filepath.Join(f.dir, "link")))
	f.run(1, small+"-- true").has(t, `the link "link" leads out`)
}

func runSweep(t *testing.T, f *folder) {
	// The second item fails once. It waits, so that its file is not taken for half written.
	f.write("item.sh", `echo "ran $1"; echo $1 >>out
if [ $1 = b ] && [ $(wc -l <out) = 1 ]; then until [ -e $2/go ]; do sleep 0.1; done; exit 4; fi`)
	flag, err := os.MkdirTemp("", "flag-")
	rxtest.Must(t, errors.Join(err, os.Chmod(flag, 0o755)))
	t.Cleanup(func() { os.RemoveAll(flag) })
	c := f.start(small + "--name sweep --sweep x=a,b,c --parallel 1 -- sh item.sh {x} " + flag)
	rxtest.Await(t, "the second item has saved", func() bool {
		return strings.Contains(f.run(0, "checkpoint list sweep").text, "item-2")
	})
	f.run(0, "job status sweep").matches(t, `item-1 +a +succeeded`, `item-2 +b +running`, `item-3 +c +waiting`)
	rxtest.Must(t, os.WriteFile(filepath.Join(flag, "go"), nil, 0o644))
	c.end(4).matches(t, `^\[item-3\] ran c$`, `item-2 +b +failed \(4\)`, `job retry sweep`)

	r := f.run(0, "job retry sweep")
	r.matches(t, `ran b`, `item-1 +a +succeeded`, `item-2 +b +succeeded`)
	r.lacks(t, "ran a", "ran c")
	f.run(1, "job retry sweep").has(t, "nothing to run again")
	f.run(0, "job download sweep -o all")
	f.expectFile("all/item-1/out", "a\n")
	f.expectFile("all/item-2/out", "b\nb\n")
}

func runAfter(t *testing.T, f *folder) {
	f.run(0, small+"--detach --name gate -- sleep 600")
	blocked := f.start(small + "--after gate -- echo started")
	blocked.await(`job "gate"`)
	f.run(0, "job stop gate")
	r := blocked.end(1)
	r.has(t, `not run, because job "gate" has not succeeded`)
	r.lacks(t, "started\n", "placed on")

	f.run(0, small+"--detach --name prepare -- sh -c", "sleep 1; echo prepared >table")
	f.run(0, small+"--after prepare --data in=job/prepare -- cat in/table").has(t, "prepared\n")
	f.run(0, small+"--data in=job/prepare/table -- cat in/table").has(t, "prepared\n")
	f.run(1, small+"--data in=job/prepare/chair -- true").has(t, `job/prepare has no folder or file "chair"`)
}

func runLocalData(t *testing.T, f *folder) {
	f.write("photos/a", "one\n", "photos/b", "two\n",
		"look.sh", `cat photos/*; stat -c "time of %n %y" photos/a photos/b; echo spoiled >photos/a; echo x >photos/cache`)
	timeOf := func(r result, name string) string { return r.find(t, "time of photos/"+name+" (.*)") }
	first := f.run(0, small+"--name looks --data photos -- sh look.sh")

	f.write("photos/a", "one\n", "photos/b", "new\n")
	second := f.run(0, small+"--data photos -- sh look.sh")
	second.has(t, "one\nnew\ntime")
	if timeOf(first, "a") != timeOf(second, "a") || timeOf(first, "b") == timeOf(second, "b") {
		t.Errorf("only the time of b should change:\n%s\n%s", first.text, second.text)
	}
	f.run(0, small+"--data photos -- true").lacks(t, "fetched")
	f.run(1, small+"--resume looks --data photos -- true").has(t, `"b" has changed`)
	f.run(0, small+"--resume looks --data photos#2 -- cat photos/b").has(t, "new\n")
}

// runDoubtfulFiles checks that no file is missing or out of date in silence.
func runDoubtfulFiles(t *testing.T, f *folder) {
	f.run(0, small+"--name gang --nodes 2 -- sh -c", "echo $RANK >differs; echo >equal")
	f.run(0, "job download gang").has(t, `different versions of ["differs"].`)
	f.run(0, small+"--data job/gang -- true").has(t, "only one rank's version")

	f.run(0, small+"--detach --name busy -- sh -c", "echo partial >result; exec sleep 600")
	rxtest.Await(t, "a state is stored", func() bool {
		return strings.Contains(f.run(0, "checkpoint list busy").text, "result")
	})
	f.run(1, small+"--data job/busy -- true").has(t, `"busy" has not ended`)
	f.run(0, "job download busy").has(t, "has not ended")
	f.run(0, "job stop busy")

	f.run(1, small+"--name torn -- sh -c", `printf '\377\0\0\0\0\0\0\0{"a' >model.safetensors; exit 1`)
	ref := f.run(1, small+"--resume torn -- true").find(t, `torn@\w+`)
	f.run(0, small+"--resume "+ref+" -- test -e model.safetensors")
	f.run(1, "job retry torn").has(t, "without the last files", "checkpoint get "+strings.Replace(ref, "@", " ", 1))

	f.run(1, small+"--name typo --nodes 2 --resume gang -- false").lacks(t, "download only")
	f.run(1, small+"--name unnamed -- sh -c", `echo >model; echo >"$(printf '\377')"`)
	f.run(1, "job download unnamed").has(t, "the last files are missing")
}

func runResumeArgs(t *testing.T, f *folder) {
	f.write("train.sh", `echo "got $#: $*."; ls; mkdir unpacked; echo 1 >unpacked/photo; echo 1 >last.pt`)
	command := []string{"--scratch", "./unpacked/", "--resume-args", "--from {checkpoint} '${a} b'", "sh", "train.sh"}
	f.run(0, small+"--name flagged", command...).has(t, "got 0: .")

	again := f.run(0, small+"--resume flagged", command...)
	again.has(t, "Files were restored", "got 3: --from last.pt ${a} b.")
	again.lacks(t, "unpacked")
	f.run(1, small+"--resume-args --resume -- sh -c true").has(t, "the shell would ignore")
	f.run(1, small+"--scratch ../up -- true").has(t, "not a path inside")
}

func runStuck(t *testing.T, f *folder) {
	script := "if [ -e saved ]; then echo resumed; else echo >saved; exec sleep 600; fi"
	f.run(0, small+"--stuck-after 3s --restart-stuck -- sh -c", script).
		has(t, "no output, saves or metrics for 3s", "resumed\n")
}

func runDetached(t *testing.T, f *folder) {
	c := f.start(small+"--name goes-on -- sh -c", "echo at once; exec sleep 600")
	c.await("at once\n")
	rxtest.Must(t, c.cmd.Process.Signal(syscall.SIGTERM))
	c.end(128+int(syscall.SIGTERM)).has(t, "rxvision job wait goes-on")

	// At a terminal, Ctrl-C asks.
	const terminal = `import os, pty, sys
pid, fd = pty.fork()
if pid == 0: os.execv(sys.argv[1], sys.argv[1:])
seen = b""
for text, keys in (b"at once", b"\x03"), (b"[s/D]", b"s\n"), (b"was stopped", b""):
    while text not in seen: seen += os.read(fd, 1000)
    if keys: os.write(fd, keys)
sys.exit(10 + os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))`
	f.with("python3").run(11, "-c", terminal, binary, "job", "wait", "goes-on")
	f.run(0, "job status goes-on").has(t, "dead (stopped)")
}

func TestRunInAnImage(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	e := startExampleEngine(t)
	p := newPlatform(t, "--docker-host", e.Host)
	p.data = filepath.Join(e.Shared, "data")
	p.start()
	f := newFolder(t, []string{"NOMAD_ADDR=" + p.http()}, "photos/a", "photo\n", "requirements.txt", "not-installed",
		"train.sh", "mkdir runs && cat photos/a >runs/out && echo private >photos/a")
	f.run(0, small+"--name boxed --image redis:7 --data photos -- sh train.sh")
	f.run(0, small+"--name again --image redis:7 --data photos --resume boxed -- sh -c", "cat photos/a >>runs/out")
	f.run(0, "job download again -o out")
	f.expectFile("out/runs/out", "photo\nphoto\n")
	f.run(0, small+"--image redis:7 --data ../sets/a=photos -- cp ../sets/a/a ../copy")
}

// A packageIndex serves the package "tiny" to those who know its password.
type packageIndex struct {
	url      string
	versions atomic.Int32
}

const indexPassword = "index-password"

func newPackageIndex(t *testing.T) *packageIndex {
	index := new(packageIndex)
	index.versions.Store(1)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var version int
		_, notWheel := fmt.Sscanf(r.URL.Path, "/files/tiny-%d-py3-none-any.whl", &version)
		switch _, password, _ := r.BasicAuth(); {
		case password != indexPassword:
			w.WriteHeader(http.StatusUnauthorized)
		case r.URL.Path == "/simple/tiny/":
			w.Header().Set("Content-Type", "text/html")
			for v := range index.versions.Load() {
				fmt.Fprintf(w, `<a href="http://%s/files/tiny-%d-py3-none-any.whl">tiny-%[2]d-py3-none-any.whl</a>`, r.Host, v+1)
			}
		case notWheel == nil:
			http.ServeContent(w, r, "", time.Time{}, bytes.NewReader(tinyWheel(version)))
		default:
			http.NotFound(w, r)
		}
	}))
	t.Cleanup(server.Close)
	index.url = strings.Replace(server.URL, "//", "//user:"+indexPassword+"@", 1) + "/simple"
	return index
}

func tinyWheel(version int) []byte {
	var wheel bytes.Buffer
	archive := zip.NewWriter(&wheel)
	info := fmt.Sprintf("tiny-%d.dist-info/", version)
	for _, file := range [][2]string{
		{"tiny.py", fmt.Sprint("VERSION = ", version)},
		{info + "METADATA", fmt.Sprintf("Metadata-Version: 2.1\nName: tiny\nVersion: %d\n", version)},
		{info + "WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"},
		{info + "RECORD", ""},
	} {
		w, _ := archive.Create(file[0]) // it writes to memory
		_, _ = io.WriteString(w, file[1])
	}
	archive.Close()
	return wheel.Bytes()
}

// A runRegion is a region with TLS and ACLs whose nodes isolate their tasks.
type runRegion struct {
	*region
	agentFlags, agentEnv []string
}

func newRunRegion(t *testing.T, serverFlags ...string) *runRegion {
	r := &runRegion{region: newRegion(t, 1, 1, serverFlags...)}
	r.start()
	r.bootstrapACL()
	r.nomad(0, 0, "operator", "scheduler", "set-config", "-preempt-batch-scheduler=true")
	return r
}

func (r *runRegion) addNode(t *testing.T, name string, flags ...string) *os.Process {
	t.Cleanup(func() { removeTasks(t, r.path(name)) })
	intro := strings.Fields(r.run("node", "intro", "--role", "node"))
	agent, _ := r.spawnOn(-1, binary, append(r.agentEnv, "RXVISION_INTRO_TOKEN="+intro[len(intro)-1]), slices.Concat(
		[]string{"agent", "--name", name, "--data-dir", r.path(name), "--tls-ca", "ca.pem", "--stop-tasks-on-exit"},
		[]string{"--http-addr", freeAddr(t)}, r.agentFlags, flags, r.rpcServers())...)
	r.await(name+" is ready", func() bool {
		var nodes []struct{ Name, Status string }
		return r.get(0, "/v1/nodes", &nodes) && slices.Contains(nodes, struct{ Name, Status string }{name, "ready"})
	})
	return agent
}

// addTenant creates a namespace, and returns the environment of a user who may only work there.
func (r *runRegion) addTenant(name, meta string) []string {
	r.nomad(0, 0, "namespace", "apply", write(r.t, "namespace.hcl", fmt.Sprintf("name = %q\nmeta {\n%s\n}", name, meta)))
	policy := fmt.Sprintf("namespace %q {\npolicy = \"write\"\n}\nmodel %[1]q {\npolicy = \"write\"\n}", name)
	r.nomad(0, 0, "acl", "policy", "apply", name, write(r.t, "policy.hcl", policy))
	var token struct{ SecretID string }
	created := r.nomad(0, 0, "acl", "token", "create", "-policy", name, "-json")
	rxtest.Must(r.t, json.Unmarshal([]byte(created.text), &token))
	return append(r.clientEnv(0), "NOMAD_TOKEN="+token.SecretID, "NOMAD_NAMESPACE="+name)
}

// addTeam is like addTenant for a team with all its defaults.
func (r *runRegion) addTeam(t *testing.T, name string) []string {
	r.run("team", "add", name)
	added := result{text: r.run("user", "add", "member-of-"+name, "--team", name)}
	token := strings.TrimSpace(added.find(t, secretLine))
	return append(r.clientEnv(0), "NOMAD_TOKEN="+token, "NOMAD_NAMESPACE="+name)
}

// TestRunInARegion runs isolated tasks of two tenants.
func TestRunInARegion(t *testing.T) {
	uv := rxtest.Path("out/clients/bin/uv")
	rxtest.Require(t, rxtest.Root, rxtest.Programs(uv))
	t.Parallel()
	index := newPackageIndex(t)
	r := newRunRegion(t, "--min-heartbeat-ttl", "1m")
	r.agentFlags, r.agentEnv = fakeGPUs(t)
	r.agentFlags = append(r.agentFlags, "--allow-artifact-network", "*=127.0.0.0/8", "--raw-exec")
	r.agentEnv = append(r.agentEnv, "PATH="+filepath.Dir(uv)+":/usr/bin:/bin:/usr/sbin:/sbin",
		"RXVISION_PYTHON_INDEX="+index.url, "AWS_ACCESS_KEY_ID=node", "AWS_SECRET_ACCESS_KEY="+s3test.Secret)
	r.addNode(t, "one")
	red, blue := r.addTenant("red", ""), r.addTenant("blue", `rx_max_gpu_idle = "3s"`)

	t.Run("environment", func(t *testing.T) {
		f := newFolder(t, red, "requirements.txt", "tiny", "train.py", `import glob, os, tiny
print("version", tiny.VERSION, "writable", os.access(tiny.__file__, os.W_OK), os.environ)
print([open(name, "rb").read() for name in glob.glob("/proc/*/environ") if os.access(name, os.R_OK)])
with open(os.environ["HF_HUB_CACHE"] + "/seen", "a+") as f: f.write("x"); f.seek(0); print("hub", f.read())`)
		first := f.run(0, small+"--name first -- python train.py")
		first.has(t, "Installing", "version 1 writable False", "hub x\n")
		first.lacks(t, indexPassword, "not isolated")

		index.versions.Store(2)
		again := f.run(0, small+"-- python train.py")
		again.has(t, "hub xx\n")
		again.lacks(t, "Installing")
		f.with(binary, blue...).run(0, small+"-- python train.py").has(t, "Installing", "version 2", "hub x\n")

		f.write("requirements.txt", "tiny>=9")
		bad := f.run(1, small+"-- python train.py")
		bad.has(t, "tiny>=9", "cannot resolve the packages of requirements.txt")
		bad.lacks(t, indexPassword)
	})

	for name, scenario := range map[string]func(*testing.T, *folder){
		"own package": runOwnPackage, "private changes": runPrivateChanges, "own index": runOwnIndex,
		"PyTorch": runTorchOnGPU, "resumed versions": func(t *testing.T, f *folder) { runResumedVersions(t, f, index) },
	} {
		t.Run(name, func(t *testing.T) {
			index.versions.Store(2)
			scenario(t, newFolder(t, red))
		})
	}

	t.Run("other tenant", func(t *testing.T) {
		f := newFolder(t, red, "private", "red")
		printed := f.run(0, small+"--print --name theft -- cat private").text
		job := printed[strings.Index(printed, `job "theft"`):]
		thief := newFolder(t, blue, "job.hcl", strings.Replace(job, `"red"`, `"blue"`, 1))
		thief.run(1, "job run job.hcl").has(t, `namespace "blue" has no folder/`)
		thief.run(1, small+"--data job/first -- true").has(t, "there is no job")
		thief.run(1, small+"--namespace red -- true").has(t, "Permission denied")
		thief.run(1, "job download --namespace red first").has(t, "Permission denied")
	})

	t.Run("bucket", func(t *testing.T) { runBucketData(t, r, red) })

	t.Run("port", func(t *testing.T) {
		f := newFolder(t, red, "page", strings.Repeat("tunnel ", 100_000))
		c := f.start(small + "--name web --port 0:8888 -- python -m http.server --bind 127.0.0.1 8888")
		c.await("Serving HTTP")
		address := c.forwarded()
		var wg sync.WaitGroup
		for range 4 {
			wg.Go(func() {
				if status, body, err := send("GET", "http://"+address+"/page", nil, nil); len(body) != 700_000 {
					t.Errorf("got %d bytes with status %d: %v", len(body), status, err)
				}
			})
		}
		wg.Wait()

		local := freeAddr(t)
		_, port, _ := net.SplitHostPort(local)
		r.nomad(0, 0, "acl", "policy", "apply", "blue", write(t, "p.hcl",
			"namespace \"blue\" {\npolicy = \"write\"\n}\nnamespace \"red\" {\npolicy = \"read\"\n}"))
		reader := newFolder(t, blue).start("job forward --namespace red web " + port + ":8888")
		reader.await("Ctrl-C")
		if status, _, err := send("GET", "http://"+local+"/page", nil, nil); err == nil {
			t.Errorf("a user without alloc-exec got status %d", status)
		}
		reader.await("Permission denied")
		f.run(0, "job stop web")
		c.end(1)
	})

	t.Run("time limit and stopped items", func(t *testing.T) {
		f := newFolder(t, red)
		c := f.start(small+"--name timed --time 1h --parallel 1 --sweep n=1,2,3 -- sh -c", "echo up {n}; exec sleep 600")
		c.await("up 1")
		f.run(0, "job stop timed --group item-2")
		f.run(0, "job stop timed --group item-1")
		c.await("up 3")
		f.run(0, "job update timed --time 20s --priority 10")
		c.await("at its time limit of 20s")
		c.await("Run time limit of 20s reached")
		f.run(0, "job status timed").matches(t, `item-1 +1 +stopped`, `item-2 +2 +stopped`)
	})

	t.Run("idle GPU", func(t *testing.T) {
		// Only the second GPU is idle.
		f := newFolder(t, blue)
		c := f.start(small+"--name idle --gpus 1 --sweep n=1,2 -- sh -c", "echo {n} >notes; exec sleep 600")
		c.await("has not used its GPUs for 3s")
		f.run(0, "job status idle").matches(t, `item-\d +\d +running`, `item-\d +\d +failed`)
		f.run(0, "job stop idle")
		c.end(1).has(t, "Unless it does within")
		f.run(0, "job download idle -o out")
		f.expectFile("out/item-1/notes", "1\n")
		f.expectFile("out/item-2/notes", "2\n")
	})

	t.Run("preemption", func(t *testing.T) {
		f := newFolder(t, red, "requirements.txt", "tiny # pinned by the run", "train.py", `import os, time, tiny
name = "rank" + os.environ["RANK"]
resumed = os.path.exists(name)
open(name, "w").close()
print("resumed" if resumed else "first", "with version", tiny.VERSION)
time.sleep(0 if resumed else 600)`)
		c := f.start(small + "--nodes 2 --gpus 1 --priority 10 -- python train.py")
		c.await("[#0] first with version 2")
		c.await("[#1] first with version 2")
		index.versions.Store(3)
		newFolder(t, red).run(0, small+"--gpus 2 --priority 90 -- sleep 2")
		c.end(0).has(t, "Preempted", "[#0] resumed with version 2", "[#1] resumed with version 2")
	})
}

func runBucketData(t *testing.T, r *runRegion, env []string) {
	var revoked atomic.Bool
	url := s3test.StartWith(t, s3BucketName, func(id, _ string) bool {
		return id == "node" || id == "test" || (id == "job" && !revoked.Load())
	})
	_, endpoint, _ := strings.Cut(url, "endpoint=")
	put := func(key, body string) {
		signed := map[string]string{"Authorization": "AWS4-HMAC-SHA256 Credential=test/"}
		status, text, err := send("PUT", endpoint+"/"+s3BucketName+"/"+key, signed, strings.NewReader(body))
		if status != http.StatusOK {
			t.Fatalf("PUT %s: status %d, %v: %s", key, status, err, text)
		}
	}
	put("photos/cats/1.jpg", "cat\n")
	put("photos/dogs/1.jpg", "dog\n")
	r.nomad(0, 0, "var", "put", "-namespace", "red", "nomad/jobs",
		"AWS_ACCESS_KEY_ID=job", "AWS_SECRET_ACCESS_KEY="+s3test.Secret, `QUOTED=a "b" #c`)

	f := newFolder(t, env)
	anonymous := small + "--data s3://" + s3BucketName + "/photos --env AWS_ENDPOINT_URL=" + endpoint
	allowed := anonymous + " --secrets nomad/jobs"
	script := `cat photos/*/*; echo "$QUOTED"; echo x >photos/cats/1.jpg && rm -r photos/dogs`
	f.run(0, allowed+" --name reads -- sh -c", script).has(t, "cat\ndog\n"+`a "b" #c`)
	cached := f.run(0, allowed+" -- sh -c", "cat photos/*/*")
	cached.has(t, "cat\ndog\n")
	cached.lacks(t, "fetched")

	f.run(1, anonymous+" -- true").has(t, "cannot list the objects")
	put("photos/dogs/1.jpg", "wolf\n")
	f.run(1, allowed+" --resume reads -- true").has(t, `"dogs/1.jpg" has changed`)
	revoked.Store(true)
	f.run(1, allowed+" -- true").has(t, "cannot list the objects")
}

// TestShortCommandsInAClosedNamespace checks the jobs that commands write, which may not use the node's network there.
func TestShortCommandsInAClosedNamespace(t *testing.T) {
	rxtest.Require(t, rxtest.Integration, rxtest.Root)
	t.Parallel()
	r := newRunRegion(t, "--min-heartbeat-ttl", "1m")
	r.addNode(t, "one")
	r.addTenant("bank", `rx_network = "closed"`)
	f := newFolder(t, append(r.clientEnv(0), "NOMAD_NAMESPACE=bank"), "photos/a.png", readFashion(t, "images/0000-9.png"))

	f.run(0, small+"--name list -- ls photos").has(t, "a.png")
	f.run(1, "model deploy list", rxtest.Path("examples/fashion/fashion.onnx")).has(t, "give the model another name")
	f.run(0, "model deploy m", rxtest.Path("examples/fashion/fashion.onnx"))
	f.run(0, "model deploy m --memory 600").lacks(t, "edited by hand")
	f.run(0, "batch m photos rows --output-format jsonl").has(t, "1 computed")
	f.run(0, "model evaluate m photos --print").has(t, `mode = "bridge"`)
}
