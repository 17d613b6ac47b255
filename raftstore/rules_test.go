package raftstore

import (
	"context"
	"strings"
	"testing"

	"github.com/google/uuid"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/raftstore/snapshot"
)

// A server that does not support the region's rules version cannot join, because it would apply the log differently.
func TestOlderServerCannotJoin(t *testing.T) {
	s := mustOpen(t, t.TempDir())
	rxtest.Await(t, "the region uses the newest rules", func() bool {
		return s.State().Snapshot().Rules() == state.CurrentRules
	})
	older := &cluster.Server{
		ID: uuid.NewString(), Name: "older", Version: "0.0.9", Region: s.cfg.Region, RaftAddr: "127.0.0.1:1",
	}
	err := s.addServer(context.Background(), older)
	if cluster.CodeOf(err) != cluster.CodeInvalid || !strings.Contains(err.Error(), "upgrade it") {
		t.Fatalf("join of an older server: got %v, want CodeInvalid", err)
	}
	if servers, _, err := s.Servers(); err != nil || len(servers) != 1 {
		t.Fatalf("%d members afterwards, %v", len(servers), err)
	}
}

// A command is not proposed if it would crash an older server in the region.
func TestOlderServerBlocksNewCommands(t *testing.T) {
	s := mustOpen(t, t.TempDir())
	rxtest.Await(t, "the region uses the newest rules", func() bool {
		return s.State().Snapshot().Rules() == state.CurrentRules
	})
	dispatch := func() error {
		_, err := s.Apply(context.Background(), &state.DispatchJob{Namespace: "default", JobID: "nobody"})
		return err
	}
	if err := dispatch(); cluster.CodeOf(err) != cluster.CodeNotFound {
		t.Fatalf("dispatch of an unknown job: got %v, want CodeNotFound", err)
	}
	older := &cluster.Server{ID: uuid.NewString(), Name: "older", Region: s.cfg.Region, RaftAddr: "127.0.0.1:1", Rules: 0}
	if _, err := s.Apply(context.Background(), &state.RegisterServer{Server: older}); err != nil {
		t.Fatal(err)
	}
	err := dispatch()
	if cluster.CodeOf(err) != cluster.CodeUnsupported || !strings.Contains(err.Error(), "upgrade older first") {
		t.Fatalf("with an older server: got %v, want CodeUnsupported", err)
	}
}

func TestDataOfFirstReleaseIsRefused(t *testing.T) {
	dir := t.TempDir()
	s := mustOpen(t, dir, func(c *Config) { c.Version = "0.1.0" })
	rxtest.Await(t, "the server has registered", func() bool { return s.State().Snapshot().Rules() != 0 })
	self := *s.State().Snapshot().Server(nil, string(s.id))
	self.Rules = 1
	self.Left = true // otherwise the running server would correct its record
	mustApply(t, s, &state.RegisterServer{Server: &self})
	rxtest.Must(t, s.Snapshot())
	archive, err := s.SaveArchive(t.Context())
	rxtest.Must(t, err)

	_, err = snapshot.Prepare(t.Context(), t.TempDir(), archive, 0, s.State().Snapshot())
	if err == nil || !strings.Contains(err.Error(), "restore it with release 0.2.0 first") {
		t.Errorf("restore: got %v, want the advice to use 0.2.0", err)
	}
	rxtest.Must(t, archive.Close())
	mustClose(t, s)

	for range 2 { // a refusal must not upgrade the directory or leave it locked
		_, err := Open(testConfig(t, dir))
		if err == nil || !strings.Contains(err.Error(), "start release 0.2.0 on it first") {
			t.Fatalf("Open: got %v, want the advice to use 0.2.0", err)
		}
	}
}
