package hook

import (
	"context"
	"sync"

	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/internal/fleet/pb"
)

// helperAttempts is how many helpers may end during one step before the step fails.
const helperAttempts = 5

// A dirHelper is the process that reads a task's checkpoint directory. The task's hooks share it. It starts on demand,
// and again after it has ended. It is safe for concurrent use.
type dirHelper struct {
	start func(context.Context) (*helper.Helper, error)

	mu      sync.Mutex
	current *helper.Helper
}

func (d *dirHelper) get(ctx context.Context) (_ *helper.Helper, err error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.current != nil && d.current.Err() != nil {
		d.current.Close()
		d.current = nil
	}
	if d.current == nil {
		d.current, err = d.start(ctx)
	}
	return d.current, err
}

func (d *dirHelper) close() {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.current != nil {
		d.current.Close()
		d.current = nil
	}
}

// ask calls a method of a task's dirHelper.
func ask[In, Out any](ctx context.Context, d *dirHelper, m helper.Method[In, Out], in In) (out Out, _ error) {
	h, err := d.get(ctx)
	if err != nil {
		return out, err
	}
	return m.Call(ctx, h.Conn, in)
}

// store returns the helper.Options.Store for the task's allocation.
func (b base) store() func(context.Context, helper.StoreRequest) ([]byte, error) {
	allocID := b.task.Spec().Alloc.ID
	return func(ctx context.Context, r helper.StoreRequest) ([]byte, error) {
		return b.node.Checkpoint(ctx, &pb.CheckpointRequest{
			AllocId: allocID, Get: r.Get, Put: r.Put, Input: r.Input, Report: r.Report, Known: r.Known, Data: r.Data,
		})
	}
}
