package terraform

import (
	"bytes"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	nomad "github.com/hashicorp/nomad/api"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// region is a server with TLS and ACLs, and the environment of its clients.
type region struct {
	t       *testing.T
	program string
	dir     string
	env     []string
}

func startRegion(t *testing.T, env []string) *region {
	program, err := filepath.Abs("../out/bin/rxvision")
	check(t, err)
	address := rxtest.FreeAddr(t)
	r := &region{t: t, program: program, dir: t.TempDir()}
	r.env = slices.Concat(os.Environ(), env, []string{"NOMAD_ADDR=https://" + address, "NOMAD_CACERT=ca.pem"})
	r.run("tls", "ca", "create")
	r.run("tls", "cert", "create", "--server", "--name", "s1", "--additional-ip", "127.0.0.1")
	stop := r.start("server", "--name", "s1", "--data-dir", "s1",
		"--http-addr", address, "--rpc-addr", rxtest.FreeAddr(t), "--raft-addr", rxtest.FreeAddr(t),
		"--tls-ca", "ca.pem", "--tls-cert", "s1.pem", "--tls-key", "s1-key.pem",
		"--node-ca-cert", "node-ca.pem", "--node-ca-key", "node-ca-key.pem")
	t.Cleanup(stop)

	client, err := nomad.NewClient(&nomad.Config{
		Address: "https://" + address, TLSConfig: &nomad.TLSConfig{CACert: filepath.Join(r.dir, "ca.pem")},
	})
	check(t, err)
	defer client.Close()
	rxtest.Await(t, "the management token", func() bool {
		token, _, err := client.ACLTokens().Bootstrap(nil)
		if err == nil {
			r.env = append(r.env, "NOMAD_TOKEN="+token.SecretID)
		}
		return err == nil
	})
	return r
}

func (r *region) command(args ...string) *exec.Cmd {
	cmd := exec.Command(r.program, args...)
	cmd.Dir = r.dir
	cmd.Env = r.env
	return cmd
}

func (r *region) run(args ...string) string {
	r.t.Helper()
	out, err := r.command(args...).CombinedOutput()
	if err != nil {
		r.t.Fatalf("rxvision %v: %v\n%s", args, err, out)
	}
	return string(out)
}

// start runs rxvision in the background, and returns a function that stops it.
func (r *region) start(args ...string) (stop func()) {
	var out bytes.Buffer
	cmd := r.command(args...)
	cmd.Stdout = &out
	cmd.Stderr = &out
	check(r.t, cmd.Start())
	return func() {
		if err := errors.Join(cmd.Process.Signal(syscall.SIGTERM), cmd.Wait()); err != nil || r.t.Failed() {
			r.t.Errorf("rxvision %s: %v\n%s", args[0], err, &out)
		}
	}
}

// addNodeOnDemand starts a server and the autoscaler. It checks that the autoscaler finds the groups that Terraform
// created, and that a waiting GPU job gets an instance of the cheapest type that has a GPU.
func addNodeOnDemand(t *testing.T, aws *simulator, region string) {
	r := startRegion(t, append(aws.env(), "AWS_REGION="+region))
	var token []byte
	rxtest.Await(t, "the autoscaler's token", func() bool { // a new region accepts namespaces only after a moment
		var err error
		token, err = r.command("node", "autoscale", "token").Output()
		return err == nil
	})
	check(t, os.WriteFile(filepath.Join(r.dir, "token"), token, 0o600))
	defer r.start("node", "autoscale", "--cloud", "aws", "--cluster", clusterName, "--token-file", "token",
		"--http-addr", "127.0.0.1:0")()

	var status string
	rxtest.Await(t, "the autoscaler's report", func() bool {
		out, err := r.command("node", "autoscale", "status").Output()
		status = string(out)
		return err == nil
	})
	for name, tags := range aws.inventory(region) {
		isGroup := strings.HasPrefix(name, clusterName)
		if scaled := tags.get("rxvision:node-pool") != ""; isGroup && strings.Contains(status, name+" ") != scaled {
			t.Errorf("want the group %s in the report: %t\n%s", name, scaled, status)
		}
	}

	// nodes returns the names of the running instances of node pools.
	nodes := func() (names []string) {
		for id, tags := range aws.inventory(region) {
			if strings.HasPrefix(id, "i-") && tags.get("rxvision:node-pool") != "" {
				names = append(names, strings.TrimPrefix(tags.get("Name"), clusterName+"-default-"))
			}
		}
		slices.Sort(names)
		return names
	}
	rxtest.Await(t, "the pool's minimum of one node", func() bool { return len(nodes()) > 0 })
	job, err := filepath.Abs("../jobs/examples/gpu.nomad.hcl")
	check(t, err)
	submitted := time.Now()
	r.run("job", "run", "--detach", job)
	rxtest.Await(t, "a node for the job", func() bool { return len(nodes()) > 1 })
	t.Logf("MEASURED an instance ran in the simulator at most %.1f s after the job", time.Since(submitted).Seconds())
	if got, want := nodes(), []string{"g4dn.xlarge", "m6i.large"}; !slices.Equal(got, want) {
		t.Errorf("got the nodes %v, want %v", got, want)
	}
}
