package e2e

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/hashicorp/consul/api"

	"github.com/rxvision/rxvision/agent/enginetest"
	"github.com/rxvision/rxvision/agent/network/networktest"
	"github.com/rxvision/rxvision/internal/consul/consultest"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// bridgeJob serves its own name in bridge mode. Its arguments are the name, the namespace and the node's name.
const bridgeJob = `job %q {
  namespace = %q
  constraint {
    attribute = "${node.unique.name}"
    operator  = "%s"
    value     = "second"
  }
  group "g" {
    network {
      mode = "bridge"
      port "http" {
        to           = 80
        host_network = "lan"
      }
    }
    service {
      name     = "${JOB}"
      provider = "nomad"
      port     = "http"
    }
    service {
      name         = "${JOB}-direct"
      provider     = "nomad"
      port         = "http"
      address_mode = "alloc"
    }
    task "t" {
      driver = "exec"
      config {
        command = "/bin/sh"
        args    = ["-c", "echo $NOMAD_JOB_ID > index.html; exec busybox httpd -f -p $NOMAD_PORT_http"]
      }
    }
  }
}`

// runningAlloc waits until a job has a running allocation and returns its ID.
func (p *platform) runningAlloc(namespace, job string) (id string) {
	p.t.Helper()
	p.await(job+" runs", func() bool {
		var allocs []struct{ ID, ClientStatus string }
		p.get("/v1/job/"+job+"/allocations?namespace="+namespace, &allocs)
		for _, a := range allocs {
			if a.ClientStatus == "running" {
				id = a.ID
			}
		}
		return id != ""
	})
	return id
}

// fetchIn returns what the task t of a job gets from an address, or "unreachable".
func (p *platform) fetchIn(namespace, job, address string) string {
	p.t.Helper()
	r := p.command(rxtest.Nomad(p.t), "alloc", "exec", "-namespace", namespace, "-task", "t", "-i=false", "-t=false",
		p.runningAlloc(namespace, job), "sh", "-c", networktest.Fetch(address, 30))
	return strings.TrimSpace(r.text)
}

func (p *platform) awaitPage(namespace, job, address, page string) {
	p.t.Helper()
	p.await(fmt.Sprintf("%s gets %q from %s", job, page, address), func() bool {
		return p.fetchIn(namespace, job, address) == page
	})
}

// TestClosedNamespace runs two nodes on one machine. Each has its own bridge and firewall table.
func TestClosedNamespace(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	peer := networktest.NewPeer(t)
	lan := "lan,cidr=" + peer.NodeIP + "/32"
	p := newPlatform(t, "--host-network", lan)
	p.start()
	second := exec.Command(binary, "agent", "--name", "second", "--data-dir", t.TempDir(), "--server", p.addrs["rpc-addr"],
		"--http-addr", freeAddr(t), "--host-network", lan, "--stop-tasks-on-exit", "--task-users", "79000-79099")
	if err := second.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = second.Process.Signal(os.Interrupt)
		_ = second.Wait()
	})
	apply := func(code int, name, body string) result {
		return p.nomad(code, "namespace", "apply", write(t, "ns.hcl", fmt.Sprintf("name = %q\n%s", name, body)))
	}
	apply(1, "bank", `meta { rx_network = "shut" }`).has(t, `use "open" or "closed"`)
	apply(0, "bank", `meta { rx_network = "closed" }`)
	p.rxvision(0, "model", "deploy", "--namespace", "bank", "m", rxtest.Path("examples/fashion/fashion.onnx"))
	p.rxvision(0, "infer", "m", rxtest.Path("examples/fashion/images/0000-9.png")).has(t, "Ankle boot")
	const here, there = "!=", "="
	for _, j := range [][]any{
		{"vault", "bank", here}, {"clerk", "bank", there}, {"near", "default", here}, {"far", "default", there},
	} {
		p.nomad(0, "job", "run", "-detach", write(t, "job.hcl", fmt.Sprintf(bridgeJob, j...)))
	}
	public := p.serviceAddress("vault?namespace=bank")
	direct := p.serviceAddress("vault-direct?namespace=bank")
	p.page(public).has(t, "vault")
	p.page(direct).has(t, "vault")
	var alloc struct {
		NodeID        string
		NetworkStatus struct{ Address string }
	}
	p.get("/v1/allocation/"+p.runningAlloc("bank", "vault"), &alloc)
	if alloc.NetworkStatus.Address+":80" != direct {
		t.Errorf("the allocation has the address %q, but registers %s", alloc.NetworkStatus.Address, direct)
	}
	p.await("the node shows the policy", func() bool {
		return strings.Contains(p.nomad(0, "node", "status", "-verbose", alloc.NodeID).text, "closed namespaces bank")
	})

	p.awaitPage("bank", "clerk", public, "vault")
	p.awaitPage("bank", "vault", p.serviceAddress("far"), "far")
	p.awaitPage("default", "far", public, "unreachable")
	for _, job := range []string{"near", "far"} {
		for _, address := range []string{public, direct} {
			if got := p.fetchIn("default", job, address); got != "unreachable" {
				t.Errorf("%s got %q from %s", job, got, address)
			}
		}
	}
	if got := networktest.Shell(t, peer.Wrap(networktest.Fetch(public, 30))); got != "vault" {
		t.Errorf("a client outside the region got %q", got)
	}

	apply(0, "bank", "meta {\nrx_network = \"closed\"\nrx_network_allow = \"default\"\n}")
	p.awaitPage("default", "near", public, "vault")
	p.awaitPage("default", "far", public, "vault")

	// Host mode would get around the policy.
	withMode := func(namespace, mode string) string {
		return write(t, "job.hcl", strings.Replace(fmt.Sprintf(bridgeJob, "mode", namespace, here), "bridge", mode, 1))
	}
	p.nomad(1, "job", "run", withMode("bank", "host")).has(t, "cannot be protected in the closed namespace")
	code, text, err := send("PUT", p.http()+"/v1/namespace", nil,
		strings.NewReader(`{"Name": "default", "Capabilities": {"DisabledNetworkModes": ["host"]}}`))
	if code != 200 {
		t.Fatal(code, text, err)
	}
	p.nomad(1, "job", "run", withMode("default", "host")).has(t, `network mode "host" is not allowed`)
	p.nomad(1, "job", "plan", withMode("default", "cni/lab")).has(t, "network mode cni/lab is unavailable")
}

// meshJob has a service that serves its name behind Consul's built-in proxy. Its arguments are the name, the service's
// checks, the contents of the proxy block, and the path of the consul program.
const meshJob = `job %q {
  group "g" {
    update { min_healthy_time = "0s" }
    network { mode = "bridge" }
    service {
      name = "${NOMAD_JOB_NAME}"
      port = "9001"
      %s
      connect {
        sidecar_service {
          tags = ["proxy"]
          proxy {
            %s
          }
        }
        sidecar_task {
          driver         = "raw_exec"
          shutdown_delay = "0s"
          config {
            command = %q
            args    = ["connect", "proxy"]
          }
        }
      }
    }
    task "t" {
      driver = "exec"
      config {
        command = "/bin/sh"
        args    = ["-c", "echo $NOMAD_JOB_ID > index.html; exec busybox httpd -f -p 127.0.0.1:9001"]
      }
    }
  }
}`

// nativeJob has a task that speaks the mesh's protocol itself. Its argument is the path of the consul program.
const nativeJob = `job "native" {
  group "g" {
    network { mode = "bridge" }
    service {
      name = "native"
      port = "9002"
      connect { native = true }
    }
    task "t" {
      driver = "raw_exec"
      config {
        command = %q
        args    = ["connect", "proxy", "-service", "native", "-upstream", "api:7000"]
      }
    }
  }
}`

func TestServiceMesh(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	networktest.Require(t)
	c := consultest.New(t, "connect { enabled = true }", "ports { grpc = 8502 }", fmt.Sprintf(
		`acl { enabled = true, default_policy = "deny", tokens { initial_management = %q, agent = %[1]q } }`,
		consultest.RootToken))
	c.Start()
	consul := rxtest.Consul(t)
	p := newPlatform(t, "--consul-addr", c.Address, "--consul-token-file", write(t, "token", consultest.RootToken))
	p.env = []string{"PATH=" + filepath.Dir(consul) + ":" + os.Getenv("PATH")}
	p.start()
	intend := func(source string, action api.IntentionAction) {
		intention := &api.Intention{SourceName: source, DestinationName: "api", Action: action}
		if _, err := c.Connect().IntentionUpsert(intention, nil); err != nil {
			t.Fatal(err)
		}
	}
	intend("*", api.IntentionActionAllow)
	p.nomad(0, "job", "run", "-detach", write(t, "api.hcl", fmt.Sprintf(meshJob, "api", "",
		`config { handshake_timeout_ms = 60000 }`, consul)))
	p.nomad(0, "job", "run", "-detach", write(t, "web.hcl", fmt.Sprintf(meshJob, "web",
		"check {\ntype = \"http\"\npath = \"/up\"\nexpose = true\ninterval = \"1m\"\ntimeout = \"1s\"\n}",
		"upstreams {\ndestination_name = \"api\"\nlocal_bind_port = 7000\n}", consul)))
	p.nomad(0, "job", "run", "-detach", write(t, "native.hcl", fmt.Sprintf(nativeJob, consul)))

	p.awaitPage("default", "web", "$NOMAD_UPSTREAM_ADDR_api", "api")
	p.awaitPage("default", "native", "127.0.0.1:7000", "api")
	proxy := c.Await("api-sidecar-proxy",
		"[proxy] passing Connect Sidecar Aliasing=passing Connect Sidecar Listening=passing")[0].Service
	if proxy.Proxy.Config["handshake_timeout_ms"] != 60000.0 {
		t.Errorf("the proxy has the config %v", proxy.Proxy.Config)
	}
	if native := c.Await("native", "[] passing")[0].Service; !native.Connect.Native {
		t.Error("the service is not registered as native")
	}
	// Only Envoy serves exposed paths, so the check cannot pass here.
	web, _, err := c.Health().Service("web-sidecar-proxy", "", false, nil)
	if err != nil || len(web) != 1 {
		t.Fatal(web, err)
	}
	if paths := web[0].Service.Proxy.Expose.Paths; len(paths) != 1 || paths[0].Path != "/up" ||
		paths[0].LocalPathPort != 9001 || paths[0].ListenerPort == 0 {
		t.Errorf("the proxy exposes %+v", paths)
	}
	intend("web", api.IntentionActionDeny)
	p.awaitPage("default", "web", "$NOMAD_UPSTREAM_ADDR_api", "unreachable")
	p.awaitPage("default", "native", "127.0.0.1:7000", "api")

	// The proxy has a token for its own service, which is also in Envoy's bootstrap file. Other tasks have none.
	id := p.runningAlloc("default", "api")
	inTask := func(task, script string) result {
		return p.nomad(0, "alloc", "exec", "-task", task, "-i=false", "-t=false", id, "sh", "-c", script)
	}
	secret := inTask("connect-proxy-api", "cat secrets/si_token").text
	token, _, err := c.ACL().TokenReadSelf(&api.QueryOptions{Token: secret})
	if err != nil || len(token.Policies) > 0 || token.ServiceIdentities[0].ServiceName != "api" {
		t.Fatalf("got the token %+v, error %v", token, err)
	}
	inTask("connect-proxy-api", "cat secrets/envoy_bootstrap.json").has(t, secret, proxy.ID, "18502")
	inTask("t", `curl -s --noproxy "*" 127.0.0.1:18500/v1/agent/self; echo "token=$CONSUL_HTTP_TOKEN."`).
		has(t, "Permission denied", "token=.")
	// Consul's gRPC server greets a client with a SETTINGS frame, whose type is 4.
	inTask("t", `bash -c 'head -c 4 </dev/tcp/127.0.0.1/18502' | od -An -tx1`).matches(t, `00 00 .. 04`)

	// The job can be submitted as the API returns it, with its added task and port.
	exported := write(t, "api.json", p.nomad(0, "job", "inspect", "api").text)
	p.nomad(0, "job", "plan", "-json", exported).has(t, "1 ignore")

	p.nomad(0, "job", "stop", "-detach", "api")
	c.Await("api-sidecar-proxy")
	p.await("the token is deleted", func() bool {
		_, _, err := c.ACL().TokenReadSelf(&api.QueryOptions{Token: secret})
		return err != nil
	})
}

// envoyJob has a sidecar with many options and one gateway of each type. All of them use the default proxy.
const envoyJob = `job "envoy" {
  group "sidecar" {
    network {
      mode = "bridge"
      port "metrics" { to = 9102 }
      port "proxy" {
        to           = 21000
        host_network = "lan"
      }
    }
    service {
      name = "sidecar"
      connect {
        sidecar_service {
          port = "proxy"
          meta { owner = "${NOMAD_JOB_ID}" }
          disable_default_tcp_check = true
          proxy {
            local_service_address = "127.0.0.9"
            local_service_port    = 81
            config { envoy_prometheus_bind_addr = "0.0.0.0:${NOMAD_PORT_metrics}" }
            expose {
              path {
                path            = "/metrics"
                local_path_port = 82
                listener_port   = "metrics"
              }
            }
            upstreams {
              destination_name       = "db"
              datacenter             = "dc2"
              local_bind_socket_path = "/alloc/db.sock"
              local_bind_socket_mode = "0600"
              mesh_gateway { mode = "local" }
              config { connect_timeout_ms = 7 }
            }
          }
        }
      }
    }
  }
  group "ingress" {
    network { mode = "bridge" }
    service {
      name = "ingress"
      port = "8080"
      connect {
        gateway {
          proxy { connect_timeout = "2s" }
          ingress {
            listener {
              port = 8080
              service { name = "sidecar" }
            }
          }
        }
      }
    }
  }
  group "terminating" {
    network { mode = "bridge" }
    service {
      name = "terminating"
      connect {
        gateway {
          terminating {
            service {
              name = "outside"
              sni  = "outside.example"
            }
          }
        }
      }
    }
  }
  group "mesh" {
    network {
      port "wan" {}
    }
    service {
      name = "mesh"
      port = "wan"
      connect {
        gateway {
          mesh {}
        }
      }
    }
  }
}`

// TestEnvoyIsConfigured runs a stand-in for Envoy that prints its arguments and its bootstrap file. It cannot show that
// Envoy would forward any traffic.
func TestEnvoyIsConfigured(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	networktest.Require(t)
	e := enginetest.Start(t, enginetest.Docker)
	c := consultest.New(t, "connect { enabled = true }", "ports { grpc = 8502 }")
	c.Start()
	var self struct {
		XDS struct{ SupportedProxies struct{ Envoy []string } }
	}
	if _, err := c.Raw().Query("/v1/agent/self", &self, nil); err != nil {
		t.Fatal(err)
	}
	e.Build(t, enginetest.ImageSpec{
		Name:   "docker.io/envoyproxy/envoy:v" + self.XDS.SupportedProxies.Envoy[0],
		Files:  map[string]string{"envoy": "#!/bin/sh\necho \"$@\"; cat $2; echo end; exec sleep 600"},
		Config: map[string]any{"Entrypoint": []string{"/envoy"}, "StopSignal": "SIGKILL"},
	})
	p := newPlatform(t, "--consul-addr", c.Address, "--docker-host", e.Host, "--host-network", "lan,cidr="+e.HostIP+"/32")
	p.data = filepath.Join(e.Shared, "data")
	p.env = []string{"PATH=" + filepath.Dir(rxtest.Consul(t)) + ":" + os.Getenv("PATH")}
	p.start()
	job := strings.ReplaceAll(envoyJob, "connect {", "connect {\nsidecar_task { shutdown_delay = \"0s\" }")
	p.rxvision(0, "job", "run", "-detach", write(t, "envoy.hcl", job))

	registered := func(name string) (s *api.AgentService, encoded result) {
		p.await(name+" is registered", func() bool {
			if entries, _, _ := c.Health().Service(name, "", false, nil); len(entries) > 0 {
				s = entries[0].Service
			}
			return s != nil
		})
		text, _ := json.Marshal(s)
		return s, result{text: string(text)}
	}
	for _, x := range []struct {
		service, task           string
		registration, bootstrap []string
	}{
		{"sidecar-sidecar-proxy", "connect-proxy-sidecar", []string{
			`"Address":"` + e.HostIP, `"owner":"envoy"`, `"LocalServiceAddress":"127.0.0.9","LocalServicePort":81`,
			`"bind_port":21000`, `"ListenerPort":9102,"Path":"/metrics","LocalPathPort":82`, `"Datacenter":"dc2"`,
			`"LocalBindSocketPath":"/alloc/db.sock","LocalBindSocketMode":"0600"`, `"connect_timeout_ms":7`, `"local"`,
		}, []string{`"port_value": 18502`, `"port_value": 9102`}},
		{"ingress", "connect-ingress-ingress", []string{
			`"Kind":"ingress-gateway"`, `"connect_timeout_ms":2000`, `"default":{"Address":"0.0.0.0","Port":8080}`,
		}, []string{`"port_value": 18502`}},
		{"terminating", "connect-terminating-terminating", []string{`"Kind":"terminating-gateway"`}, nil},
		{"mesh", "connect-mesh-mesh", []string{`"Kind":"mesh-gateway"`}, []string{c.IP, `"port_value": 8502`}},
	} {
		s, registration := registered(x.service)
		registration.has(t, x.registration...)
		var log result
		p.await(x.task+" has printed its bootstrap file", func() bool {
			files, _ := filepath.Glob(filepath.Join(p.data, "agent/alloc/*/alloc/logs", x.task+".stdout.0"))
			log.text = tail(strings.Join(files, ""), 1<<20)
			return strings.HasSuffix(log.text, "end\n")
		})
		log.has(t, append(x.bootstrap, "-c /secrets/envoy_bootstrap.json -l info --concurrency 1", s.ID)...)
	}
	for name, want := range map[string]string{"ingress": `"Name":"sidecar"`, "terminating": `"SNI":"outside.example"`} {
		entry, _, err := c.ConfigEntries().Get(name+"-gateway", name, nil)
		if text, _ := json.Marshal(entry); err != nil || !strings.Contains(string(text), want) {
			t.Errorf("got the %s entry %s, error %v", name, text, err)
		}
	}
	exported := write(t, "envoy.json", p.nomad(0, "job", "inspect", "envoy").text)
	if plan := p.nomad(0, "job", "plan", "-json", exported); strings.Count(plan.text, "1 ignore") != 4 {
		t.Errorf("the exported job differs:\n%s", plan.text)
	}

	// This comes last, because the pinned nomad drops the block from an exported job.
	job = strings.Replace(job, "expose {", "transparent_proxy { outbound_port = 15002 }\nexpose {", 1)
	p.rxvision(0, "job", "run", "-detach", write(t, "transparent.hcl", job))
	p.await("the proxy is registered as transparent", func() bool {
		s, _ := registered("sidecar-sidecar-proxy")
		return s.Proxy.Mode == api.ProxyModeTransparent && s.Proxy.TransparentProxy.OutboundListenerPort == 15002
	})
}
