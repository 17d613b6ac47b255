package e2e

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	consul "github.com/hashicorp/consul/api"
	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/internal/consul/consultest"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// The task reads its variable with its default identity, and copies the result to its log whenever it changes.
const variableJob = `job "reader" {
  group "g" {
    task "t" {
      driver = "raw_exec"
      identity { file = true }
      config {
        command = "sh"
        args = ["-c", <<EOF
cd secrets
get() { curl -sS --unix-socket api.sock -H "X-Nomad-Token: $(cat nomad_token)" "localhost/v1/$1"; echo; }
get var/other
get jobs
while :; do get var/nomad/jobs/reader; sleep 0.2; done | stdbuf -oL uniq
EOF
        ]
      }
    }
  }
}`

// TestVariablesInARegion follows a variable through a task, a key rotation, the loss of the leader and a restore in
// another region.
func TestVariablesInARegion(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	const secret = "correct-horse-battery"
	r := newRegion(t, 3, 3, "--min-heartbeat-ttl", "5m")
	r.start()
	r.bootstrapACL()
	intro := strings.Fields(r.run("node", "intro"))
	args := []string{
		"agent", "--data-dir", r.path("agent"), "--tls-ca", "ca.pem", "--http-addr", freeAddr(t), "--raw-exec",
		"--stop-tasks-on-exit",
	}
	for i := range r.servers {
		args = append(args, "--server", net.JoinHostPort(r.net.ip(i), fmt.Sprint(regionRPC)))
	}
	r.spawn([]string{"RXVISION_INTRO_TOKEN=" + intro[len(intro)-1]}, args...)
	r.nomad(0, 0, "var", "put", "nomad/jobs/reader", "password="+secret)
	r.nomad(1, 0, "var", "put", "other", "a=b")
	r.nomad(2, 0, "acl", "policy", "apply", "-namespace", "default", "-job", "reader", "jobs",
		write(t, "policy.hcl", `namespace "default" { capabilities = ["list-jobs"] }`))
	r.nomad(0, 0, "job", "run", "-detach", write(t, "reader.nomad.hcl", variableJob))
	awaitLog := func(want string) (log result) {
		t.Helper()
		r.await("the task logs "+want, func() bool {
			if files, _ := filepath.Glob(r.path("agent/alloc/*/alloc/logs/t.stdout.0")); len(files) == 1 {
				log.text = tail(files[0], 1<<20)
			}
			return strings.Contains(log.text, want)
		})
		return log
	}
	awaitLog(secret).has(t, "Permission denied: this needs", `"ID":"reader"`)

	var short, long nomad.Variable
	lock := func(server int, path string, in any, out *nomad.Variable) int {
		status, body, _ := r.call(http.MethodPut, server, "/v1/var/"+path, in)
		_ = json.Unmarshal(body, out) // an error is plain text
		return status
	}
	r.nomad(0, 0, "operator", "root", "keyring", "rotate")
	leader := r.leader()
	survivor := (leader + 1) % len(r.servers)
	lock(survivor, "long?lock-acquire", nomad.Variable{Lock: &nomad.VariableLock{TTL: "1h"}}, &long)
	lock(survivor, "short?lock-acquire", nomad.Variable{Lock: &nomad.VariableLock{TTL: "2s", LockDelay: "1s"}}, &short)
	r.servers[leader].kill()
	r.await("the short lock expires", func() bool {
		return lock(survivor, "short?lock-acquire", struct{}{}, &short) == http.StatusOK
	})
	if taken := lock(survivor, "long?lock-acquire", struct{}{}, new(nomad.Variable)); taken != http.StatusConflict {
		t.Errorf("acquiring a held lock after the election: status %d", taken)
	}
	if renewed := lock(survivor, "long?lock-renew", long, &long); renewed != http.StatusOK {
		t.Errorf("renewing a lock after the election: status %d", renewed)
	}
	r.nomad(survivor, 0, "var", "put", "-force", "nomad/jobs/reader", "password="+secret+"-staple")
	awaitLog(secret + "-staple")

	err := filepath.WalkDir(r.servers[survivor].data, func(path string, d fs.DirEntry, err error) error {
		if data, _ := os.ReadFile(path); bytes.Contains(data, []byte(secret)) {
			t.Errorf("%s contains the secret", path)
		}
		return err
	})
	if err != nil {
		t.Error(err)
	}

	backup := r.path("backup.snap")
	r.nomad(survivor, 0, "job", "stop", "-detach", "reader")
	r.nomad(survivor, 0, "operator", "snapshot", "save", backup)
	other := newRegion(t, 1, 1, "--acl=false")
	other.start()
	other.nomad(0, 1, "operator", "snapshot", "restore", backup).has(t,
		"the snapshot was not restored", "add the missing key to the file in --keyring-key-file")
	other.servers[0].kill()
	keys := tail(other.path("keyring.key"), 100) + "\n" + tail(r.path("keyring.key"), 100)
	if err := os.WriteFile(other.path("keyring.key"), []byte(keys), 0o600); err != nil {
		t.Fatal(err)
	}
	other.start()
	other.nomad(0, 0, "operator", "snapshot", "restore", backup)
	other.nomad(0, 0, "var", "get", "nomad/jobs/reader").has(t, secret+"-staple")
}

const consulIdentityJob = `job "shop" {
  group "g" {
    service {
      name = "${JOB}"
      identity {
        aud = ["consul.io"]
        ttl = "1h"
      }
    }
    service {
      name = "wrong-audience"
      identity { aud = ["other"] }
    }
    task "t" {
      driver = "raw_exec"
      identity {
        name = "consul_default"
        aud  = ["consul.io"]
        ttl  = "1h"
      }
      template {
        destination = "local/seen"
        data        = "[{{ range ls \"private\" }}{{ .Key }} {{ end }}{{ range services }}{{ .Name }} {{ end }}]"
        change_mode = "noop"
      }
      config {
        command = "sh"
        args = ["-c", <<EOF
cd secrets
curl -sS --unix-socket api.sock -H "X-Nomad-Token: guess" localhost/v1/jobs
test "$CONSUL_HTTP_TOKEN" = "$(cat consul_token)" && echo " $CONSUL_HTTP_TOKEN"
exec sleep 600
EOF
        ]
      }
    }
  }
}`

// TestConsulAcceptsIdentities logs a service and a task in to a real Consul, which fetches the region's keys.
func TestConsulAcceptsIdentities(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	c := consultest.New(t, fmt.Sprintf(
		`acl { enabled = true, default_policy = "deny", tokens { initial_management = %q, agent = %[1]q } }`,
		consultest.RootToken))
	c.Start()
	p := newPlatform(t, "--consul-addr", c.Address, "--consul-token-file", write(t, "token", consultest.RootToken))
	p.start()
	must := func(_, _ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	must(c.ACL().AuthMethodCreate(&consul.ACLAuthMethod{Name: "nomad-workloads", Type: "jwt", Config: map[string]any{
		"JWKSURL": p.http() + "/.well-known/jwks.json", "BoundAudiences": []string{"consul.io"},
		"ClaimMappings": map[string]string{"nomad_service": "service", "nomad_task": "task"},
	}}, nil))
	for claim, name := range map[string]string{"service": "${value.service}", "task": "task-${value.task}"} {
		must(c.ACL().BindingRuleCreate(&consul.ACLBindingRule{
			AuthMethod: "nomad-workloads", BindType: consul.BindingRuleBindTypeService, BindName: name,
			Selector: fmt.Sprintf("%q in value", claim),
		}, nil))
	}
	logins := func() (names map[string]bool) {
		tokens, _, err := c.ACL().TokenList(nil)
		must(nil, nil, err)
		names = map[string]bool{}
		for _, token := range tokens {
			for _, id := range token.ServiceIdentities {
				names[id.ServiceName] = true
			}
		}
		return names
	}
	_, err := c.KV().Put(&consul.KVPair{Key: "private/only-for-the-agent"}, nil)
	must(nil, nil, err)
	p.rxvision(0, "job", "run", "--detach", write(t, "shop.nomad.hcl", consulIdentityJob))
	c.Await("shop", "[] passing")
	var log []string
	p.await("the task has a token", func() bool {
		log = strings.Fields(p.command(rxtest.Nomad(t), "alloc", "logs", "-job", "shop").text)
		return len(log) == 5 && strings.Join(log[:4], " ") == "ACL token not found" // although dev has no ACLs
	})
	token, _, err := c.ACL().TokenReadSelf(&consul.QueryOptions{Token: log[4]})
	if err != nil || token.ServiceIdentities[0].ServiceName != "task-t" || !logins()["shop"] {
		t.Errorf("the task has the token %+v, %v; all logins: %v", token, err, logins())
	}
	p.await("the failed login is reported", func() bool {
		_, body, _ := send(http.MethodGet, p.http()+"/v1/job/shop/allocations", nil, nil)
		return strings.Contains(body, "check the audience, keys and binding rules")
	})
	c.Await("wrong-audience")

	// The template reads with the task's login, which covers services but no keys. A restart replaces that login.
	alloc := p.runningAlloc("default", "shop")
	awaitSeen := func(want string) {
		t.Helper()
		p.await("the template has rendered "+want, func() bool {
			_, body, _ := send(http.MethodGet, p.http()+"/v1/client/fs/cat/"+alloc+"?path=t/local/seen", nil, nil)
			return body == want
		})
	}
	awaitSeen("[consul shop ]")
	p.nomad(0, "alloc", "restart", alloc)
	p.await("the first token is revoked", func() bool {
		_, _, err := c.ACL().TokenReadSelf(&consul.QueryOptions{Token: log[4]})
		return err != nil
	})
	must(nil, nil, c.Agent().ServiceRegister(&consul.AgentServiceRegistration{Name: "till"}))
	awaitSeen("[consul shop till ]")

	p.nomad(0, "job", "stop", "-detach", "shop")
	c.Await("shop")
	p.await("the tokens are revoked", func() bool { return len(logins()) == 0 })
}

// jwtClaims returns the claims of a token without verifying it.
func jwtClaims(t *testing.T, token string) (claims map[string]any) {
	t.Helper()
	parts := strings.Split(token, ".")
	if len(parts) != 3 {
		t.Fatalf("%q is not a JWT", token)
	}
	payload, err := base64.RawURLEncoding.DecodeString(parts[1])
	if err != nil || json.Unmarshal(payload, &claims) != nil {
		t.Fatalf("%q has an invalid payload", token)
	}
	return claims
}
