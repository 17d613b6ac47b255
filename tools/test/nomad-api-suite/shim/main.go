// Command nomad stands in for the real program in the test suite of Nomad's Go client.
//
// The suite starts every test server with `nomad agent -config FILE [-dev]`. The shim
// translates that file into flags and starts `rxvision server` and, with -dev, also
// `rxvision agent`.
//
// The suite speaks plain HTTP, but rxvision requires TLS when access control is on.
// For such tests, the shim listens on the port named in the file and forwards connections to
// the server, which listens on the same port of another loopback address. It forwards
// bytes, not requests, so that unusual paths, streams and websockets arrive unchanged.
//
// Environment:
//
//	SHIM_RXVISION  path of the rxvision binary (required)
//	SHIM_LOGS      directory for the output of rxvision, one file per node name
package main

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

const (
	suiteIP  = "127.0.0.1" // the suite connects here
	serverIP = "127.0.0.2" // HTTP API of rxvision server, if it requires TLS
	agentIP  = "127.0.0.3" // metrics of rxvision agent

	// stopTimeout is shorter than the 5 seconds after which the suite kills the shim.
	stopTimeout = 4 * time.Second
)

// config holds the settings of a Nomad agent that the suite uses.
type config struct {
	Name    string `json:"name"`
	DataDir string `json:"data_dir"`
	Region  string `json:"region"`
	Ports   struct {
		HTTP int `json:"http"`
		RPC  int `json:"rpc"`
		Serf int `json:"serf"` // used for Raft: rxvision has no gossip
	} `json:"ports"`
	Server struct {
		BootstrapExpect int `json:"bootstrap_expect"`
	} `json:"server"`
	ACL struct {
		Enabled bool `json:"enabled"`
	} `json:"acl"`
}

func init() {
	// Pdeathsig fires when the thread that started the child exits. The main thread
	// lives as long as the process.
	runtime.LockOSThread()
}

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "nomad shim:", err)
		os.Exit(1)
	}
}

func run(args []string) error {
	if slices.Equal(args, []string{"-version"}) {
		fmt.Println("shim for rxvision")
		return nil
	}
	if len(args) < 3 || args[0] != "agent" || args[1] != "-config" {
		return fmt.Errorf("unexpected arguments %q: want agent -config FILE [-dev]", args)
	}
	dev := slices.Contains(args[3:], "-dev")
	c, err := readConfig(args[2])
	if err != nil {
		return err
	}
	if c.ACL.Enabled && dev {
		return errors.New("access control is not supported together with -dev")
	}

	r, err := newRunner(c.Name)
	if err != nil {
		return err
	}
	ctx, cancel := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer cancel()
	go whenOrphaned(cancel)

	access := []string{"--dev", "--http-addr", address(suiteIP, c.Ports.HTTP)}
	if c.ACL.Enabled {
		api := &upstream{addr: address(serverIP, c.Ports.HTTP)}
		access, api.tls, err = createCertificates(r, c)
		if err != nil {
			return err
		}
		access = append(access, "--http-addr", api.addr)
		listener, err := net.Listen("tcp", address(suiteIP, c.Ports.HTTP))
		if err != nil {
			return err
		}
		defer listener.Close()
		go api.forward(listener)
	}

	defer r.stop()
	if err := r.start(append(c.serverArgs(), access...)); err != nil {
		return err
	}
	if dev {
		// TestNodes_Info expects the node to register in a later second than the one in
		// which the test began.
		time.Sleep(time.Until(time.Now().Truncate(time.Second).Add(time.Second)))
		if err := r.start(c.agentArgs()); err != nil {
			return err
		}
	}
	select {
	case <-ctx.Done():
		return nil
	case err := <-r.exited:
		r.running--
		return fmt.Errorf("rxvision exited early: %w", err)
	}
}

// whenOrphaned calls f once the suite has exited. The suite does not stop a server that fails to become ready, or
// whose test times out.
func whenOrphaned(f func()) {
	for parent := os.Getppid(); os.Getppid() == parent; {
		time.Sleep(200 * time.Millisecond)
	}
	f()
}

func readConfig(path string) (*config, error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	c := &config{}
	if err := json.Unmarshal(text, c); err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	c.Region = cmp.Or(c.Region, "global")
	return c, nil
}

func address(ip string, port int) string {
	return net.JoinHostPort(ip, strconv.Itoa(port))
}

func (c *config) serverArgs() []string {
	return []string{
		"server",
		"--name", c.Name,
		"--region", c.Region,
		"--data-dir", filepath.Join(c.DataDir, "server"),
		"--rpc-addr", address(suiteIP, c.Ports.RPC),
		"--raft-addr", address(suiteIP, c.Ports.Serf),
		"--bootstrap-expect", strconv.Itoa(c.Server.BootstrapExpect),
	}
}

func (c *config) agentArgs() []string {
	return []string{
		"agent",
		"--name", c.Name,
		"--region", c.Region,
		"--data-dir", filepath.Join(c.DataDir, "agent"),
		"--server", address(suiteIP, c.Ports.RPC),
		"--http-addr", address(agentIP, c.Ports.HTTP),
		"--raw-exec",
		"--stop-tasks-on-exit",
		"--spare-workers", "0",
		"--cgroup", "none",
		// TestNodeMeta_Apply expects at least two static keys.
		"--meta", "shim_a=1",
		"--meta", "shim_b=2",
	}
}

// createCertificates creates the region's certificates. It returns the server's flags
// for them and the client configuration that trusts them.
func createCertificates(r *runner, c *config) ([]string, *tls.Config, error) {
	dir := filepath.Join(c.DataDir, "tls")
	if err := os.Mkdir(dir, 0o700); err != nil {
		return nil, nil, err
	}
	pem := func(name string) string { return filepath.Join(dir, name+".pem") }
	ca := r.command("tls", "ca", "create", "--region", c.Region, "--dir", dir)
	if err := ca.Run(); err != nil {
		return nil, nil, fmt.Errorf("create CA: %w", err)
	}
	cert := r.command("tls", "cert", "create", "--server", "--name", "server", "--dir", dir,
		"--ca", pem("ca"), "--key", pem("ca-key"))
	if err := cert.Run(); err != nil {
		return nil, nil, fmt.Errorf("create server certificate: %w", err)
	}
	root, err := os.ReadFile(pem("ca"))
	if err != nil {
		return nil, nil, err
	}
	client := &tls.Config{RootCAs: x509.NewCertPool(), ServerName: "localhost"}
	client.RootCAs.AppendCertsFromPEM(root)
	flags := []string{
		"--tls-ca", pem("ca"),
		"--tls-cert", pem("server"),
		"--tls-key", pem("server-key"),
		"--node-ca-cert", pem("node-ca"),
		"--node-ca-key", pem("node-ca-key"),
	}
	return flags, client, nil
}

// runner starts and stops rxvision processes.
type runner struct {
	program   string
	output    io.Writer // nil discards it
	processes []*os.Process
	running   int
	exited    chan error
}

func newRunner(name string) (*runner, error) {
	r := &runner{program: os.Getenv("SHIM_RXVISION"), exited: make(chan error, 2)}
	if r.program == "" {
		return nil, errors.New("SHIM_RXVISION is not set")
	}
	if dir := os.Getenv("SHIM_LOGS"); dir != "" {
		f, err := os.Create(filepath.Join(dir, name+".log"))
		if err != nil {
			return nil, err
		}
		r.output = f
	}
	return r, nil
}

func (r *runner) command(args ...string) *exec.Cmd {
	cmd := exec.Command(r.program, args...)
	cmd.Stdout = r.output
	cmd.Stderr = r.output
	// rxvision reads its flags from RXVISION_* as well.
	cmd.Env = slices.DeleteFunc(os.Environ(), func(s string) bool { return strings.HasPrefix(s, "RXVISION_") })
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	return cmd
}

func (r *runner) start(args []string) error {
	cmd := r.command(args...)
	if err := cmd.Start(); err != nil {
		return err
	}
	r.processes = append(r.processes, cmd.Process)
	r.running++
	go func() { r.exited <- cmd.Wait() }()
	return nil
}

// stop ends all processes in reverse order, so that an agent can still report to its
// server. Processes that outlive stopTimeout are killed when the shim exits.
func (r *runner) stop() {
	timeout := time.After(stopTimeout)
	for i, p := range slices.Backward(r.processes) {
		_ = p.Signal(syscall.SIGTERM)
		for r.running > i {
			select {
			case <-r.exited:
				r.running--
			case <-timeout:
				return
			}
		}
	}
}
