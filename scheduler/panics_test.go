package scheduler

import (
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/panics"
)

func inGuardedWorld(t *testing.T, test func(w *world)) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{newMemStore(t), t}
		stop := startScheduler(t, w.memStore, Config{Panics: panics.NewGuard(slog.New(slog.DiscardHandler))})
		defer stop()
		w.node("n1", 0)
		test(w)
	})
}

func TestJobThatCannotBePlannedIsSetAside(t *testing.T) {
	inGuardedWorld(t, func(w *world) {
		bad := service("bad", 1)
		bad.Constraints = []*cluster.Constraint{nil}
		eval := w.run(bad)
		w.run(service("web", 2))

		snap := w.settle()
		w.wantLive(snap, "web", 2)
		if got := w.wantEval(snap, eval, cluster.EvalStatusFailed).StatusDescription; got != panics.ErrSetAside.Error() {
			t.Errorf("got the description %q, want %q", got, panics.ErrSetAside)
		}
	})
}

func TestSchedulingRestartsAfterAPanic(t *testing.T) {
	inGuardedWorld(t, func(w *world) {
		panicked := false
		w.before = func(cmd state.Command) error {
			if _, isPlan := cmd.(*state.ApplyPlans); isPlan && !panicked {
				panicked = true
				panic("bug")
			}
			return nil
		}
		w.run(service("web", 2))

		time.Sleep(2 * restartDelay)
		w.wantLive(w.settle(), "web", 2)
	})
}
