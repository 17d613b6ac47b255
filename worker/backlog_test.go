package worker

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/task"
)

// TestOverload offers a model of 20 requests per second a multiple of that, from clients that wait for 3 seconds.
func TestOverload(t *testing.T) {
	const run, timeout, measured = 50 * time.Millisecond, 3 * time.Second, 20 * time.Second
	type client func(ctx context.Context, m *model) error
	tensors := func(ctx context.Context, m *model) error {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		_, _, err := new(worker).runModel(ctx, m, &oip.Request{Inputs: rows(1, 1).inputs})
		return err
	}
	texts := func(runs int) client {
		return func(ctx context.Context, m *model) error {
			ctx, cancel := context.WithCancel(ctx) // the worker does not know the timeout
			defer cancel()
			defer time.AfterFunc(timeout, cancel).Stop()
			work := new(task.Work)
			for range runs {
				work.Runs = append(work.Runs, task.Run{
					Inputs: func() []oip.Tensor { return rows(1, 1).inputs }, Tokens: 256, MaxRows: 1,
					Interpret: func([]oip.Tensor) error { return nil },
				})
			}
			ticket, err := m.batcher.texts.admitTexts(ctx, work.Runs)
			if err != nil {
				return err
			}
			defer ticket.leave(ctx)
			_, err = m.perform(ctx, work, nil, func(r *task.Run) { ticket.advance(int64(r.Tokens)) })
			return err
		}
	}

	for name, tc := range map[string]struct {
		send         client
		runs, factor time.Duration
	}{
		"tensors at 3x": {tensors, 1, 3}, "tensors at 10x": {tensors, 1, 10},
		"texts at 3x": {texts(1), 1, 3}, "texts at 10x": {texts(1), 1, 10}, "long requests at 10x": {texts(4), 4, 10},
	} {
		t.Run(name, func(t *testing.T) {
			e := &echo{took: func(int64) time.Duration { return run }}
			withBatcher(t, e, policy{maxRows: 1, levels: []queuePolicy{{size: DefaultMaxQueue}}}, func(b *fixture) {
				m := &model{runner: e, batcher: b.batcher}
				var answered, failed atomic.Int64
				var clients sync.WaitGroup
				for ; time.Since(b.start) < 3*timeout+measured; time.Sleep(run * tc.runs / tc.factor) {
					clients.Go(func() {
						err := tc.send(context.Background(), m)
						if at := time.Since(b.start) - 3*timeout; at < 0 || at > measured {
							return
						}
						if err == nil {
							answered.Add(1)
						} else if !errors.Is(err, errOverloaded) {
							failed.Add(1)
						}
					})
				}
				clients.Wait()
				if share := float64(answered.Load()) / float64(measured/run/tc.runs); share < 0.95 {
					t.Errorf("answered %.2f of the capacity, want at least 0.95", share)
				}
				if failed.Load() > 0 {
					t.Errorf("%d requests failed without an early refusal", failed.Load())
				}
			})
		})
	}
}

func TestLateRequestIsNotStarted(t *testing.T) {
	withBatcher(t, new(echo), policy{maxRows: 1}, func(b *fixture) { // a run takes a second
		ctx, cancel := context.WithTimeout(context.Background(), 2500*time.Millisecond)
		defer cancel()
		b.submit(ctx, rows(1, 1))
		second, third := b.submit(ctx, rows(1, 2)), b.submit(ctx, rows(1, 3))
		b.wg.Wait()
		if second.err != nil {
			b.t.Errorf("the second request: got %v, want an answer", second.err)
		}
		const want = "the model is overloaded: the request has waited too long to finish within its timeout"
		if third.err == nil || third.err.Error() != want || third.at != 2*time.Second {
			b.t.Errorf("the third request: got %v after %v, want %s after 2s", third.err, third.at, want)
		}
	})
}
