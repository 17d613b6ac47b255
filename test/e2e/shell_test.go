package e2e

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/creack/pty"

	"github.com/rxvision/rxvision/agent/enginetest"
	"github.com/rxvision/rxvision/internal/rxtest"
)

var openSSH = rxtest.Programs("ssh", "scp", "sftp", "rsync", "curl", "busybox")

// A visit is a folder with a run named "web", and an OpenSSH that is set up for it.
type visit struct {
	*folder
	config  string // OpenSSH's
	runLine string // starts another run of the same kind
	port    string // on which the run serves its folder
}

func newVisit(t *testing.T, env []string, flags string) visit {
	v := visit{
		folder: newFolder(t, env, "page", "served\n"), config: filepath.Join(t.TempDir(), "config"),
		runLine: small + flags + " ", port: freePort(t),
	}
	v.run(0, "job ssh-setup --ssh-config", v.config)
	v.run(0, v.runLine+"--detach --name web --env MARK=kept -- sh -c",
		"trap 'exit 143' TERM; busybox httpd -f -p "+v.port+" & wait")
	v.run(0, "job shell web -- cat page").has(t, "served")
	return v
}

func (v visit) in(t *testing.T) visit {
	v.folder = v.with(binary)
	v.t = t
	return v
}

// open starts ssh, scp or sftp.
func (v visit) open(program string, args ...string) *call {
	return v.with(program).start("-F "+v.config, args...)
}

// A typist is a call at a terminal.
type typist struct {
	*call
	terminal *os.File
}

func (f *folder) atTerminal(line string, args ...string) typist {
	c := &call{t: f.t, out: new(output), done: make(chan struct{})}
	ctx, cancel := context.WithTimeout(f.t.Context(), 2*time.Minute)
	f.t.Cleanup(cancel)
	c.cmd = exec.CommandContext(ctx, f.program, append(strings.Fields(line), args...)...)
	c.cmd.Dir = f.dir
	c.cmd.Env = append(append(os.Environ(), f.env...), "TERM=vt100")
	terminal, err := pty.StartWithSize(c.cmd, &pty.Winsize{Rows: 31, Cols: 200})
	rxtest.Must(f.t, err)
	go func() {
		defer close(c.done)
		defer terminal.Close()
		io.Copy(c.out, terminal)
		c.cmd.Wait()
	}()
	return typist{c, terminal}
}

func (c typist) ask(keys, answer string) {
	c.t.Helper()
	c.terminal.WriteString(keys)
	c.await(answer)
}

// useShell checks the size, Ctrl-C, the filter for the output and the exit code.
func (c typist) useShell() {
	c.ask("echo $TERM $(stty size) $MARK\n", "vt100 31 200 kept")
	rxtest.Must(c.t, pty.Setsize(c.terminal, &pty.Winsize{Rows: 42, Cols: 200}))
	c.ask("until stty size | grep ^42; do sleep 0.1; done\n", "42 200")
	c.ask("sh -c 'echo $((6*7))nap; exec sleep 600'\n", "42nap")
	c.ask("\x03", "^C")
	c.ask(`printf '<\033]52;c;aGk=\a\033[1m>\n'; exit 5`+"\n", "<\x1b[1m>\r\n")
	c.end(5)
}

// checkAll runs what must work in every kind of run. It stops the run.
func (v visit) checkAll() {
	for name, check := range map[string]func(visit){
		"commands": visit.commands, "files": visit.files, "forwarding": visit.forwarding, "terminals": visit.terminals,
	} {
		v.t.Run(name, func(t *testing.T) { check(v.in(t)) })
	}
	idle := v.open("ssh", "-v", "-N", "web.rx")
	idle.await("Entering interactive session")
	v.run(0, "job stop web")
	idle.end(255)
	v.run(1, "job wait web")
	v.t.Run("finished", func(t *testing.T) { v.in(t).finished() })
	v.t.Run("interactive", func(t *testing.T) { v.in(t).interactive() })
}

func (v visit) commands() {
	v.open("ssh", "web.rx", "echo $MARK $(cat page); exit 7").end(7).has(v.t, "kept served")
	v.open("ssh", "web+0.rx", "mkdir ~/.vscode-server && ! test -e .vscode-server && $SHELL -c true").end(0)
	v.open("ssh", "web+1.rx", "true").end(255).has(v.t, `no item or rank "1"`)
	v.open("ssh", "-o", "ExitOnForwardFailure=yes", "-R", "0:localhost:22", "web.rx", "true").end(255)
	v.with("ssh-agent").run(0, "ssh -A -F "+v.config, "web.rx", `test -z "$SSH_AUTH_SOCK"`)
	v.run(3, "job shell --json web -- sh -c", "echo $MARK; exit 3").has(v.t, "kept", `"ExitCode": 3`)
}

func (v visit) files() {
	data := make([]byte, 5<<20)
	rand.Read(data)
	v.write("up/a b", string(data))
	v.open("scp", "-rp", "up", "web.rx:").end(0)
	v.open("sftp", "-b", write(v.t, "batch", "rename up moved\nls -l moved\n"), "web.rx").end(0).has(v.t, "5242880")
	v.open("scp", "web.rx:moved/a*", "back").end(0)
	v.with("cmp").run(0, "back", "up/a b")
	v.open("scp", "web.rx:missing", ".").end(1)
	if !strings.Contains(v.runLine, "--image") { // which has no rsync
		v.with("rsync").run(0, "-a up/ web.rx:synced -e", "ssh -F "+v.config)
		v.with("rsync").run(0, "-a web.rx:synced/ down -e", "ssh -F "+v.config)
		v.with("diff").run(0, "-r up down")
	}
}

func (v visit) forwarding() {
	local, socks := freeAddr(v.t), freeAddr(v.t)
	v.open("ssh", "-L", local+":localhost:"+v.port, "-D", socks, "web.rx", "echo ready; sleep 600").await("ready")
	curl := v.with("curl", "no_proxy=", "NO_PROXY=")
	curl.run(0, "-sS --noproxy * http://"+local+"/page").has(v.t, "served")
	for _, host := range []string{"127.0.0.1", "127.0.0.2"} { // the second needs the guest
		curl.run(0, "-sS --socks5-hostname "+socks, "http://"+net.JoinHostPort(host, v.port)+"/page").has(v.t, "served")
	}
}

func (v visit) terminals() {
	v.with("ssh").atTerminal("-F", v.config, "web.rx").useShell()
	v.atTerminal("job shell web").useShell()
}

func (v visit) finished() {
	v.open("ssh", "web.rx").end(255).has(v.t, "rxvision job shell web")
	out := v.run(0, "job shell web -- sh -c", "rm -r moved && echo ${MARK}")
	out.has(v.t, "kept")
	out.lacks(v.t, "has succeeded")
	out.lacks(v.t, "--resume-args")
	v.run(0, "job wait", out.find(v.t, `web-shell-\w+`)).has(v.t, "has succeeded")
	v.atTerminal("job shell web").useShell()

	killed := v.atTerminal("job shell web")
	killed.ask("ls moved; sleep 600\n", "a b")
	rxtest.Must(v.t, killed.cmd.Process.Kill())
	logs := v.run(0, "job wait", killed.end(-1).find(v.t, `web-shell-\w+`))
	logs.has(v.t, "its client has left")
	logs.lacks(v.t, "a b")
}

func (v visit) interactive() {
	v.atTerminal(v.runLine + "-it --name typed --env MARK=kept -- sh").useShell()
	v.run(5, "job wait typed").has(v.t, "42nap")
	v.with("sh").run(0, "-c", "seq 200000 | "+binary+" "+v.runLine+"-i -- cat >copy && seq 200000 | cmp - copy")
	v.run(127, v.runLine+"-it -- no-such-program").has(v.t, "no-such-program")
}

func TestShellUnderDev(t *testing.T) {
	rxtest.Require(t, rxtest.Integration, openSSH)
	t.Parallel()
	p := newRootlessPlatform(t)
	p.start()
	v := newVisit(t, []string{"NOMAD_ADDR=" + p.http()}, "")
	v.checkAll()

	t.Run("breakpoint", func(t *testing.T) {
		f := newFolder(t, v.env, "train.py", "loss = 21\nbreakpoint()\nopen('out', 'w').write('written')\nexit(4)")
		c := f.atTerminal(small + "-it --name debugged -- python train.py")
		c.await("(Pdb)")
		c.ask("p loss * 200\nc\n", "4200")
		c.end(4)
		f.run(0, "job stop --purge debugged")
		f.run(0, "job shell debugged -- cat out").has(t, "written")
	})

	t.Run("end of the input", func(t *testing.T) { newFolder(t, v.env).run(0, small+"-it -- python") })

	t.Run("sweep", func(t *testing.T) {
		f := newFolder(t, v.env)
		f.run(0, small+"--name sweep --sweep n=1,2 -- sh -c", "echo value {n} >out")
		f.run(1, "job shell sweep").has(t, "sweep/item-1")
		f.run(0, "job shell sweep/item-2 -- cat out").has(t, "value 2")
	})

	t.Run("gang", func(t *testing.T) {
		f := newFolder(t, v.env)
		f.run(0, small+"--name gang --nodes 2 -- sh -c", "echo rank $RANK >out$RANK")
		f.run(0, "job shell gang -- grep -r rank ../run-files/").has(t, "rank 0", "rank 1")
	})
}

func TestShellInAnImage(t *testing.T) {
	rxtest.Require(t, rxtest.Integration, openSSH)
	enginetest.Each(t, func(t *testing.T, e *enginetest.Engine) {
		e.Build(t, enginetest.ImageSpec{Name: "bare:1", Config: map[string]any{"User": "app"}}) // it has no C library
		p := newPlatform(t, "--"+e.Kind+"-host", e.Host)
		p.data = filepath.Join(e.Shared, "data")
		p.start()
		newVisit(t, []string{"NOMAD_ADDR=" + p.http()}, "--image bare:1").checkAll()
	})
}

func TestShellInARegion(t *testing.T) {
	rxtest.Require(t, rxtest.Root, openSSH)
	t.Parallel()
	r := newRunRegion(t, "--min-heartbeat-ttl", "1m")
	r.agentFlags, r.agentEnv = fakeGPUs(t)
	r.addNode(t, "one")
	red, blue := r.addTenant("red", ""), r.addTenant("blue", "")
	v := newVisit(t, red, "--gpus 1")

	t.Run("sandbox", func(t *testing.T) {
		v := v.in(t)
		v.open("ssh", "web.rx", "echo $CUDA_VISIBLE_DEVICES $USER").end(0).matches(t, `GPU-\S+ rx-\d+`)
		v.open("ssh", "web.rx", `test "$(bash -lc 'echo $PATH')" = "$PATH"`).end(0)
		v.open("scp", "web.rx:"+r.path("ca.pem"), "stolen").end(1)
		v.open("scp", "web.rx:/etc/shadow", "stolen").end(1)
	})

	withPolicy := func(t *testing.T, rules string) (_ visit, accessor string) {
		r.nomad(0, 0, "acl", "policy", "apply", "guest", write(t, "p.hcl", "namespace \"red\" {\n"+rules+"\n}"))
		var token struct{ AccessorID, SecretID string }
		created := r.nomad(0, 0, "acl", "token", "create", "-policy", "guest", "-json")
		rxtest.Must(t, json.Unmarshal([]byte(created.text), &token))
		v := v.in(t)
		v.folder = v.with(binary, "NOMAD_TOKEN="+token.SecretID)
		return v, token.AccessorID
	}
	t.Run("rights", func(t *testing.T) {
		v, _ := withPolicy(t, `capabilities = ["read-job", "submit-job"]`)
		v.open("ssh", "-N", "web.rx").end(255).has(t, "Permission denied")
		v.run(1, "job shell web").has(t, "Permission denied")
		v.run(1, small+"-it -- true").has(t, "alloc-exec")

		v.folder = v.with(binary, blue...).with(binary, "NOMAD_NAMESPACE=red")
		v.open("ssh", "web.rx").end(255).has(t, "Permission denied")
	})

	t.Run("revocation", func(t *testing.T) {
		guest, accessor := withPolicy(t, `policy = "write"`)
		idle := guest.open("ssh", "-v", "-N", "web.rx")
		idle.await("Entering interactive session")
		typed := guest.start(small+"-it --name revoked -- sh -c", "echo ready; exec sleep 600")
		typed.await("ready")
		r.nomad(0, 0, "acl", "token", "delete", accessor)
		idle.end(255)
		typed.end(1)
		v.in(t).run(129, "job wait revoked")
	})

	t.Run("move", func(t *testing.T) {
		v := v.in(t)
		c := v.atTerminal(small+"-it --name moving -- sh -c", `test -e saved && echo again && read x && exit $x
trap 'echo 1 >saved; exit 143' TERM; echo ready; while :; do sleep 0.1; done`)
		c.await("ready")
		alloc := v.open("ssh", "moving.rx", "echo $NOMAD_ALLOC_ID").end(0).find(t, `[0-9a-f-]{36}`)
		r.nomad(0, 0, "alloc", "stop", "-namespace", "red", "-detach", alloc)
		c.await("again\r\n")
		v.open("ssh", "moving.rx", "echo $NOMAD_ALLOC_ID").end(0).lacks(t, alloc)
		c.ask("0\n", "has succeeded")
		c.end(0)
	})

	v.checkAll()
	v.run(0, "job shell web -- printenv CUDA_VISIBLE_DEVICES").has(t, "GPU-")
}
