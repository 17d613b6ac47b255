package raftstore

import (
	"path/filepath"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// TestRestartWithoutLeader checks that a restarted server has its state before there is a leader, and applies no entry
// twice once there is one.
func TestRestartWithoutLeader(t *testing.T) {
	t.Parallel()
	g := newGroup(t)
	leader := g.grow(3)
	mustApply(t, leader, register("before"))
	g.waitConverged()
	want := dump(t, leader)
	s := g.follower()

	g.net.isolate(s.cfg.Name)
	s = g.restart(s)
	mustEqual(t, "the state without a leader", dump(t, s), want)
	archive, err := s.SaveLocalArchive(t.Context())
	rxtest.Must(t, err)
	rxtest.Must(t, archive.Close())

	g.net.isolate()
	mustApply(t, s, register("after"))
	g.waitConverged()
}

// TestSurvivorOfEachRelease turns the data directory of each release into a new region.
func TestSurvivorOfEachRelease(t *testing.T) {
	names, _ := filepath.Glob(filepath.Join(releases, "*")) // the pattern is valid
	for _, name := range names {
		t.Run(filepath.Base(name), func(t *testing.T) {
			dir := t.TempDir()
			unpack(t, filepath.Join(name, "data.tar.gz"), dir)
			survivor, err := OpenSurvivor(dir)
			rxtest.Must(t, err)
			_, err = survivor.StartRegion(t.Context())
			rxtest.Must(t, err)
			rxtest.Must(t, survivor.Close())

			s := mustOpen(t, dir)
			if got := mustApply(t, s, register("new")).Index; got <= IndexGap {
				t.Errorf("got index %d, want one above %d", got, IndexGap)
			}
			frozen := t.TempDir()
			unpack(t, filepath.Join(name, "data.tar.gz"), frozen)
			old := mustFreeze(t, frozen).State().Snapshot()
			if got, want := len(s.State().Snapshot().Models(nil)), len(old.Models(nil)); got != want || want == 0 {
				t.Errorf("got %d models, want %d", got, want)
			}
		})
	}
}
