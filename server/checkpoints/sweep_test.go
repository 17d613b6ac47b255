package checkpoints_test

import (
	"context"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/server/checkpoints"
)

// emptyLeader is a leader whose state has no checkpoints.
type emptyLeader struct {
	checkpoints.Store
	state *state.State
}

func (l emptyLeader) State() *state.State { return l.state }
func (emptyLeader) IsLeader() bool        { return true }

func TestUnknownObjectsNeedOwnerAndGrace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		objects, err := blob.OpenObjects(t.Context(), "mem://", nil)
		rxtest.Must(t, err)
		rxtest.Must(t, objects.Put(t.Context(), "dir/"+strings.Repeat("a", 16), nil))
		want := func(after time.Duration, count int) {
			t.Helper()
			time.Sleep(after)
			if left, err := objects.List(t.Context(), "dir"); len(left) != count || err != nil {
				t.Errorf("after another %s: got the objects %v (error %v), want %d", after, left, err, count)
			}
		}

		service := checkpoints.New(checkpoints.Config{
			Store: emptyLeader{state: state.NewState()}, Objects: objects, Logger: slog.Default(),
			Registerer: prometheus.NewRegistry(),
		})
		adopted := time.Now().Add(24 * time.Hour)
		go func() {
			if err := service.Run(t.Context(), func(context.Context) bool { return time.Now().After(adopted) }); err != nil {
				t.Error(err)
			}
		}()
		want(24*time.Hour, 1)
		want(5*time.Minute, 1) // the object's age does not count
		want(2*time.Minute, 0)
	})
}
