package unprivileged

import (
	"context"
	"io"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/agent/helper"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/tree"
)

// agent is a helper's view of its parent. It implements checkpoint.Servers.
type agent struct {
	*helper.Conn
	reported atomic.Int64 // Unix second of the last call of helper.Progress
}

// tell makes a call that cannot fail unless the agent is gone, which ends the helper too.
func tell[In any](a *agent, m helper.Method[In, helper.None], in In) {
	_, _ = m.Call(context.Background(), a.Conn, in)
}

func (a *agent) notice(text string) { tell(a, helper.Notice, helper.Message{Text: text}) }

func (a *agent) warn(text string) { tell(a, helper.Notice, helper.Message{Text: text, Warning: true}) }

// progress reports that the helper has not stalled, at most once a second.
func (a *agent) progress() {
	now := time.Now().Unix()
	if a.reported.Swap(now) != now {
		tell(a, helper.Progress, helper.None{})
	}
}

// A progressWriter counts each write as progress.
type progressWriter struct {
	io.Writer
	agent *agent
}

func (w progressWriter) Write(p []byte) (int, error) {
	w.agent.progress()
	return w.Writer.Write(p)
}

func (a *agent) store(ctx context.Context, r helper.StoreRequest) ([]byte, error) {
	result, err := helper.Store.Call(ctx, a.Conn, r)
	return result.Data, err
}

func (a *agent) Get(ctx context.Context, name string) ([]byte, error) {
	return a.store(ctx, helper.StoreRequest{Get: name})
}

func (a *agent) Put(ctx context.Context, name string, data []byte) error {
	_, err := a.store(ctx, helper.StoreRequest{Put: name, Attached: helper.Attached{Data: data}})
	return err
}

func (a *agent) Input(ctx context.Context, ref string) (*cluster.StoredCheckpoint, tree.Source, error) {
	return tree.OpenInput(ctx, func(ctx context.Context, object string) ([]byte, error) {
		return a.store(ctx, helper.StoreRequest{Input: ref, Get: object})
	})
}

func (a *agent) Report(
	ctx context.Context, known *cluster.CheckpointSet, report *cluster.CheckpointReport, manifest []byte,
) (*cluster.CheckpointSet, error) {
	r := helper.StoreRequest{Attached: helper.Attached{Data: manifest}}
	if report != nil {
		r.Report = cluster.Marshal(report)
	} else if known != nil {
		r.Known = known.ModifyIndex
	}
	data, err := a.store(ctx, r)
	if err != nil || len(data) == 0 {
		return known, err
	}
	set := new(cluster.CheckpointSet)
	return set, cluster.Unmarshal(data, set)
}
