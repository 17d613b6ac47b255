package hook

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/render"
	"github.com/rxvision/rxvision/cluster"
)

// templateRetry is the pause after a failure of the node, such as a full disk, kept a file from being updated.
const templateRetry = 10 * time.Second

// WhileRunning keeps the files up to date. No failure stops the task, which keeps the last file that was rendered.
//
// The state is stored only after the task has been told about a change. If the agent dies before that, the next agent
// finds the same change again.
func (h *templatesHook) WhileRunning(ctx context.Context, run driver.Handle) {
	watched := slices.DeleteFunc(slices.Clone(h.blocks), func(b *templateBlock) bool { return !b.Live || b.spec.Once })
	var changed []*templateBlock // the task has not been told about these yet
	var splay <-chan time.Time
	for len(watched) > 0 {
		var next time.Time
		for _, b := range watched {
			wrote, due := h.refresh(ctx, b)
			if wrote && !slices.Contains(changed, b) {
				changed = append(changed, b)
			}
			if !due.IsZero() && (next.IsZero() || due.Before(next)) {
				next = due
			}
		}
		h.retain()
		if len(changed) > 0 && splay == nil {
			splay = time.After(splayOf(changed))
		}
		var timer <-chan time.Time
		if !next.IsZero() {
			timer = time.After(time.Until(next))
		}
		select {
		case <-h.sources.Changed():
		case <-timer:
		case <-splay:
			if restarting := h.announce(ctx, run, changed); restarting {
				return
			}
			changed = nil
			splay = nil
		case <-ctx.Done():
			return
		}
	}
}

// refresh renders a template if its data has changed and its wait block allows it. It reports whether it has replaced
// the file. If due is not zero, refresh must be called again by then.
func (h *templatesHook) refresh(ctx context.Context, b *templateBlock) (wrote bool, due time.Time) {
	if h.task.Spec().Alloc.ServerTerminal() { // a stopping task gets no new secret
		return false, due
	}

	in := h.input(b)
	data := h.sources.Current(b.seen)
	if _, pending := data.Pending(); pending {
		return false, due
	}
	if now := version(data, in); now == b.tried {
		b.first = time.Time{}
		b.reportStale(data.Stale())
		return false, due
	} else if until := b.settle(now); time.Now().Before(until) {
		return false, until
	}
	out, err := h.attempt(ctx, &b.rendering, in)
	b.tried = version(b.seen, in)
	switch {
	case ctx.Err() != nil:
		b.tried = ""
		return false, due
	case errors.Is(err, render.ErrPending):
		return false, due
	case err == nil && b.tried != b.Inputs && digest(out) != b.Output:
		// Comparing the inputs keeps a template with random or time-dependent output unchanged across agent restarts.
		err = h.write(b, out)
		wrote = err == nil
	}
	b.first = time.Time{}
	b.failing = err != nil
	if err == nil {
		b.Inputs = b.tried
		b.reportStale(b.seen.Stale())
		return wrote, due
	}
	b.keepFile(err)
	if b.lacksData(err) || errors.As(err, new(render.TemplateError)) {
		return false, due
	}
	b.tried = ""
	return false, time.Now().Add(templateRetry)
}

// settle records that the data has the given version, and returns the time at which the wait block allows rendering.
func (b *templateBlock) settle(version string) time.Time {
	wait := b.spec.Wait
	if wait == nil || b.tried == "" {
		return time.Time{}
	}
	now := time.Now()
	if b.first.IsZero() {
		b.first = now
	}
	if version != b.observed {
		b.observed = version
		b.latest = now
	}
	stable := b.latest.Add(wait.Min)
	if limit := b.first.Add(wait.Max); limit.Before(stable) {
		return limit
	}
	return stable
}

// keepFile reports that the file could not be updated.
func (b *templateBlock) keepFile(cause error) {
	remedy := "the agent keeps trying"
	switch {
	case errors.As(cause, new(render.MissingError)):
		remedy = "it is updated once this data exists again"
	case errors.As(cause, new(render.TemplateError)):
		remedy = "it is rendered again when its data changes"
	}
	b.problem("%v. The task keeps the last version of the file; %s", cause, remedy)
}

// reportStale reports the start or the end of a period in which changes to the data cannot be seen.
func (b *templateBlock) reportStale(cause error) {
	switch {
	case b.failing:
	case cause != nil:
		b.keepFile(cause)
	default:
		b.solved("the file is up to date again")
	}
}

// splayOf returns a random delay that keeps the allocations of a job from reacting to a change all at once.
func splayOf(changed []*templateBlock) time.Duration {
	var longest time.Duration
	for _, b := range changed {
		if b.spec.Splay != nil && b.spec.ChangeMode != cluster.ChangeNoop {
			longest = max(longest, *b.spec.Splay)
		}
	}
	if longest <= 0 {
		return 0
	}
	return rand.N(longest)
}

// announce notifies the task of changed files, and reports whether the task restarts. Each signal is sent only once,
// and a restart replaces all other actions.
func (h *templatesHook) announce(ctx context.Context, run driver.Handle, changed []*templateBlock) (restarting bool) {
	restarts := func(b *templateBlock) bool { return b.spec.ChangeMode == cluster.ChangeRestart }
	if i := slices.IndexFunc(changed, restarts); i >= 0 {
		h.applyChange(ctx, run, changed[i].change())
		return true
	}
	sent := map[string]bool{}
	for _, b := range changed {
		c := b.change()
		if c.Mode == cluster.ChangeSignal {
			if sent[c.Signal] {
				continue
			}
			sent[c.Signal] = true
		}
		h.applyChange(ctx, run, c)
	}
	if err := h.savePrivate(h.state); err != nil {
		h.log.Warn("the task may be told about a changed template twice", "error", err)
	}
	return false
}

func (b *templateBlock) change() change {
	return change{
		Reason: fmt.Sprintf("Template %q re-rendered", b.spec.DestPath),
		Mode:   b.spec.ChangeMode, Signal: b.spec.ChangeSignal, Script: b.spec.ChangeScript,
	}
}
