package e2e

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestPromoteAndReturn loses a site, promotes its standby, lets the old site return as a standby, and switches back.
func TestPromoteAndReturn(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	b := newBackup(t)
	hookLog := filepath.Join(t.TempDir(), "hook.log")
	hook := write(t, "hook", fmt.Sprintf("#!/bin/sh\n[ -e %[1]s ] || { touch %[1]s; exit 1; }\n"+
		"echo \"$PROMOTED_SITE $PROMOTED_EPOCH $PROMOTED_HTTP_ADDR\" >%[1]s\n", hookLog))
	if err := os.Chmod(hook, 0o700); err != nil {
		t.Fatal(err)
	}
	east := b.site("east", "backup", 1, "--backup-snapshot-interval", "4s")[0].start()
	west := b.site("west", "standby", 1, "--promote-hook", hook, "--fencing", "strict")[0].start()
	east.write("first")
	west.awaitJob("first")
	west.nomad(0, "job", "status").has(t, "first")
	west.nomad(0, "job", "status", "first").matches(t, `^ID += first`)
	if err := west.tryWrite("refused"); err == nil || !strings.Contains(err.Error(), "this server is a standby") {
		t.Errorf("write at a standby: %v", err)
	}
	east.write("second")
	written := east.awaitStatus("it responds", func(recoveryStatus) bool { return true }).Index
	west.awaitStatus("the hashes match", func(s recoveryStatus) bool { return s.Verified >= written })
	east.awaitShipped()
	east.rxvision(-1, "recovery", "status").matches(t, `^Site +east \(active\)`, `^Epoch +1, held by site east, manual`,
		`^Lag +[\d.]+ s, \d+ entries, \d+`)
	west.rxvision(-1, "recovery", "status").matches(t, `^Site +west \(standby\)`)

	t.Log("losing east")
	east.kill()
	west.rxvision(1, "recovery", "promote").has(t, "nothing has changed", "--old-site-stopped")
	west.rxvision(0, "recovery", "promote", "--old-site-stopped").has(t, "site west is active, in epoch 2")
	west.write("third")
	west.rxvision(0, "recovery", "promote").has(t, "already active")
	west.nomad(0, "server", "members").has(t, "west1")
	b.await("the hook has succeeded at its second attempt", func() bool {
		text, _ := os.ReadFile(hookLog)
		return string(text) == "west 2 "+west.http+"\n"
	})

	t.Log("restarting both sites")
	west.kill()
	west.start().write("fourth")
	east.start().awaitJob("fourth")
	if east.tryWrite("refused") == nil {
		t.Error("the old site accepted a write")
	}

	t.Log("switching back while west is alive")
	east.rxvision(0, "recovery", "promote").has(t, "site east is active, in epoch 3")
	if west.tryWrite("refused") == nil {
		t.Error("the old site accepted a write")
	}
	east.write("fifth")
	for _, job := range []string{"first", "second", "third", "fourth", "fifth"} {
		east.awaitJob(job)
		west.awaitJob(job)
	}

	t.Log("starting an empty server on the same bucket")
	empty := b.site("east", "backup", 1)[0].start()
	if err := empty.cmd.Wait(); err == nil || !strings.Contains(empty.out.String(), "replace --backup with --standby") {
		t.Errorf("a new region started on another's backup: %v\n%s", err, empty.out)
	}
}

// TestPromoteThreeServers checks that a follower ships, and that a site's other standbys join the promoted one.
func TestPromoteThreeServers(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	b := newBackup(t)
	east := b.site("east", "backup", 3, "--backup-mode", "sync")
	west := b.site("west", "standby", 3)
	for _, s := range append(east, west...) {
		s.start()
	}
	east[0].write("first")
	b.await("a follower ships", func() bool {
		var leader string
		var status recoveryStatus
		if !east[0].get("/v1/status/leader", &leader) || !east[0].get("/v1/operator/recovery", &status) {
			return false
		}
		return slices.ContainsFunc(east, func(s *siteServer) bool {
			return s.name == status.Shipper && leader != "" && leader != s.raft
		})
	})
	for _, s := range east {
		s.write("through-" + s.name)
	}
	for _, s := range east {
		s.kill()
	}
	west[1].awaitJob("first")
	west[1].rxvision(0, "recovery", "promote", "--old-site-stopped")
	for _, s := range west {
		s.write("through-" + s.name)
		for _, old := range east {
			s.awaitJob("through-" + old.name)
		}
	}
	b.await("all three servers vote", func() bool {
		var health struct{ Voters []string }
		return west[0].get("/v1/operator/autopilot/health", &health) && len(health.Voters) == 3
	})
	west[1].kill()
	west[0].write("last")
	west[0].awaitShipped()
}

// TestPointInTime undoes a bad change, and then undoes the restore.
func TestPointInTime(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	b := newBackup(t)
	east := b.site("east", "backup", 1)[0].start()
	west := b.site("west", "standby", 1)[0].start()
	east.write("ready")
	west.awaitJob("ready")
	east.write("precious")
	b.await("a variable is stored", func() bool {
		return east.nomad(-1, "var", "put", "db/login", "password=hunter2").code == 0
	})
	good := time.Now().Format(time.RFC3339Nano)
	east.nomad(0, "job", "stop", "-purge", "-detach", "precious")
	east.write("later")
	bad := time.Now().Format(time.RFC3339Nano)
	east.awaitShipped()

	log := east.rxvision(0, "recovery", "log", "--at", good)
	log.matches(t, `RegisterJob +default/precious$`, `PutVariable +default/db/login$`)
	purge := regexp.MustCompile(`(?m)^(\d+) .* DeregisterJob +default/precious \(purge\)$`).FindStringSubmatch(log.text)
	if purge == nil || strings.Contains(log.text, "hunter2") {
		t.Fatalf("the log lacks the purge, or shows a secret:\n%s", log.text)
	}
	file := filepath.Join(t.TempDir(), "before.snap")
	east.rxvision(0, "recovery", "restore", "--before-index", purge[1], "--output", file)
	east.nomad(0, "operator", "snapshot", "inspect", file)
	east.rxvision(1, "recovery", "restore", "--at", "24h").has(t, "does not reach back that far")
	east.rxvision(1, "recovery", "restore").has(t, "either --at or --before-index")
	if east.has("precious") || !east.has("later") {
		t.Fatal("the region changed before it was restored")
	}

	east.rxvision(0, "recovery", "restore", "--at", good).has(t, "restored the state at index")
	if !east.has("precious") || east.has("later") {
		t.Error("the restore did not bring back the state before the purge")
	}
	east.nomad(0, "var", "get", "db/login").has(t, "hunter2")
	west.awaitJob("precious")
	b.await("the standby follows the restore", func() bool { return west.has("precious") && !west.has("later") })

	east.rxvision(0, "recovery", "restore", "--at", bad)
	if east.has("precious") || !east.has("later") {
		t.Error("the second restore did not undo the first")
	}
}

// TestWhoOwnsTheBlobStore checks that a promoted site may delete files, and that a restored state and a new region may
// not.
func TestWhoOwnsTheBlobStore(t *testing.T) {
	rxtest.Require(t, rxtest.Integration)
	t.Parallel()
	b := newBackup(t)
	store := t.TempDir()
	blobs := []string{"--blobs", "file://" + store + "?shared=true"}
	east := b.site("east", "backup", 1, blobs...)[0].start()
	west := b.site("west", "standby", 1, blobs...)[0].start()
	east.write("first")
	west.awaitJob("first")
	east.rxvision(0, "server", "adopt-blobs").has(t, "owns the blob store")
	rxtest.Must(t, os.MkdirAll(filepath.Join(store, "sha256/00"), 0o700))
	rxtest.Must(t, os.WriteFile(filepath.Join(store, "sha256/00", strings.Repeat("0", 64)), nil, 0o600))

	east.kill()
	west.rxvision(0, "recovery", "promote", "--old-site-stopped")
	west.write("second")
	west.rxvision(0, "server", "adopt-blobs").has(t, "owns the blob store")

	archive := filepath.Join(t.TempDir(), "state.snap")
	west.rxvision(0, "snapshot", "save", archive)
	west.rxvision(0, "snapshot", "restore", archive).has(t, "a later state of this region", "1 model file")
	west.rxvision(1, "server", "adopt-blobs").has(t, "adopt-blobs --yes")
	west.rxvision(0, "server", "adopt-blobs", "--yes").has(t, "owns the blob store")

	other := newBackup(t).site("north", "backup", 1, blobs...)[0].start()
	other.write("first")
	other.rxvision(1, "server", "adopt-blobs").has(t, "written by another state")
}
