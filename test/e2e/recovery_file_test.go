package e2e

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func (h *newHost) path(name string) string { return filepath.Join(h.root, name) }

// renumber stops the host's services, and gives it the address of another index.
func (h *newHost) renumber(index int) {
	for _, role := range []string{"agent", "gateway", "server"} {
		h.stop(role)
	}
	for _, step := range []string{
		"addr flush dev eth0", "addr add " + h.net.ip(index) + "/24 dev eth0", "route add default via " + h.net.net + ".254",
	} {
		rxtest.Must(h.t, h.net.ipCommand(strings.Fields("-n "+h.net.ns(h.index)+" "+step)...))
	}
}

// await repeats a command until its output contains a text.
func (h *newHost) await(line, want string) {
	h.t.Helper()
	rxtest.Await(h.t, line+" to print "+want, func() bool { return strings.Contains(h.try(line, "").text, want) })
}

// TestRecoveryFile moves a region to new addresses, and then restores it twice from a file that predates its keys.
func TestRecoveryFile(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	hosts := newHosts(t, 3)
	first, node, second := hosts[0], hosts[1], hosts[2]
	const (
		infer = "infer shop examples/fashion/images/0000-9.png"
		join  = `rxvision agent join \S+`
	)
	backup := "file://" + t.TempDir()
	file := filepath.Join(t.TempDir(), "recovery.json")
	restore := "server restore " + file

	printed := first.run(0, "server init --backup "+backup, "")
	first.try("doctor server", "").has(t, "is still on this server")
	rxtest.Must(t, os.Rename(printed.find(t, `/\S+/recovery.json`), file))
	node.run(0, printed.find(t, join), printed.find(t, joinToken))
	first.run(0, "model deploy shop examples/fashion/fashion.onnx", "")

	t.Run("mistakes change nothing", func(t *testing.T) {
		first.run(1, restore, "").has(t, "already has a server with data")
		second.run(1, "server restore go.mod", "").has(t, "not a whole recovery file")
		second.run(1, restore, "").has(t, "the old site is alive")
		second.run(1, "server init --backup "+backup, "").has(t, "holds another region")
		if got, _ := os.ReadDir(second.path("etc/rxvision")); len(got) != 3 {
			t.Errorf("the host has %v, want only the package's three directories", got)
		}
	})

	// Both hosts get new addresses, and the keyring gets a new key.
	first.run(0, "keyring create-key --dir "+first.root, "")
	keys := tail(first.path("keyring.key"), 1000) + "\n" + tail(first.path("etc/rxvision/server/keyring.key"), 1000)
	rxtest.Must(t, os.WriteFile(first.path("keyring.key"), []byte(keys), 0o600))
	setting := `keyring_key_file = "` + first.path("keyring.key") + `"`
	rxtest.Must(t, os.WriteFile(first.path("etc/rxvision/server/local.hcl"), []byte(setting), 0o600))
	first.renumber(10)
	node.renumber(11)
	first.run(1, "server --config "+first.path("etc/rxvision/server"), "").has(t, "run `rxvision server init`")
	node.run(0, first.run(0, "server init", "").find(t, join), "")
	first.await(infer, "Ankle boot")

	// A standby takes over from the living site, which then takes the region back.
	second.run(0, restore+" --standby", "")
	for _, h := range []*newHost{second, first} {
		printed = h.run(0, restore+" --yes", "")
		printed.has(t, "The last recovered write is index")
		node.run(0, printed.find(t, join), "")
		h.await(infer, "Ankle boot")
		h.await("recovery status", "Missing   nothing")
	}
	second.await("recovery status", "(standby)")
	restored := tail(second.path("etc/rxvision/server/setting.keyring_key_file"), 4000)
	if !strings.Contains(restored, strings.TrimSpace(keys)) {
		t.Error("the restored server lacks the keyring's new key")
	}

	// The replaced server joins the region again.
	share := first.run(1, "server token", "").find(t, `rxvision server init --blobs \S+`)
	first.run(0, strings.ReplaceAll(share, "'", ""), "")
	second.run(0, "server join "+first.net.ip(10), first.run(0, "server token", "").find(t, joinToken)).has(t, "2 servers")
}

// TestServersShareSettings turns the backup on in a region that has several servers.
func TestServersShareSettings(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	hosts := newHosts(t, 3)
	first, second, third := hosts[0], hosts[1], hosts[2]
	join := "server join " + first.net.ip(0)
	first.run(0, "server init --blobs file://"+t.TempDir()+"?shared=true", "")
	second.run(0, join, first.run(0, "server token", "").find(t, joinToken))

	backup := filepath.Join(t.TempDir(), "backup")
	setting := `backup = "file://` + backup + `"`
	rxtest.Must(t, os.WriteFile(first.path("etc/rxvision/server/local.hcl"), []byte(setting), 0o600))
	token := first.run(0, "server token", "").find(t, joinToken)
	third.run(1, join, token).has(t, "cannot reach the backup")

	first.run(0, "first-boot", "")
	first.await("recovery status", "has no backup")
	rxtest.Await(t, "the settings to arrive", func() bool {
		_, err := os.Stat(second.path("var/lib/rxvision/server/setup.received"))
		return err == nil
	})
	second.run(0, "first-boot", "") // as rxvision-setup.path does
	third.run(0, join, token)
	first.run(0, "recovery status", "")
}

// TestInitFromSnapshot brings back a region that has no backup.
func TestInitFromSnapshot(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	hosts := newHosts(t, 2)
	old, next := hosts[0], hosts[1]
	pin := old.run(0, "server init", "").find(t, `--ca-pin \w+`)
	old.run(0, "snapshot save "+old.path("state.snap"), "")
	shellIn(t, root, "cp -a "+old.path("etc/rxvision/secrets")+" "+next.path("etc/rxvision"))

	next.run(1, "server init", "").has(t, "but not its state")
	next.run(0, "server init --snapshot "+old.path("state.snap"), "").has(t, pin)
}
