package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// systemctlScript stands in for systemd. It runs the real services with their written settings.
const systemctlScript = `#!/bin/sh
for unit; do :; done
role=${unit#rxvision-} && role=${role%.service} && pid=$RXVISION_ROOT/$role.pid
runs() { [ -s "$pid" ] && grep -qs . "/proc/$(cat "$pid")/cmdline"; }
case $1:$role in
is-active:*) runs ;;
start:server | start:agent | start:gateway | restart:* | stop:*)
	if [ "$1" != start ] && runs; then kill "$(cat "$pid")" && while runs; do sleep 0.1; done; fi
	if [ "$1" = stop ] || runs; then exit 0; fi
	setsid "$PROGRAM" "$role" --config "$RXVISION_ROOT/etc/rxvision/$role" >>"$RXVISION_ROOT/$role.log" 2>&1 </dev/null &
	echo $! >"$pid"
	;;
esac
`

// A newHost is a network namespace with the directories of the package.
type newHost struct {
	t     *testing.T
	net   *namespaces
	index int
	root  string
}

func newHosts(t *testing.T, n int) (hosts []*newHost) {
	net, err := newNamespaces(t, n)
	rxtest.Must(t, err)
	for i := range n {
		h := &newHost{t, net, i, t.TempDir()}
		rxtest.Must(t, net.ipCommand("-n", net.ns(i), "route", "add", "default", "via", net.net+".254"))
		for _, dir := range []string{"bin", "etc/rxvision/server", "etc/rxvision/agent", "etc/rxvision/gateway"} {
			rxtest.Must(t, os.MkdirAll(filepath.Join(h.root, dir), 0o755))
		}
		rxtest.Must(t, os.WriteFile(filepath.Join(h.root, "bin/systemctl"), []byte(systemctlScript), 0o755))
		t.Cleanup(func() {
			for _, role := range []string{"agent", "gateway", "server"} {
				h.stop(role)
				if t.Failed() {
					t.Logf("host %d, %s:\n%s", i, role, tail(filepath.Join(h.root, role+".log"), 3000))
				}
			}
		})
		hosts = append(hosts, h)
	}
	return hosts
}

func (h *newHost) stop(role string) {
	file := filepath.Join(h.root, role+".pid")
	if pid, err := strconv.Atoi(strings.TrimSpace(tail(file, 20))); err == nil {
		_ = syscall.Kill(pid, syscall.SIGTERM) // it may have exited
		rxtest.Await(h.t, "the "+role+" to exit", func() bool {
			line, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
			return len(line) == 0
		})
		rxtest.Must(h.t, os.Remove(file))
	}
}

// try runs a command line of rxvision, with a line of input.
func (h *newHost) try(line, input string) result {
	cmd := exec.Command(binary, strings.Fields(strings.TrimPrefix(line, "rxvision "))...)
	cmd.Dir = root
	cmd.Stdin = strings.NewReader(input + "\n")
	cmd.Env = []string{
		"PATH=" + h.root + "/bin:" + os.Getenv("PATH"), "HOME=" + h.root, "PROGRAM=" + binary, "RXVISION_ROOT=" + h.root,
		"RXVISION_ORT_LIBRARY=" + ortLibrary(h.t), "RXVISION_STOP_TASKS_ON_EXIT=true", "RXVISION_CGROUP=none",
		"RXVISION_DOCKER_HOST=none", "RXVISION_PODMAN_HOST=none", "RXVISION_MIN_HEARTBEAT_TTL=5m", raceOptions,
		"HTTPS_PROXY=http://127.0.0.1:1", // the region's own traffic must not use it
	}
	h.net.runOn(h.index, cmd)
	out, _ := cmd.CombinedOutput() // the exit code tells
	return result{string(out), cmd.ProcessState.ExitCode()}
}

func (h *newHost) run(code int, line, input string) result {
	h.t.Helper()
	r := h.try(line, input)
	if r.code != code {
		h.t.Fatalf("host %d: %s: exit code %d, want %d:\n%s", h.index, line, r.code, code, r.text)
	}
	return r
}

// find returns the first part of an output that matches a pattern.
func (r result) find(t *testing.T, pattern string) string {
	t.Helper()
	found := regexp.MustCompile(pattern).FindString(r.text)
	if found == "" {
		t.Fatalf("nothing matches %q in:\n%s", pattern, r.text)
	}
	return found
}

const joinToken = `rxj:\S+`

// TestRegionFromPrintedCommands builds a region on three hosts with the commands that the first one prints.
func TestRegionFromPrintedCommands(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	hosts := newHosts(t, 3)
	server, node, laptop := hosts[0], hosts[1], hosts[2]
	const photo = "examples/fashion/images/0000-9.png"

	printed := server.run(0, "server init", "")
	join := printed.find(t, `rxvision agent join \S+`)
	token := printed.find(t, joinToken)
	parts := strings.Split(token, ":")
	node.run(1, join, strings.Replace(token, parts[2], strings.Repeat("0", 32), 1)).has(t, "does not have the CA")
	node.run(0, join, token).has(t, "This node has joined")

	operator := result{text: tail(filepath.Join(server.root, "etc/rxvision/secrets/operator.json"), 1<<20)}
	logIn := printed.find(t, `rxvision login .*`)
	laptop.run(1, logIn, "00000000-0000-0000-0000-000000000000").has(t, "not accepted")
	advice := laptop.run(0, logIn, operator.find(t, `[0-9a-f-]{36}`))
	request := laptop.run(0, "model deploy shop examples/fashion/fashion.onnx", "").find(t, `infer shop.*`)
	request = strings.Replace(request, "photo.jpg", photo, 1)
	laptop.run(0, request, "").has(t, "Ankle boot")

	t.Run("curl works as login prints it", func(t *testing.T) {
		command := advice.find(t, `curl --cacert \S+/ca.pem .*`)
		out, err := exec.Command("bash", "-c", command+" -fsS --noproxy '*'").CombinedOutput()
		if err != nil {
			t.Errorf("%s: %v: %s", command, err, out)
		}
	})

	t.Run("running the commands again changes nothing", func(t *testing.T) {
		pid := tail(filepath.Join(server.root, "server.pid"), 20)
		server.run(0, "server init", "").has(t, parts[2])
		node.run(0, join, token)
		node.run(1, "server init", "").has(t, "this host belongs to the region")
		if got := tail(filepath.Join(server.root, "server.pid"), 20); got != pid {
			t.Errorf("the server has the PID %s, want %s as before", got, pid)
		}
	})

	t.Run("job explain names a replica behind a firewall", func(t *testing.T) {
		// Only connections to the replica are refused, so that the agent stays connected.
		rule := []string{
			"-n", node.net.ns(0), "rule", "add", "to", node.net.ip(1), "ipproto", "tcp", "dport", "20000-32000", "unreachable",
		}
		rxtest.Must(t, node.net.ipCommand(rule...))
		server.stop("gateway")
		server.run(0, "server init", "")
		laptop.run(1, request, "")
		laptop.run(0, "job explain shop", "").has(t, "No route:", "--task-addr")
		rule[3] = "del"
		rxtest.Must(t, node.net.ipCommand(rule...))
	})

	// Grow the region to three servers.
	joinServer := strings.Replace(join, "agent", "server", 1)
	node.run(1, joinServer, token).has(t, "need a store of models that they share")
	server.run(0, "server init --blobs file://"+t.TempDir()+"?shared=true", "")
	single := server.run(0, "server token", "").find(t, joinToken)
	node.run(0, joinServer, single).has(t, "2 servers", "Add one more")
	laptop.run(1, joinServer, single).has(t, "has been used")
	laptop.run(0, joinServer, server.run(0, "server token", "").find(t, joinToken)).has(t, "3 servers")

	// The agent learns of the new servers, and the region goes on without the first one.
	rxtest.Await(t, "the agent to know the third server", func() bool {
		return strings.Contains(tail(filepath.Join(node.root, "var/lib/rxvision/agent/region-servers.json"), 1000),
			laptop.net.ip(2))
	})
	node.run(0, "first-boot --renew", "")
	laptop.run(0, strings.Replace(logIn, server.net.ip(0), laptop.net.ip(2), 1), operator.find(t, `[0-9a-f-]{36}`))
	rxtest.Await(t, "three voters", func() bool {
		raft := exec.Command(rxtest.Nomad(t), "operator", "raft", "list-peers")
		raft.Env = []string{
			"NOMAD_ADDR=https://" + server.net.ip(0) + ":7646", "NOMAD_CACERT=" + server.root + "/etc/rxvision/ca.pem",
			"NOMAD_TOKEN=" + operator.find(t, `[0-9a-f-]{36}`),
		}
		out, _ := raft.Output() // a failure lists no voters
		return strings.Count(string(out), "true") == 3
	})
	server.stop("gateway")
	server.stop("server")
	rxtest.Await(t, "a deployment without the first server", func() bool {
		return laptop.try("model deploy other examples/fashion/fashion.onnx", "").code == 0
	})
	laptop.run(0, "infer other "+photo, "").has(t, "Ankle boot")
}
