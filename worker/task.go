package worker

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"time"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/internal/inference/text"
)

// Tokens per run, including padding. On a CPU, larger batches are slower because they leave the cache.
const (
	cpuBatchTokens = 256
	gpuBatchTokens = 16384
)

// recognizeTasks finds what the model can do with photos and texts. It serves tensors in any case.
func (m *model) recognizeTasks(ctx context.Context) {
	offer := &task.Model{Metadata: m.metadata, LastOperator: m.session.LastOperator, Probe: m.probe(ctx)}
	if m.record != nil {
		offer.Photo = m.record.PhotoSettings()
	}
	if m.sequences == nil {
		offer.Read = func(name string) ([]byte, error) { return m.readBeside(name, text.MaxFile+1) }
	}
	m.tasks = task.Recognize(offer)
}

// probe returns a function that runs the model without the batcher.
func (m *model) probe(ctx context.Context) text.Probe {
	return func(inputs []oip.Tensor, names ...string) ([]oip.Tensor, error) {
		inputs, err := m.runner.Bind(inputs, names)
		if err != nil {
			return nil, err
		}
		result, err := m.runner.Run(ctx, inputs, names)
		if err != nil {
			return nil, err
		}
		defer result.Release()
		return cloneTensors(selectOutputs(result.Outputs, names)), nil
	}
}

// decideTextBatching enables the batching of texts, unless padding or another text changes a result.
func (m *model) decideTextBatching(ctx context.Context, log *slog.Logger) {
	if m.tasks.Text.NeedsPhoto() {
		return // its tasks have their own limits
	}
	limit := exact.relative
	if m.roundsCoarsely(oip.FP32) {
		limit = coarse.relative
	}
	if err := m.tasks.Text.CheckPadding(m.probe(ctx), limit); err != nil {
		log.Warn("texts are not batched", "model", m.metadata.Name, "reason", err)
		return
	}
	m.textBatches = text.Limits{Tokens: cpuBatchTokens, Rows: int(m.batcher.policy.maxRows)}
	if m.onNVIDIA() {
		m.textBatches.Tokens = gpuBatchTokens
	}
}

// batchingSummary explains how the model batches. Texts do not use the batch size of tensors.
func (m *model) batchingSummary() string {
	tensors := m.batcher.summary()
	if m.tasks.Text == nil || m.tasks.Text.NeedsPhoto() {
		return tensors
	}
	texts := "each text runs alone"
	if m.textBatches.Tokens > 0 {
		texts = fmt.Sprintf("texts run in batches of up to %d tokens", m.textBatches.Tokens)
	}
	if tensors == "" {
		return texts
	}
	return texts + "; for tensors: " + tensors
}

// perform executes the runs of a task, and calls finished on this goroutine after each. A request has at most one run
// per instance in the queue, so that other requests get their turn. The queue time is that of the longest wait.
func (m *model) perform(
	ctx context.Context, work *task.Work, parameters map[string]any, finished func(*task.Run),
) (total timings, err error) {
	if len(work.Runs) == 1 {
		if total, err = m.performRun(ctx, &work.Runs[0], parameters); err == nil {
			finished(&work.Runs[0])
		}
		return total, err
	}

	type outcome struct {
		run    *task.Run
		queued time.Duration
		err    error
	}
	start := time.Now()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	outcomes := make(chan outcome, m.batcher.policy.instances)
	next, running := 0, 0
	for {
		for ; err == nil && next < len(work.Runs) && running < cap(outcomes); next++ {
			running++
			go func(run *task.Run) {
				t, err := m.performRun(ctx, run, parameters)
				outcomes <- outcome{run, t.queue, err}
			}(&work.Runs[next])
		}
		if running == 0 {
			total.compute = time.Since(start) - total.queue
			return total, err
		}

		o := <-outcomes
		running--
		total.queue = max(total.queue, o.queued)
		if err = cmp.Or(err, o.err); err != nil {
			cancel()
		} else {
			finished(o.run)
		}
	}
}

func (m *model) performRun(ctx context.Context, run *task.Run, parameters map[string]any) (timings, error) {
	r := &oip.Request{Parameters: parameters, Inputs: run.Inputs()}
	for _, name := range run.Outputs {
		r.Outputs = append(r.Outputs, oip.Output{Name: name})
	}
	j, err := m.job(r)
	if err != nil {
		return timings{}, err
	}
	j.textRows = int64(run.MaxRows)
	result, t, err := m.infer(ctx, j)
	if err != nil {
		return t, err
	}
	defer result.release()
	return t, run.Interpret(selectOutputs(result.outputs, run.Outputs))
}
