package e2e

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/rxvision/rxvision/gateway/cache/redistest"
	"github.com/rxvision/rxvision/internal/blob/s3test"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/vault/vaulttest"
)

// oneHost is a network of one host, with a loopback address of its own.
type oneHost struct {
	network
	address string
}

func (h oneHost) ip(int) string         { return h.address }
func (h oneHost) advertised(int) string { return h.address }
func (oneHost) runOn(int, *exec.Cmd)    {}
func (oneHost) registerPID(int, int)    {}

// newVaultRegion prepares a region of one server whose certificates and keyring depend on Vault.
func newVaultRegion(t *testing.T, v *vaulttest.Server, ca string, flags ...string) *region {
	t.Helper()
	host := fmt.Sprintf("127.%d.%d.%d", 80+rand.N(170), rand.N(256), 1+rand.N(254))
	r := &region{t: t, dir: t.TempDir(), program: binary, net: oneHost{address: host}}
	root, err := os.ReadFile(ca)
	if err == nil {
		err = os.WriteFile(r.path("ca.pem"), root, 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
	s := &serverProcess{region: r, name: "s1", data: r.path("s1")}
	s.flags = append([]string{
		"--name", s.name, "--data-dir", s.data, "--acl=false", "--http-addr", fmt.Sprint(host, ":", regionHTTP),
		"--rpc-addr", fmt.Sprint(host, ":", regionRPC), "--raft-addr", fmt.Sprint(host, ":", regionRaft),
		"--tls-ca", "ca.pem", "--vault-addr", v.URL, "--vault-token-file", v.TokenFile("rxvision-server"),
		"--vault-pki", "rxvision-pki", "--keyring-transit-key", "rxvision-transit/keyring",
	}, flags...)
	r.servers = append(r.servers, s)
	r.finishSetup()
	return r
}

// bucketInVault starts an S3 server and stores its key at rxvision-kv/data/NAME. The flag is set by the first request
// with that key.
func bucketInVault(t *testing.T, v *vaulttest.Server, name string) (url string, used *atomic.Bool) {
	v.PutAt("rxvision-kv/data/"+name, map[string]any{"access_key": name, "secret_key": s3test.Secret})
	used = new(atomic.Bool)
	return s3test.StartWith(t, name, func(id, _ string) bool {
		used.CompareAndSwap(false, id == name)
		return id == name
	}), used
}

// redisInVault starts a Redis server with a certificate from Vault, and stores its password at rxvision-kv/data/redis.
func redisInVault(t *testing.T, v *vaulttest.Server) (url string) {
	const password = "for-gateways"
	v.PutAt("rxvision-kv/data/redis", map[string]any{"password": password})
	host := redistest.RandomHost()
	issued := v.Write("rxvision-pki/issue/https", map[string]any{"common_name": "localhost", "ip_sans": host}).Data
	pair := write(t, "redis.pem", fmt.Sprint(issued["certificate"], "\n", issued["private_key"]))
	server := redistest.Start(t, host, "--requirepass", password, "--tls-cert-file", pair, "--tls-key-file", pair,
		"--tls-auth-clients", "no", "--port", "0", "--tls-port", redistest.Port)
	return "rediss://" + server.Addr
}

// TestRegionOnVault serves a model in a region whose certificates come from Vault and last half a minute. No request
// may fail while they are replaced. Server and gateway then restart while Vault is sealed, and the snapshot is restored
// in a second region that shares only the transit key. The credentials of the buckets and of Redis come from Vault too.
func TestRegionOnVault(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	ort := ortLibrary(t)
	v := vaulttest.Start(t)
	ca := v.Setup()
	const shortLife = "--vault-pki-ttl=30s"
	models, _ := bucketInVault(t, v, "blobs")
	records, recorded := bucketInVault(t, v, "record")
	r := newVaultRegion(t, v, ca, shortLife, "--blobs", models, "--blobs-vault-secret", "rxvision-kv/data/blobs")
	server := r.servers[0]
	r.start()
	intro := strings.Fields(r.run("node", "intro"))
	r.spawn([]string{"RXVISION_INTRO_TOKEN=" + intro[len(intro)-1]}, append([]string{
		"agent", "--data-dir", r.path("agent"), "--tls-ca", "ca.pem", "--http-addr", freeAddr(t),
		"--stop-tasks-on-exit", "--ort-library", ort,
	}, r.rpcServers()...)...)
	address := freeAddr(t)
	gatewayFlags := append([]string{
		"gateway", "--name", "front", "--data-dir", r.path("gateway"), "--http-addr", address, "--acl=false",
		"--tls-ca", "ca.pem", "--vault-addr", v.URL, "--vault-token-file", v.TokenFile("rxvision-gateway"),
		"--vault-pki", "rxvision-pki", "--vault-pki-https",
		"--cache", redisInVault(t, v), "--cache-vault-secret", "rxvision-kv/data/redis",
		"--record-to", records, "--record-share", "1", "--record-vault-secret", "rxvision-kv/data/record",
	}, r.rpcServers()...)
	gateway, _ := r.spawnOn(-1, binary, nil, append(gatewayFlags, shortLife)...)
	r.await("the node is ready", func() bool {
		var nodes []struct{ Status string }
		return r.get(0, "/v1/nodes", &nodes) && len(nodes) == 1 && nodes[0].Status == "ready"
	})
	r.run("model", "push", "fashion", filepath.Join(root, "examples/fashion/fashion.onnx"))
	r.run("job", "run", filepath.Join(root, "jobs/examples/fashion.nomad.hcl"))
	r.nomad(0, 0, "var", "put", "app", "password=correct-horse")

	// Every request makes a new connection, and verifies the name of the Consul service.
	picture := tail(filepath.Join(root, "examples/fashion/images/0000-9.png"), 1<<20)
	roots := r.http.Transport.(*http.Transport).TLSClientConfig.RootCAs
	request := func(service, method, url, body, want string) (*x509.Certificate, error) {
		req, err := http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(body))
		if err != nil {
			return nil, err
		}
		req.Header.Set("Content-Type", "image/png")
		config := &tls.Config{RootCAs: roots, ServerName: service + ".service.consul"}
		resp, err := (&http.Transport{TLSClientConfig: config, DisableKeepAlives: true}).RoundTrip(req)
		if err != nil {
			return nil, err
		}
		defer resp.Body.Close()
		text, err := io.ReadAll(resp.Body)
		if err != nil {
			return nil, err
		}
		if !bytes.Contains(text, []byte(want)) {
			return nil, fmt.Errorf("%s: %s, %q", url, resp.Status, text)
		}
		return resp.TLS.PeerCertificates[0], nil
	}
	classify := func() (*x509.Certificate, error) {
		url := "https://" + address + "/v1/models/fashion/classify"
		return request("rxvision-gateway", http.MethodPost, url, picture, "Ankle boot")
	}
	readVariable := func() (*x509.Certificate, error) {
		return request("rxvision", http.MethodGet, r.url(0)+"/v1/var/app", "", "correct-horse")
	}
	succeeds := func(f func() (*x509.Certificate, error)) func() bool {
		return func() bool {
			_, err := f()
			return err == nil
		}
	}
	r.await("the model is served", succeeds(classify))

	// Each of these files is replaced under load.
	files := []string{"s1/vault/server.pem", "s1/vault/node-ca.pem", "gateway/vault/gateway.pem"}
	original := map[string]string{}
	for _, name := range files {
		original[name] = tail(r.path(name), 1<<20)
	}
	serials := map[string]bool{}
	requests := 0
	end := time.Now()
	if rxtest.InLongTier() { // outlast the certificates of node and worker, twice
		end = end.Add(70 * time.Second)
	}
	r.await("all certificates are replaced", func() bool {
		for _, f := range []func() (*x509.Certificate, error){classify, readVariable} {
			cert, err := f()
			if err != nil {
				t.Fatalf("request %d failed: %v", requests, err)
			}
			requests++
			serials[cert.SerialNumber.String()] = true
		}
		unchanged := func(name string) bool { return tail(r.path(name), 1<<20) == original[name] }
		return time.Now().After(end) && len(serials) >= 4 && !slices.ContainsFunc(files, unchanged)
	})
	t.Logf("%d requests saw %d certificates", requests, len(serials))

	// Restart with the default lifetime, so that the outage cannot outlast the certificates.
	restart := func() *output {
		server.kill()
		server.flags = slices.DeleteFunc(server.flags, func(flag string) bool { return flag == shortLife })
		if err := gateway.Kill(); err != nil {
			t.Fatal(err)
		}
		_, _ = gateway.Wait() // it was killed
		var out *output
		gateway, out = r.spawnOn(-1, binary, nil, gatewayFlags...)
		r.start()
		return out
	}
	out := restart()
	r.await("the certificates are renewed at the start", func() bool {
		return strings.Count(server.out.String()+out.String(), "certificate obtained") == len(files)
	})
	backup := r.path("backup.snap")
	r.nomad(0, 0, "operator", "snapshot", "save", backup)
	v.Seal()
	out = restart()
	r.await("the model is served without Vault", succeeds(classify))
	r.nomad(0, 1, "var", "get", "app").has(t, "503", "the key-encryption key is unavailable", "Vault is sealed")
	v.Unseal()
	r.await("the variable can be read again", succeeds(readVariable))
	if _, err := os.Stat(r.path("s1/keyring.key")); err == nil {
		t.Error("the server created a key file")
	}

	// The gateway started without its credentials. It obtains them now, each after its own random delay.
	r.await("the gateway has both credentials", func() bool {
		return strings.Count(out.String(), "credentials obtained") >= 2
	})
	job := strings.Replace(tail(filepath.Join(root, "jobs/examples/fashion.nomad.hcl"), 1<<20), "config {",
		"config {\nresponse_cache { enable = true }", 1)
	r.run("job", "run", write(t, "cached.nomad.hcl", job))
	r.await("Redis answers a request", func() bool {
		tensor := `{"inputs":[{"name":"images","shape":[1,1,28,28],"datatype":"FP32","data":[0` +
			strings.Repeat(",0", 28*28-1) + `]}]}`
		resp, err := r.http.Post("https://"+address+"/v2/models/fashion/infer", "application/json", strings.NewReader(tensor))
		if err != nil {
			t.Fatal(err)
		}
		defer resp.Body.Close()
		return strings.Contains(resp.Header.Get("Cache-Status"), "hit")
	})
	if err := gateway.Signal(os.Interrupt); err != nil {
		t.Fatal(err)
	}
	r.await("the gateway writes its records", recorded.Load)

	other := newVaultRegion(t, v, v.Setup("RXVISION_REGION=standby"), "--region", "standby")
	other.start()
	other.nomad(0, 1, "operator", "snapshot", "restore", backup).has(t, "was restored, but model files are missing")
	other.nomad(0, 0, "var", "get", "app").has(t, "correct-horse")
}
