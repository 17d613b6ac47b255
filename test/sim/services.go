package sim

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/panics"
	"github.com/rxvision/rxvision/server/cost"
	"github.com/rxvision/rxvision/server/evaluations"
	"github.com/rxvision/rxvision/server/history"
)

const servicesEvery = 5 * time.Second

// leaderStore is the store of a leader's services. They cannot wait in virtual time, so the outcome of each command is
// unknown to them, as after a timeout.
type leaderStore struct{ *leaderLoop }

var errUnknownOutcome = cluster.Errorf(cluster.CodeUnavailable, "the command may yet be committed")

func (l leaderStore) State() *state.State                { return l.s.state }
func (leaderStore) IsLeader() bool                       { return true }
func (leaderStore) LeaderCh(context.Context) <-chan bool { return nil }

func (l leaderStore) Apply(_ context.Context, cmd state.Command) (state.Result, error) {
	if !l.w.quiesced { // the log must come to rest
		l.propose(cmd, nil)
	}
	return state.Result{}, errUnknownOutcome
}

// startServices runs the rounds of the loops that a real leader has beside the scheduler.
func (r *leaderLoop) startServices() {
	ctx := context.Background()
	store := leaderStore{r}
	log := slog.New(slog.DiscardHandler)
	objects, err := blob.OpenObjects(ctx, "mem://", nil)
	if err != nil {
		r.w.failf("open the history: %v", err)
		return
	}

	// The history has goroutines of its own, whose panics would end the process without naming the seed.
	guard := panics.NewGuard(slog.Default())
	now := func() time.Time { return r.s.clock().Std() }
	runs := history.New(history.Config{
		Store: store, Objects: objects, Logger: log, Panics: guard, Now: now,
		Tail: func(context.Context, *cluster.Allocation, string, string, int64) ([]byte, error) { return nil, nil },
	})
	meter := cost.New(cost.Config{
		Store: store, Logger: log, Registerer: prometheus.NewRegistry(),
		Utilization: func(string, string, time.Time) (float64, bool) { return 50, true },
	})
	scores := &evaluations.Service{Store: store, Logger: log}

	r.every(servicesEvery, func() {
		r.steps.Census(r.s.state.Snapshot(), r.s.clock())
		scores.Collect(ctx)
		if err := meter.Record(ctx, now()); err != nil && !errors.Is(err, errUnknownOutcome) {
			r.w.failf("record the costs: %v", err)
		}
		if err := runs.Record(ctx); err != nil || guard.Count() > 0 {
			r.w.failf("record the history: %d panics, error %v", guard.Count(), err)
		}
	})
}
