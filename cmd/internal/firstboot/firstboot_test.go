package firstboot

import (
	"bytes"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/rxvision/rxvision/internal/pki"
)

func contains(t *testing.T, text string, parts ...string) {
	t.Helper()
	for _, part := range parts {
		if !strings.Contains(text, part) {
			t.Errorf("missing %q in:\n%s", part, text)
		}
	}
}

func TestServersBootAtOnce(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	servers := []*machine{w.newServer(nil), w.newServer(nil), w.newServer(nil)}
	var wg sync.WaitGroup
	for _, m := range servers {
		wg.Go(func() {
			if err := m.run(t.Context(), false, 0); err != nil {
				t.Error(err)
			}
		})
	}
	wg.Wait()
	w.checkRegion(servers...)
	if len(w.tokens) != 3 || len(w.intros) != 2 {
		t.Errorf("got %d ACL tokens and %d introduction tokens, want 3 and 2", len(w.tokens), len(w.intros))
	}
}

func TestEachPoolHasItsToken(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	server := w.newServer(nil)
	server.boot()

	// A pool is added later, and its secret starts with a token for another pool.
	secrets := server.doc["secrets"].(Secrets)
	secrets.Pools = map[string]string{"bank": "agent-bank"}
	server.doc["secrets"] = secrets
	server.check(w.write("agent-bank", "", w.secret("agent").Value))
	server.renew()
	for secret, want := range map[string]string{"agent": "default", "agent-bank": "bank", "gateway": ""} {
		if got := w.intros[parseIntroduction(w.secret(secret).Value).ID].NodePool; got != want {
			t.Errorf("the secret %s admits to pool %q, want %q", secret, got, want)
		}
	}
}

// TestCrashIsRepaired crashes a server after each of its effects, before it learns the result. Then either the same
// server or another one must finish the region.
func TestCrashIsRepaired(t *testing.T) {
	t.Parallel()
	for _, same := range []bool{true, false} {
		t.Run(fmt.Sprint("same=", same), func(t *testing.T) {
			t.Parallel()
			for effects := 1; ; effects++ {
				w := newWorld(t)
				m := w.newServer(nil)
				if m.run(t.Context(), false, effects) == nil {
					if effects < 15 {
						t.Errorf("a first boot has only %d effects", effects-1)
					}
					return
				}
				if !same {
					m = w.newServer(nil)
				}
				m.boot()
				if w.checkRegion(m); t.Failed() {
					t.Fatalf("after a crash at effect %d", effects)
				}
			}
		})
	}
}

func TestRebootRestartsOnlyForNewSettings(t *testing.T) {
	t.Parallel()
	const restart = "restart rxvision-server.service"
	w := newWorld(t)
	m := w.newServer(nil)
	m.boot()
	certificate := m.read("server/server.pem")
	m.commands = nil
	m.boot()
	if slices.Contains(m.commands, restart) || m.read("server/server.pem") != certificate || len(w.intros) != 2 {
		t.Errorf("the second boot changed something: %q", m.commands)
	}

	m.doc["settings"].(map[string]any)["log-level"] = "debug"
	m.doc["names"] = []string{"api.example.com"}
	if m.run(t.Context(), false, 1) == nil { // after writing the settings
		t.Fatal("no crash")
	}
	m.boot()
	contains(t, m.read("server/10-boot.hcl"), `log_level = "debug"`)
	if !slices.Contains(m.commands, restart) || m.read("server/server.pem") == certificate {
		t.Errorf("new settings and names took no effect: %q", m.commands)
	}
}

func TestRenewal(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	server := w.newServer(nil)
	gateway := w.newMachine(RoleGateway, nil)
	server.boot()
	gateway.boot()
	server.commands = nil
	gateway.commands = nil
	renew := func(want string) {
		t.Helper()
		read := func() []string {
			return []string{
				server.read("server/server.pem"), server.read("server/node-ca.pem"),
				w.secret("agent").Value, gateway.read("gateway/intro.token"), gateway.read("gateway/https.pem"),
			}
		}
		before := read()
		server.renew()
		gateway.renew()
		var changed []string
		for i, text := range read() {
			if text != before[i] {
				changed = append(changed, []string{"server", "node-ca", "agent", "gateway", "https"}[i])
			}
		}
		if got := strings.Join(changed, " "); got != want {
			t.Errorf("after %s, renewed %q, want %q", w.ahead, got, want)
		}
	}
	w.advance(9 * day)
	renew("")
	w.advance(2 * day)
	renew("agent gateway https")
	server.doc["gateway_names"] = []string{"models.example.com"}
	renew("server gateway https") // the server has the browser CA
	w.advance(31 * day)
	renew("server node-ca agent gateway https")
	w.advance(400 * day)
	w.newMachine(RoleAgent, nil).waits("expired at")
	renew("server node-ca agent gateway https")
	w.checkRegion()
	if calls := slices.Concat(server.commands, gateway.commands); len(calls) > 0 {
		t.Errorf("renewals called systemctl: %q", calls)
	}

	certs, err := pki.ReadCerts(gateway.path("gateway/https.pem"))
	gateway.check(err)
	if _, err := pki.IdentityOf(certs[0]); !errors.Is(err, pki.ErrNoIdentity) {
		t.Errorf("the gateways' shared certificate has an identity: %v", err)
	}
	gateway.check(certs[0].VerifyHostname("models.example.com"))
}

func TestStandbyCreatesNothing(t *testing.T) {
	t.Parallel()
	w := newWorld(t)
	standby := w.newServer(map[string]any{"standby": "s3://backup", "site": "west"})
	standby.waits("secret server is empty")
	active := w.newServer(nil)
	if active.run(t.Context(), false, 1) == nil {
		t.Fatal("no crash")
	}
	standby.waits("the servers that create the region have not finished")
	if len(w.versions) != 1 || w.bootstrap != "" {
		t.Fatal("the standby wrote secrets or bootstrapped access control")
	}
	active.boot()
	standby.boot()
	w.checkRegion(active, standby)
}

func TestForeignStateIsKept(t *testing.T) {
	t.Parallel()
	for name, reason := range map[string]string{
		"ca":       "secret server is empty, but ca is not",
		"server":   "secret server was not written by first-boot",
		"operator": "secret operator holds the credentials of another region",
	} {
		w := newWorld(t)
		w.versions[name] = []string{"confidential"}
		m := w.newServer(nil)
		m.waits(reason)
		if len(w.versions[name]) != 1 || len(m.commands) > 0 || strings.Contains(m.logged(), "confidential") {
			t.Errorf("%s: the secret was replaced or logged, or the server was started", name)
		}
	}
	w := newWorld(t)
	w.bootstrap = "someone else's"
	w.newServer(nil).waits("access control was bootstrapped with another token")
}

func TestFilesArePrivate(t *testing.T) {
	t.Parallel()
	const group = 4242
	w := newWorld(t)
	for _, m := range []*machine{w.newServer(nil), w.newMachine(RoleAgent, nil), w.newMachine(RoleGateway, nil)} {
		dir := m.path(m.doc["role"].(string))
		m.check(os.MkdirAll(dir, 0o750))
		ownGroup := os.Chown(dir, -1, group) == nil // needs root
		m.boot()
		m.check(filepath.WalkDir(m.root, func(path string, d fs.DirEntry, err error) error {
			if err != nil || d.IsDir() {
				return err
			}
			out, err := exec.Command("stat", "--format", "%a %g", path).Output()
			mode, gid, _ := strings.Cut(strings.TrimSpace(string(out)), " ")
			if (mode == "640") == (d.Name() == "ca.pem") {
				t.Errorf("%s has mode %s", path, mode)
			}
			if ownGroup && filepath.Dir(path) == dir && gid != fmt.Sprint(group) {
				t.Errorf("%s has group %s, want that of its directory", path, gid)
			}
			return err
		}))
	}
}

func TestAgentWithFiles(t *testing.T) {
	t.Parallel()
	m := newWorld(t).newMachine(RoleAgent, nil)
	keys, err := newRegionKeys("global", m.now())
	m.check(err)
	m.check(writeFile(m.path("boot.json"), fmt.Sprintf(`{
		"role": "agent", "cluster": "lab", "address": "10.0.0.9", "servers": ["consul://rxvision", "fd00::1", "s1:1"],
		"secrets": {"ca": "file://%[1]s/ca", "agent": "file://%[1]s/token"},
		"settings": {"spot": true, "reserve_cpu": 2000, "meta": "rack=a"}
	}`, m.root), modePublic))
	m.waits("/ca is empty or does not exist")
	m.check(writeFile(m.root+"/ca", keys.CA, modePublic))
	m.check(writeFile(m.root+"/token", "rxi-1\n", modePublic))
	m.waits("every user of this host can read it")
	m.check(os.Chmod(m.root+"/token", 0o600))
	m.boot()
	settings := m.read("agent/10-boot.hcl")
	contains(t, settings, `server = ["consul://rxvision", "[fd00::1]:7647", "s1:1"]`, `address = "10.0.0.9"`,
		`spot = "true"`, `reserve_cpu = "2000"`, `meta = ["rack=a"]`)
	if strings.Contains(settings, "spot_provider") || m.read("agent/intro.token") != "rxi-1" {
		t.Errorf("wrong token, or settings of a cloud:\n%s", settings)
	}
}

func TestServersInConsul(t *testing.T) {
	t.Parallel()
	m := newWorld(t).newServer(nil)
	m.doc["servers"] = []string{"consul://rxvision"}
	m.boot()
	contains(t, m.read("server/10-boot.hcl"),
		`retry_join = ["consul://rxvision"]`, `bootstrap_expect = "3"`, `consul_register = "true"`)
}

// TestDataVolume runs the real blkid and mkfs.ext4 on a file.
func TestDataVolume(t *testing.T) {
	t.Setenv("PATH", os.Getenv("PATH")+":/usr/sbin:/sbin")
	m := newWorld(t).newServer(nil)
	m.doc["data_volume"] = "vol-1"
	device := filepath.Join(m.root, "vol-1")
	contents := func() []byte {
		data, err := os.ReadFile(device)
		m.check(err)
		return data
	}
	m.waits("the volume is not attached")

	partitioned := make([]byte, 8<<20)
	copy(partitioned[446:], []byte{0, 0, 0, 0, 0x83, 0, 0, 0, 0, 8, 0, 0, 0, 16, 0, 0})
	copy(partitioned[510:], []byte{0x55, 0xaa})
	m.check(os.WriteFile(device, partitioned, 0o600))
	m.waits("has partitions")
	if !bytes.Equal(contents(), partitioned) || len(m.commands) > 0 {
		t.Fatalf("a volume with partitions was changed or mounted: %q", m.commands)
	}

	// A new encrypted volume is not filled with zeros.
	m.check(os.WriteFile(device, bytes.Repeat([]byte("noise..."), 1<<20), 0o600))
	m.boot()
	if m.commands[1] != "start var-lib-rxvision-server.mount" {
		t.Errorf("the volume was not mounted first: %q", m.commands)
	}
	contains(t, m.read("../systemd/system/var-lib-rxvision-server.mount"),
		"What="+device, "Where="+m.root+"/var/lib/rxvision/server", "Type=ext4")
	formatted := contents()
	m.boot()
	if !bytes.Equal(contents(), formatted) {
		t.Error("the volume was formatted again")
	}
}

func TestFileHasOneWriter(t *testing.T) {
	t.Parallel()
	ref := fileScheme + filepath.Join(t.TempDir(), "secret")
	errs := make([]error, 20)
	var wg sync.WaitGroup
	for i := range errs {
		wg.Go(func() { errs[i] = files{}.WriteSecret(t.Context(), ref, "", rand.Text()) })
	}
	wg.Wait()
	others := slices.DeleteFunc(errs, func(err error) bool { return errors.Is(err, ErrConflict) })
	if len(others) != 1 || others[0] != nil {
		t.Errorf("results other than conflicts: %v; want one success", others)
	}
}

func TestInvalidDocuments(t *testing.T) {
	for text, want := range map[string][]string{
		`#!/bin/sh`:                 {"invalid JSON"},
		`{} {}`:                     {"text follows the object"},
		`{"rol": "agent"}`:          {`unknown field "rol"`},
		`{"settings": {"a": null}}`: {"use a string, a number"},
		`{"role": "client", "region": "A B", "names": ["a"]}`: {
			`role "client"`, "cluster is required", "region: ", "servers is required", "belong in the servers' document",
		},
		`{"role": "platform"}`: {"platform is required", "secrets.platform is required"},
		`{"role": "platform", "settings": {"a": 1},
		  "platform": {"hosts": [{"address": "a"}], "feast_projects": {"../a": 0, "b": 1, "c": 1}, "backup": "a\nb"}}`: {
			"want an IPv4 address", `"../a" = 0`, `"c" = 1`, "platform.backup", "platform.role_prefix", "platform has none",
		},
		`{"role": "server", "servers": ["a", "b:c"], "names": ["a b"], "address": "0.0.0.0", "group": "\n",
		  "settings": {"acl": false, "region": "x", "a b": 1}}`: {
			"servers has 2 entries", `servers: "b:c"`, "secrets.operator is required", `certificate name "a b"`,
			`address "0.0.0.0"`, "control character", "settings.acl", "settings.region", `"a b" is not the name`,
			"only agents belong",
		},
	} {
		_, err := Parse([]byte(text))
		contains(t, fmt.Sprint(err), want...)
	}
}

func TestDocumentedExample(t *testing.T) {
	page, err := os.ReadFile("../../../docs/operate/first-boot.md")
	if err != nil {
		t.Fatal(err)
	}
	_, example, _ := strings.Cut(string(page), "```json")
	example, _, _ = strings.Cut(example, "```")
	if _, err := Parse([]byte(example)); err != nil {
		t.Error(err)
	}
}
