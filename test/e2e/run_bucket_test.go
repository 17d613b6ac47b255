package e2e

import (
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// startRealS3 starts versitygw, puts its credentials into the environment, and returns the URL of a bucket. With TLS,
// it also returns the variable that makes a server trust it.
func startRealS3(t *testing.T, withTLS bool) (url string, serverEnv []string) {
	secret := rand.Text()
	t.Setenv("AWS_ACCESS_KEY_ID", "test")
	t.Setenv("AWS_SECRET_ACCESS_KEY", secret)
	t.Setenv(noNamespaces, "1") // the server must reach this host's loopback address
	address := freeAddr(t)
	store := &region{t: t, dir: t.TempDir()}
	rxtest.Must(t, os.Mkdir(store.path("models"), 0o700))

	args := []string{"--quiet", "--port", address}
	endpoint := "http://" + address
	if withTLS {
		certs := newFolder(t, nil)
		certs.run(0, "tls ca create")
		certs.run(0, "tls cert create --server --name s3 --additional-ip 127.0.0.1")
		args = append(args, "--cert", certs.dir+"/s3.pem", "--key", certs.dir+"/s3-key.pem")
		endpoint = "https://" + address
		serverEnv = []string{"AWS_CA_BUNDLE=" + certs.dir + "/ca.pem"}
	}
	store.spawnOn(-1, rxtest.Path("out/tools/versitygw"), []string{"ROOT_ACCESS_KEY=test", "ROOT_SECRET_KEY=" + secret},
		append(args, "posix", store.dir)...)
	store.await("the S3 server is up", func() bool {
		conn, err := net.Dial("tcp", address)
		return err == nil && conn.Close() == nil
	})
	return "s3://models?region=us-east-1&use_path_style=true&endpoint=" + endpoint, serverEnv
}

// threadSeconds returns the CPU time of a process, without its children.
func threadSeconds(pid int) (seconds float64) {
	threads, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/schedstat", pid))
	for _, file := range threads {
		var nanos float64
		_, _ = fmt.Sscan(tail(file, 100), &nanos)
		seconds += nanos / 1e9
	}
	return seconds
}

// A bucketRegion has a real S3 server, one server, and nodes that reach the server only through a meter.
type bucketRegion struct {
	*region
	user   *folder
	meter  *meter
	agents []*os.Process
}

func newBucketRegion(t *testing.T, withTLS bool, server string, agents ...string) *bucketRegion {
	url, env := startRealS3(t, withTLS)
	r := &bucketRegion{region: newRegionOn(t, newNetwork(t, 1, regionRaft), server, nil, 1, 1,
		"--blobs", url+"&prefix=site/", "--min-heartbeat-ttl", "1m")}
	r.servers[0].env = env
	r.start()
	r.bootstrapACL()
	r.meter = newMeter(t, r.rpcServers()[1])
	r.user = newFolder(t, r.clientEnv(0)).with(server)

	modelServer, err := os.Executable()
	rxtest.Must(t, err)
	for i, program := range agents {
		name := fmt.Sprint("node", i)
		t.Cleanup(func() { removeTasks(t, r.path(name)) })
		intro := strings.Fields(r.run("node", "intro", "--role", "node"))
		env := []string{"RXVISION_INTRO_TOKEN=" + intro[len(intro)-1], "AWS_ACCESS_KEY_ID=", "AWS_SECRET_ACCESS_KEY="}
		agent, _ := r.spawnOn(-1, program, env, "agent", "--name", name, "--data-dir", r.path(name), "--tls-ca", "ca.pem",
			"--stop-tasks-on-exit", "--http-addr", freeAddr(t), "--server", r.meter.address, "--host-path", modelServer)
		r.agents = append(r.agents, agent)
	}
	r.await("the nodes have registered", func() bool {
		var nodes []struct{}
		return r.get(0, "/v1/nodes", &nodes) && len(nodes) == len(agents)
	})
	return r
}

// relayed returns the bytes between the nodes and the server since its last call.
func (r *bucketRegion) relayed() float64 { return r.meter.up.take() + r.meter.down.take() }

func (r *bucketRegion) randomFile(name string, size int64) string {
	f, err := os.Create(r.path(name))
	rxtest.Must(r.t, err)
	defer f.Close()
	_, err = io.CopyN(f, rand.Reader, size)
	rxtest.Must(r.t, err)
	return f.Name()
}

// fetchAndSave has each node fetch the model "large", and then save a checkpoint in the run "save".
func (r *bucketRegion) fetchAndSave(checkpointBytes int64) {
	program, err := os.Executable()
	rxtest.Must(r.t, err)
	r.user.run(0, "job run", write(r.t, "large.hcl", fmt.Sprintf(`job "large" {
  constraint { distinct_hosts = true }
  update {
    min_healthy_time  = "1ms"
    healthy_deadline  = "80s"
    progress_deadline = "90s"
  }
  group "g" {
    count = %d
    task "t" {
      driver = "exec"
      config {
        command = %q
        args    = [%q, "${RX_MODEL_HOST}:${RX_MODEL_PORT}"]
      }
      resources { memory = 512 }
      meta {
        rx_model          = "large"
        rx_model_protocol = "openai"
      }
    }
  }
}`, len(r.agents), program, modelServerCommand)))
	r.user.write("save.sh", fmt.Sprintf("head -c %d /dev/urandom >$(mktemp -p . XXXXXX.state)", checkpointBytes))
	r.user.run(0, fmt.Sprintf("run --name save --nodes %d -- sh save.sh", len(r.agents)))
}

// TestRealRunInBucket moves weights, data and checkpoints between a real S3 server and a node.
func TestRealRunInBucket(t *testing.T) {
	rxtest.Require(t, rxtest.Part("run"), rxtest.Root, rxtest.Programs("nft"))
	const size = 21 << 20
	old := rxtest.Path("out/tools/rxvision-0.3.0")
	for _, tc := range []struct {
		name, server, agent string
		withTLS             bool
	}{
		{"plain", binary, binary, false},
		{"private CA", binary, binary, true},
		{"old server", old, binary, false},
		{"old agent", binary, old, false},
	} {
		t.Run(tc.name, func(t *testing.T) {
			r := newBucketRegion(t, tc.withTLS, tc.server, tc.agent)
			r.user.run(0, "model push large", r.randomFile("m.gguf", size))
			r.fetchAndSave(size)
			rxtest.Must(t, os.Mkdir(r.path("data"), 0o755))
			r.randomFile("data/rows", size)
			r.user.run(0, "run --resume save --data "+r.path("data")+" -- sh -c", "cat *.state data/rows | wc -c").
				has(t, fmt.Sprint(2*size))

			relayed := r.relayed()
			if direct := tc.server == tc.agent; direct != (relayed < size/20) {
				t.Errorf("the server relayed %.0f bytes, with files of %d", relayed, size)
			}
		})
	}
}

// benchBucket compares the server's load with that of release 0.3.0, when three nodes fetch and save.
func benchBucket(t *testing.T, compare func(name string, ours, peers float64)) {
	if os.Geteuid() != 0 {
		t.Skip("isolated runs need root: run this test with sudo")
	}
	measure := func(t *testing.T, program string) map[string]float64 {
		r := newBucketRegion(t, false, program, program, program, program)
		figures := map[string]float64{}
		addCPU := func(step string, sign float64) {
			figures[step+"_server_cpu_seconds"] += sign * threadSeconds(r.servers[0].cmd.Process.Pid)
			for _, agent := range r.agents {
				figures[step+"_agents_cpu_seconds"] += sign * threadSeconds(agent.Pid)
			}
		}
		step := func(name string, do func()) {
			addCPU(name, -1)
			figures[name+"_seconds"] = seconds(do)
			addCPU(name, 1)
		}

		weights := r.randomFile("m.gguf", 256<<20)
		step("push", func() { r.user.run(0, "model push large", weights) })
		r.relayed()
		step("nodes", func() { r.fetchAndSave(128 << 20) })
		figures["relayed_bytes"] = r.relayed()
		return figures
	}
	compareWithRelease(t, "bucket_", compare, measure)
}
