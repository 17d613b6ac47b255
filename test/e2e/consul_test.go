package e2e

import (
	"fmt"
	"strings"
	"syscall"
	"testing"

	"github.com/rxvision/rxvision/agent/enginetest"
	"github.com/rxvision/rxvision/internal/consul/consultest"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// consulJob is a job whose services use the default provider, Consul. The format arguments are a release, a tag and
// extra blocks.
const consulJob = `
job "shop" {
  group "web" {
    update {
      canary           = 1
      min_healthy_time = "100ms"
    }
    network {
      port "http" {}
    }
    service {
      port        = "http"
      address     = "${node.datacenter}.example"
      tags        = [%[2]q]
      canary_tags = ["canary"]
      meta {
        role = "${attr.kernel.name}:${NOMAD_PORT_http}"
      }
      canary_meta {
        role = "canary"
      }
      tagged_addresses {
        wan   = "192.0.2.1"
        proxy = "192.0.2.2:443"
      }
      %[3]s
    }
    task "server" {
      driver = "raw_exec"
      config {
        command = "/bin/sh"
        args    = ["-c", "touch local/up; exec sleep 60%[1]d"]
      }
      resources {
        cpu    = 20
        memory = 256
      }
    }
  }
}`

// consulExtras has fields that are newer than the pinned nomad CLI. It also has enable_tag_override, which the
// updates must lack: with it, Consul's periodic sync may replace new tags by those in its catalog.
const consulExtras = `
enable_tag_override = true
weights {
  passing = 5
  warning = 2
}
check {
  name     = "up"
  notes    = "ask the shop team"
  type     = "script"
  task     = "server"
  command  = "test"
  args     = ["-e", "${NOMAD_TASK_DIR}/up"]
  interval = "1s"
  timeout  = "1m"
}`

func TestConsulServices(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	c := consultest.New(t)
	p := newPlatform(t, "--consul-addr", c.Address)
	p.start()
	job := func(release int, tag, extras string) string {
		return write(t, "shop.nomad.hcl", fmt.Sprintf(consulJob, release, tag, extras))
	}
	awaitDeployment := func(version int, status string) {
		t.Helper()
		p.await("the deployment is "+status, func() bool {
			var d struct {
				JobVersion int
				Status     string
				TaskGroups map[string]struct{ HealthyAllocs int }
			}
			p.get("/v1/job/shop/deployment", &d)
			return d.JobVersion == version && d.Status == status && d.TaskGroups["web"].HealthyAllocs == 1
		})
	}

	// The job waits until Consul appears.
	p.nomad(1, "job", "plan", job(1, "old", "")).has(t, "no Consul agent on the node")
	p.rxvision(0, "job", "run", "-detach", job(1, "old", consulExtras))
	c.Start()
	awaitDeployment(0, "successful")
	entry := c.Await("shop-web", "[old] passing up=passing")[0]
	s := entry.Service
	got := fmt.Sprintln(s.Address, s.Meta["role"], s.Weights, s.TaggedAddresses, s.EnableTagOverride)
	const format = "dc1.example linux:%d {5 2} map[proxy:{192.0.2.2 443} wan:{192.0.2.1 %[1]d}] true\n"
	if want := fmt.Sprintf(format, s.Port); got != want || s.Port == 0 {
		t.Errorf("got %s, want %s", got, want)
	}
	for _, check := range entry.Checks {
		if check.Name == "up" && check.Notes != "ask the shop team" {
			t.Errorf("the check has the notes %q", check.Notes)
		}
	}
	p.nomad(0, "service", "list").has(t, "No service registrations found")

	// An in-place update keeps the registration, even if the agent crashes.
	killed := false
	for pid, command := range p.processes() {
		if strings.Contains(command, " agent --data-dir") {
			killed = syscall.Kill(pid, syscall.SIGKILL) == nil
		}
	}
	if !killed {
		t.Fatalf("no agent among %v", p.processes())
	}
	p.nomad(0, "job", "run", "-detach", job(1, "live", ""))
	awaitDeployment(1, "successful")
	if updated := c.Await("shop-web", "[live] passing")[0].Service; updated.CreateIndex != s.CreateIndex {
		t.Errorf("the service was replaced: %+v, was %+v", updated, s)
	}

	// A canary gets the regular tags and metadata when it is promoted.
	p.nomad(0, "job", "run", "-detach", job(2, "new", ""))
	for _, e := range c.Await("shop-web", "[live] passing", "[canary] passing") {
		if (e.Service.Tags[0] == "canary") != (e.Service.Meta["role"] == "canary") {
			t.Errorf("the instance with tags %v has the metadata %v", e.Service.Tags, e.Service.Meta)
		}
	}
	awaitDeployment(2, "running")
	p.nomad(0, "job", "promote", "-detach", "shop")
	c.Await("shop-web", "[new] passing")

	if err := p.interrupt(); err != nil {
		t.Fatal(err)
	}
	c.Await("shop-web")
}

// consulContainerJob maps its port with the legacy port_map block. The format arguments are the image and the container
// network.
const consulContainerJob = `
job "cache" {
  update {
    min_healthy_time = "100ms"
  }
  group "g" {
    task "t" {
      driver         = "docker"
      shutdown_delay = "1h"
      config {
        image        = %q
        command      = "httpd"
        args         = ["-f", "-p", "8080"]
        network_mode = %q
        port_map {
          http = 8080
        }
      }
      resources {
        network {
          port "http" {}
        }
      }
      service {
        name = "cache"
        port = "http"
        tags = ["${NOMAD_PORT_http}"]
        check {
          name     = "inside"
          type     = "script"
          command  = "pidof"
          args     = ["httpd"]
          interval = "1s"
          timeout  = "1m"
        }
      }
      service {
        name         = "builtin"
        provider     = "nomad"
        address_mode = "driver"
        port         = 9090
      }
    }
  }
}`

func TestConsulContainerAddress(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	c := consultest.New(t)
	c.Start()
	e := enginetest.Start(t, enginetest.Docker)
	create := e.Command("docker", "network", "create", "--subnet", "203.0.113.0/24", "routed")
	if out, err := create.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	p := newPlatform(t, "--consul-addr", c.Address, "--docker-host", e.Host)
	p.start()
	job := write(t, "cache.nomad.hcl", fmt.Sprintf(consulContainerJob, enginetest.Image, "routed"))
	p.nomad(0, "job", "run", "-detach", job)
	if s := c.Await("cache", "[8080] passing inside=passing")[0].Service; s.Address != "203.0.113.2" || s.Port != 8080 {
		t.Errorf("registered %s:%d, want the container's address and port", s.Address, s.Port)
	}
	p.await("the built-in registry has the container's address", func() bool {
		return strings.Contains(p.nomad(0, "service", "info", "builtin").text, "203.0.113.2:9090")
	})

	p.nomad(0, "job", "stop", "-detach", "cache")
	c.Await("cache")
	containers := e.Containers(t)
	if len(containers) != 1 {
		t.Fatalf("got %d containers during the shutdown delay, want 1", len(containers))
	}
	e.Call(t, "POST", "/containers/"+containers[0]+"/kill", nil)
}
