package hook

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/rxvision/rxvision/agent/driver"
	"github.com/rxvision/rxvision/agent/render"
	"github.com/rxvision/rxvision/agent/source"
	"github.com/rxvision/rxvision/internal/proc"
)

// leaseFile is the file in the task's private directory that holds its leased secrets.
const leaseFile = "leases"

// newSources returns the Set through which the vault, secrets and templates hooks read a task's data.
func newSources(t Task, node *Services) *source.Set {
	spec := t.Spec()
	task := source.Task{
		AllocID:   spec.Alloc.ID,
		Namespace: spec.Job.Namespace,
		Scope:     fmt.Sprintf("%q %q %q %q", spec.Job.Namespace, spec.Job.ID, spec.Group.Name, spec.Task.Name),
		Identity: func(ctx context.Context) (string, error) {
			return node.IdentityToken(ctx, spec.Alloc.ID, spec.Task.Name, "default")
		},
		Stopping:  func() bool { return t.Spec().Alloc.ServerTerminal() },
		ReadFile:  func(path string) ([]byte, error) { return readFile(t.Dir(), path, render.MaxBytes) },
		LeaseFile: filepath.Join(t.PrivateDir(), leaseFile),
	}
	if spec.Task.LookupIdentity(consulIdentity) != nil {
		task.ConsulToken = func() (string, error) { return currentConsulToken(t) }
	}
	return node.Sources.NewSet(task)
}

// sourcesHook closes the task's Set after the hooks that use it.
type sourcesHook struct{ base }

func newSourcesHook(b base) Hook { return &sourcesHook{b} }

func (h *sourcesHook) Close(finished bool) {
	h.sources.Close()
	if finished {
		h.removePrivate(leaseFile)
	}
}

// loadPrivate is like load for state that contains secrets, and so is kept out of state.db.
func (b base) loadPrivate(state any) {
	data, err := os.ReadFile(filepath.Join(b.task.PrivateDir(), b.name))
	if err == nil {
		err = json.Unmarshal(data, state)
	}
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		b.log.Error("cannot read hook state", "hook", b.name, "error", err)
	}
}

// savePrivate stores the state for loadPrivate.
func (b base) savePrivate(state any) error {
	dir := b.task.PrivateDir()
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return fmt.Errorf("cannot store the state of the %s hook: %w", b.name, err)
	}
	if err := proc.WriteJSON(filepath.Join(dir, b.name), state); err != nil {
		return fmt.Errorf("cannot store the state of the %s hook: %w", b.name, err)
	}
	return nil
}

func (b base) removePrivate(name string) {
	_ = os.Remove(filepath.Join(b.task.PrivateDir(), name)) // at worst, it is removed with the allocation
}

// A notifier emits the events about one block of the job. It omits an event that repeats the previous one.
type notifier struct {
	task  Task
	kind  string // event type
	block string // such as `template "local/x"`
	last  string // text of the current problem; "" if there is none
}

func (n *notifier) problem(format string, args ...any) {
	if text := fmt.Sprintf(format, args...); text != n.last {
		n.last = text
		n.task.Emit(driver.MessageEvent(n.kind, n.block+": "+text))
	}
}

// solved reports the end of the current problem, if there is one.
func (n *notifier) solved(text string) {
	if n.last != "" {
		n.last = ""
		n.task.Emit(driver.MessageEvent(n.kind, n.block+": "+text))
	}
}

const (
	// slowNotice is how long a task waits for a response before an event reports the wait.
	slowNotice = 3 * time.Second
	// maxRounds limits how often in a row a template may ask for data that has not been read before.
	maxRounds = 32
)

// A rendering follows one template through the attempts to render it.
type rendering struct {
	notifier
	seen   source.Snapshot // the data that the last attempt asked for
	rounds int             // consecutive attempts that ended with ErrPending
}

// attempt renders a template once. It returns the errors of render.Pool.Render.
func (b base) attempt(ctx context.Context, r *rendering, in render.Input) (out *render.Output, err error) {
	out, r.seen, err = b.node.Renderer.Render(ctx, in, b.sources)
	if !errors.Is(err, render.ErrPending) {
		r.rounds = 0
	} else if r.rounds++; r.rounds > maxRounds {
		r.rounds = 0
		return nil, render.TemplateError(render.NeverSettles)
	}
	return out, err
}

// lacksData reports whether an attempt failed because data does not exist or cannot be read.
func (r *rendering) lacksData(err error) bool {
	failure := r.seen.Failure()
	return errors.As(err, new(render.MissingError)) || failure != nil && errors.Is(err, failure)
}

// await renders a template before a start. If patient is set, it waits while data is missing or unavailable, and an
// event explains the wait. Otherwise it waits only for first attempts to read the data.
func (b base) await(ctx context.Context, r *rendering, in render.Input, patient bool) (*render.Output, error) {
	for {
		out, err := b.attempt(ctx, r, in)
		waitable := patient && r.lacksData(err) && !source.Rejected(err)
		if !waitable && !errors.Is(err, render.ErrPending) {
			return out, err
		}
		if err := b.awaitChange(ctx, r, err); err != nil {
			return nil, err
		}
	}
}

// awaitChange waits until another attempt could have a different outcome than the one that failed with cause.
func (b base) awaitChange(ctx context.Context, r *rendering, cause error) error {
	if errors.As(cause, new(render.MissingError)) {
		r.problem("%v. The task waits until this data exists: create it, or stop the job", cause)
	}
	slow := time.After(slowNotice)
	for {
		now := b.sources.Current(r.seen)
		request, pending := now.Pending()
		if !pending && now.Version() != r.seen.Version() {
			return nil
		}
		if err := now.Failure(); err != nil && !pending {
			r.problem("%v. The task waits, and the agent keeps trying", err)
		}
		select {
		case <-b.sources.Changed():
		case <-slow:
			if pending {
				r.problem("the task is waiting for a response for %s", request)
			}
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// startFailure converts an error of await for BeforeStart. Only a fault in the template fails the task for good.
func (r *rendering) startFailure(err error) error {
	described := fmt.Errorf("%s: %w", r.block, err)
	if errors.As(err, new(render.TemplateError)) {
		return described
	}
	return retryable(driver.EventSetupFailure, "setup_error", described)
}
