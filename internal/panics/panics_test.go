package panics

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestItemIsSetAside(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log strings.Builder
		g := NewGuard(slog.New(slog.NewTextHandler(&log, nil)))
		succeed := func() error { return nil }
		for range 2 {
			g.Do("history", "bad", func() { panic("bug") })
		}

		if got := strings.Count(log.String(), "loop=history item=bad panic=bug"); got != 1 {
			t.Errorf("the panic was logged %d times, want once: %s", got, &log)
		}
		if err := g.Try("history", "bad", succeed); !errors.Is(err, ErrSetAside) {
			t.Errorf("the same item: got %v, want ErrSetAside", err)
		}
		if err := g.Try("history", "good", succeed); err != nil {
			t.Errorf("another item: %v", err)
		}

		time.Sleep(asideTime)
		if err := g.Try("history", "bad", succeed); err != nil {
			t.Errorf("after a minute: %v", err)
		}
		for _, want := range []int{1, 0} {
			if got := g.Count(); got != want {
				t.Errorf("got %d items, want %d", got, want)
			}
			time.Sleep(reportedTime)
		}
	})
}

func TestLoopRestartsOnlyAfterAPanic(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		runs := 0
		err := NewGuard(slog.New(slog.DiscardHandler)).Loop(t.Context(), "costs", func(context.Context) error {
			runs++
			if runs < 3 {
				panic("bug")
			}
			return io.EOF
		})
		if runs != 3 || !errors.Is(err, io.EOF) {
			t.Errorf("got error %v after %d runs, want EOF after 3", err, runs)
		}
	})
}
