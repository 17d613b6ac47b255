package e2e

import (
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// oneGroup is an Auto Scaling API with a single group, which has room for two instances.
type oneGroup struct {
	mu       sync.Mutex
	size     int
	running  []string
	launches int
}

func (g *oneGroup) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	g.mu.Lock()
	defer g.mu.Unlock()
	var result string
	action := r.FormValue("Action")
	switch action {
	case "SetDesiredCapacity":
		g.size, _ = strconv.Atoi(r.FormValue("DesiredCapacity"))
		for len(g.running) < g.size {
			g.launches++
			g.running = append(g.running, fmt.Sprint("i-", g.launches))
		}
	case "TerminateInstanceInAutoScalingGroup":
		g.size--
		g.running = slices.DeleteFunc(g.running, func(id string) bool { return id == r.FormValue("InstanceId") })
	case "DescribeAutoScalingGroups":
		result = g.describe()
	}
	fmt.Fprintf(w, "<%[1]sResponse><%[1]sResult>%s</%[1]sResult></%[1]sResponse>", action, result)
}

func (g *oneGroup) describe() string {
	var tags, instances string
	for key, value := range map[string]string{
		"cluster": "test", "node-pool": "default", "datacenter": "dc1", "instance-type": "small", "spot": "false",
		"price": "0.25", "cpu": "1000", "cores": "1", "memory": "1000", "disk": "1000", "gpus": "0",
		"pool-min-nodes": "0", "pool-max-nodes": "2", "pool-budget": "0",
	} {
		tags += fmt.Sprintf("<member><Key>rxvision:%s</Key><Value>%s</Value></member>", key, value)
	}
	for _, id := range g.running {
		instances += "<member><InstanceId>" + id + "</InstanceId><LifecycleState>InService</LifecycleState></member>"
	}
	return fmt.Sprintf(`<AutoScalingGroups><member><AutoScalingGroupName>small</AutoScalingGroupName>
<MinSize>0</MinSize><MaxSize>2</MaxSize><DesiredCapacity>%d</DesiredCapacity>
<NewInstancesProtectedFromScaleIn>true</NewInstancesProtectedFromScaleIn>
<Tags>%s</Tags><Instances>%s</Instances></member></AutoScalingGroups>`, g.size, tags, instances)
}

// is reports whether the group has launched that many instances, and still runs the given ones.
func (g *oneGroup) is(launches int, running ...string) bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.launches == launches && slices.Equal(g.running, running)
}

func (r *region) startAutoscaler(group *oneGroup, metrics string) (*os.Process, *output) {
	cloud := httptest.NewServer(group)
	r.t.Cleanup(cloud.Close)
	env := append(r.clientEnv(0), "NOMAD_TOKEN="+strings.TrimSpace(r.run("node", "autoscale", "token")),
		"AWS_ENDPOINT_URL="+cloud.URL, "AWS_REGION=eu-west-1", "AWS_ACCESS_KEY_ID=a", "AWS_SECRET_ACCESS_KEY=b")
	return r.spawnOn(-1, binary, env,
		"node", "autoscale", "--cloud", "aws", "--cluster", "test", "--idle-timeout", "5s", "--http-addr", metrics)
}

// bootInstance starts the agent of an instance.
func (r *region) bootInstance(id string) *os.Process {
	intro := strings.Fields(r.run("node", "intro"))
	agent, _ := r.spawnOn(-1, binary, []string{"RXVISION_INTRO_TOKEN=" + intro[len(intro)-1]}, append([]string{
		"agent", "--name", id, "--data-dir", r.path(id), "--tls-ca", "ca.pem", "--http-addr", freeAddr(r.t),
		"--stop-tasks-on-exit", "--raw-exec", "--docker-host", "none", "--podman-host", "none", "--consul-addr", "none",
		"--meta", "cloud.instance=" + id, "--meta", "cloud.group=small",
	}, r.rpcServers()...)...)
	return agent
}

// runSleeper submits a service that does nothing.
func (r *region) runSleeper(name, group string, memory int) {
	r.run("job", "run", "--detach", write(r.t, name+".nomad.hcl", fmt.Sprintf(`job %q {
  group "g" {
    %s
    task "t" {
      driver = "raw_exec"
      config {
        command = "/bin/sleep"
        args    = ["600"]
      }
      resources { memory = %d }
    }
  }
}`, name, group, memory)))
}

// TestNodeOnDemand takes a region from no nodes to one real agent and back, with the autoscaler's own token.
func TestNodeOnDemand(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	addresses := &loopbackHosts{prefix: fmt.Sprintf("127.228.%d.", os.Getpid()%256)}
	r := newRegionOn(t, addresses, binary, nil, 1, 1, "--min-heartbeat-ttl", "1m")
	r.start()
	r.bootstrapACL()
	group := new(oneGroup)
	metrics := freeAddr(t)
	autoscaler, _ := r.startAutoscaler(group, metrics)

	// One job fits the group and the other does not. The status explains both.
	for name, memory := range map[string]int{"fits": 64, "huge": 100 << 20} {
		r.runSleeper(name, "", memory)
	}
	r.await("an instance is launched", func() bool { return group.is(1, "i-1") })
	r.await("the status explains the waiting work", func() bool {
		var report struct{ Items map[string]string }
		if !r.get(0, "/v1/var/status?namespace=rxvision-autoscaler", &report) {
			return false
		}
		status := strings.Join(strings.Fields(r.run("node", "autoscale", "status")), " ")
		return strings.Contains(status, "default fits g 1 starting") && strings.Contains(status, "default huge g 1 unfit")
	})
	if err := autoscaler.Signal(syscall.SIGHUP); err != nil { // must not end it
		t.Fatal(err)
	}

	// The instance boots and runs the job.
	agent := r.bootInstance("i-1")
	r.await("the job runs", func() bool {
		var allocs []struct{ ClientStatus string }
		return r.get(0, "/v1/job/fits/allocations", &allocs) && len(allocs) == 1 && allocs[0].ClientStatus == "running"
	})
	var nodes []struct{ ID string }
	r.await("the node is listed", func() bool { return r.get(0, "/v1/nodes", &nodes) && len(nodes) == 1 })
	id := nodes[0].ID
	if enrolled := r.run("node", "enrolled"); !strings.Contains(enrolled, id) {
		t.Errorf("node %s is not enrolled:\n%s", id, enrolled)
	}
	change := map[string]any{"Meta": map[string]string{"cloud.instance": "i-2"}}
	status, body, err := r.call(http.MethodPut, 0, "/v1/client/metadata?node_id="+id, change)
	if err != nil || status != http.StatusBadRequest {
		t.Errorf("changing the node's instance: got status %d, %v: %s", status, err, body)
	}

	// The idle node is terminated and forgotten, although the other job still waits.
	r.run("job", "stop", "--detach", "fits")
	r.await("the instance is terminated", func() bool { return group.is(1) })
	if err := agent.Signal(os.Interrupt); err != nil {
		t.Fatal(err)
	}
	r.await("the node is purged", func() bool { return r.get(0, "/v1/nodes", &nodes) && len(nodes) == 0 })
	if enrolled := r.run("node", "enrolled"); strings.Contains(enrolled, id) {
		t.Errorf("node %s is still enrolled:\n%s", id, enrolled)
	}
	r.await("the metrics count the termination", func() bool {
		res, err := http.Get("http://" + metrics + "/metrics")
		if err != nil {
			return false
		}
		defer res.Body.Close()
		text, err := io.ReadAll(res.Body)
		const want = `rxvision_capacity_actions_total{action="terminate",result="ok"}`
		return err == nil && strings.Contains(string(text), want)
	})
}

// TestMoveToEmptyANode starts training on a second instance, because a port is taken on the first. Once the port is
// free, the autoscaler must move the training and terminate the second instance. No step may be lost or repeated.
func TestMoveToEmptyANode(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	r := newRegion(t, 1, 1, "--min-heartbeat-ttl", "1m")
	r.start()
	r.bootstrapACL()
	group := new(oneGroup)
	_, log := r.startAutoscaler(group, freeAddr(t))
	var allocs []struct{ ClientStatus string }

	const port = "network {\n port \"unused\" { static = 9999 }\n}\n"
	r.runSleeper("web", "", 64)
	r.runSleeper("blocker", port, 64)
	r.await("an instance is launched", func() bool { return group.is(1, "i-1") })
	r.bootInstance("i-1")
	r.await("both services are placed", func() bool { return r.get(0, "/v1/allocations", &allocs) && len(allocs) == 2 })

	r.run("job", "run", "--detach", checkpointJob(t, "raw_exec", port+`meta {
      rx_checkpoint    = "true"
      rx_movable       = "true"
      rx_preempt_grace = "15s"
    }`, `cd "$RX_CHECKPOINT_DIR"
step=0
[ -z "$RX_CHECKPOINT_PATH" ] || step=$(cat "$RX_CHECKPOINT_PATH")
save() { echo $step >next.tmp && mv next.tmp step-$step; }
trap 'stop=1' TERM INT
while [ -z "$stop" ]; do
  step=$((step + 1))
  echo $step >>$NOMAD_TASK_DIR/steps
  [ $step != 1 ] || save
  sleep 0.2
done
trap '' TERM INT
save
exit 143`))
	r.await("a second instance is launched", func() bool { return group.is(2, "i-1", "i-2") })
	r.bootInstance("i-2")
	steps := func(instance string) []string {
		return strings.Fields(awaitFile(r.await, r.path(instance+"/alloc/*/t/local/steps"), 1)[0])
	}
	r.await("the training is past its checkpoint", func() bool { return len(steps("i-2")) > 2 })

	r.run("job", "stop", "--detach", "blocker")
	resumedAt := steps("i-1")[0]
	r.await("the second instance is terminated", func() bool { return group.is(2, "i-1") })
	if want := strconv.Itoa(len(steps("i-2")) + 1); resumedAt != want {
		t.Errorf("the training resumed with step %s, want %s", resumedAt, want)
	}
	r.await("the service is listed", func() bool { return r.get(0, "/v1/job/web/allocations", &allocs) })
	if len(allocs) != 1 || allocs[0].ClientStatus != "running" {
		t.Errorf("the service has the allocations %v, want one that runs", allocs)
	}
	r.await("the log explains the move", func() bool { return strings.Contains(log.String(), "other nodes saves about") })
}
