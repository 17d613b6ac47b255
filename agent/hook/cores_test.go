package hook

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rxvision/rxvision/agent/task"
)

// TestCores checks that reservations are exclusive and can be released.
func TestCores(t *testing.T) {
	c := NewCorePool([]int{0, 2, 1, 3}, nil)
	a := &coresHook{}
	b := &coresHook{}
	if shared := c.shared(); shared != nil {
		t.Errorf("no reservations: shared = %v, want nil", shared)
	}
	if got, err := c.reserve(a, coreRequest{count: 2}); err != nil || task.CPUList(got) != "1,3" {
		t.Errorf("reserve = %v, %v, want [1 3]", got, err)
	}
	if again, err := c.reserve(a, coreRequest{count: 2}); err != nil || task.CPUList(again) != "1,3" {
		t.Errorf("reserve after a restart = %v, %v, want [1 3]", again, err)
	}
	if got, err := c.reserve(b, coreRequest{count: 3}); !errors.Is(err, errNoCores) {
		t.Errorf("reserving too many cores: got %v, %v, want errNoCores", got, err)
	}
	if shared := task.CPUList(c.shared()); shared != "0,2" {
		t.Errorf("shared = %s, want 0,2", shared)
	}
	if _, err := c.reserve(b, coreRequest{count: 2}); err != nil || len(c.shared()) != 4 {
		t.Errorf("all cores reserved: shared = %v (%v), want all 4", c.shared(), err)
	}
	if !c.release(a) || c.release(a) || task.CPUList(c.shared()) != "1,3" {
		t.Errorf("after release: shared = %v, want [1 3]", c.shared())
	}
}

// pinRecorder is a task.Handle that records its affinity. Each Pin waits for its result on a channel.
type pinRecorder struct {
	task.Handle
	results  chan error
	affinity atomic.Value
}

func (p *pinRecorder) Pin(ctx context.Context, cpus []int) error {
	select {
	case err := <-p.results:
		if err == nil {
			p.affinity.Store(task.CPUList(cpus))
		}
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}

// TestRebalanceSurvivesEngineOutage checks that a task whose engine hangs or fails delays no other task. Once the
// engine is back, the task must end up on the cores that remain after all reservations.
func TestRebalanceSurvivesEngineOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := NewCorePool([]int{0, 2, 4, 6}, nil)
		start := func() *pinRecorder {
			p := &pinRecorder{results: make(chan error)}
			h := &coresHook{base: base{node: &Services{Cores: c}, log: slog.New(slog.DiscardHandler)}}
			go h.WhileRunning(t.Context(), p)
			synctest.Wait()
			return p
		}
		reserve := func() {
			if _, err := c.reserve(&coresHook{}, coreRequest{count: 1}); err != nil {
				t.Fatal(err)
			}
			c.rebalance()
			synctest.Wait()
		}
		check := func(name string, p *pinRecorder, want string) {
			synctest.Wait()
			if got := p.affinity.Load(); got != want {
				t.Errorf("%s: affinity = %v, want %s", name, got, want)
			}
		}
		start() // hangs until the test ends
		slow := start()
		failing := start()
		healthy := start()
		close(healthy.results)

		reserve()
		check("healthy engine", healthy, "0,2,4")
		failing.results <- errors.New("engine is down")
		close(failing.results)
		time.Sleep(pinRetry)
		check("after an outage", failing, "0,2,4")

		reserve()
		reserve()
		close(slow.results)
		check("reservations during a slow call", slow, "0")
	})
}

func TestRestoredCoresMustExist(t *testing.T) {
	c := NewCorePool([]int{0, 1, 2}, nil)
	h := &coresHook{}
	c.restore(h, []int{2, 3})
	if got, err := c.reserve(h, coreRequest{count: 2}); err != nil || !slices.Equal(got, []int{1, 2}) {
		t.Errorf("reserve = %v, %v, want [1 2]", got, err)
	}
}
