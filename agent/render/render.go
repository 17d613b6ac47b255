// Package render executes templates with consul-template, in separate processes. A template is a program that a job
// supplies, so it may loop forever or allocate without bounds. A goroutine cannot be killed, but a process can.
//
// A renderer has no network, no tokens and none of the task's files. It asks the agent for all data, and the agent
// answers from the task's source.Set. The agent thereby learns what to watch.
//
// A renderer runs the current executable, whose main function must start by calling proc.Main and then Main.
package render

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/rxvision/rxvision/agent/source"
	"github.com/rxvision/rxvision/internal/proc"
)

// MaxBytes limits the size of a template and of its output.
const MaxBytes = 4 << 20

const (
	defaultTimeout  = 15 * time.Second
	maxMemory       = 256 << 20 // bytes, on top of the memory used at startup
	maxPasses       = 32
	maxFiles        = 64
	maxMessageBytes = 512

	maxRenderers = 4
	// maxPerNamespace keeps one tenant's slow templates from occupying all renderers.
	maxPerNamespace = 2
	idleTimeout     = time.Minute
)

// NeverSettles describes a template that keeps asking for new data.
const NeverSettles = "it never settles, because it asks for different data each time: " +
	"do not derive paths from the time or from random values"

// Input is a template and its settings.
type Input struct {
	Text                  string
	LeftDelim, RightDelim string // "" means {{ and }}
	ErrMissingKey         bool
	Namespace             string
	Env                   map[string]string // task variables and node attributes
	Secrets               []string          // values in Env that must not appear in messages
}

// Output is a rendered template.
type Output struct {
	Text  []byte
	Files []File // from calls of writeToFile
}

// File holds the arguments of writeToFile. They are not validated.
type File struct {
	Path, User, Group, Perms string
	Data                     []byte
}

// ErrPending means that data is still being read.
var ErrPending = errors.New("data is still being read")

// A MissingError lists the data that a template needs but that does not exist, under consul-template's names.
type MissingError []string

func (e MissingError) Error() string {
	const shown = 3
	text := "Missing: " + strings.Join(e[:min(len(e), shown)], ", ")
	if len(e) > shown {
		text += fmt.Sprintf(" and %d more", len(e)-shown)
	}
	return text
}

// A TemplateError is a fault in the template itself, including an exceeded limit.
type TemplateError string

func (e TemplateError) Error() string { return string(e) }

// A Pool runs renderers on demand and stops them when they are idle. It is safe for concurrent use.
type Pool struct {
	dir     string
	host    proc.Capabilities
	timeout time.Duration

	mu       sync.Mutex
	idle     []*renderer
	busy     map[string]int // by namespace
	running  int            // sum of busy
	waiters  []*waiter      // in order of arrival
	stopping sync.WaitGroup // idle renderers that have timed out
}

type waiter struct {
	namespace string
	admitted  chan struct{}
}

// NewPool returns a Pool that keeps its sockets in dir. It deletes what an earlier Pool left there.
func NewPool(dir string, host proc.Capabilities) (*Pool, error) {
	if err := os.RemoveAll(dir); err != nil {
		return nil, fmt.Errorf("create the directory for template renderers: %w", err)
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("create the directory for template renderers: %w", err)
	}
	return &Pool{dir: dir, host: host, timeout: defaultTimeout, busy: map[string]int{}}, nil
}

// Render executes a template with data from set. It never waits long for that data. The snapshot holds the data that
// the template asked for, even if there is an error. Call Render again once that data has changed.
//
// The error is ErrPending, a MissingError, a TemplateError or the snapshot's Failure. Any other error means that the
// renderer could not run.
func (p *Pool) Render(ctx context.Context, in Input, set *source.Set) (*Output, source.Snapshot, error) {
	if len(in.Text) > MaxBytes {
		return nil, nil, TemplateError(fmt.Sprintf("the template is larger than %d MiB", MaxBytes>>20))
	}
	if !strings.Contains(in.Text, cmp.Or(in.LeftDelim, "{{")) {
		return &Output{Text: []byte(in.Text)}, nil, nil
	}
	if err := p.admit(ctx, in.Namespace); err != nil {
		return nil, nil, err
	}
	defer p.leave(in.Namespace)
	r, err := p.take(ctx)
	if err != nil {
		return nil, nil, fmt.Errorf("cannot start a renderer: %w", err)
	}
	res, seen, err := r.run(ctx, p.timeout, in, set)
	if err != nil || res.Spent {
		r.stop()
	} else {
		p.put(r)
	}
	if err != nil {
		return nil, seen, err
	}
	_, pending := seen.Pending()
	switch {
	case res.Error == "" && len(res.Missing) == 0:
		return &res.Output, seen, nil
	case pending:
		return nil, seen, ErrPending
	case len(res.Missing) > 0 && seen.Failure() != nil:
		return nil, seen, seen.Failure()
	case len(res.Missing) > 0:
		return nil, seen, MissingError(res.Missing)
	}
	return nil, seen, TemplateError(res.Error)
}

// admit waits until the namespace may use a renderer.
func (p *Pool) admit(ctx context.Context, namespace string) error {
	w := &waiter{namespace, make(chan struct{})}
	p.mu.Lock()
	p.waiters = append(p.waiters, w)
	p.admitWaiters()
	p.mu.Unlock()
	select {
	case <-w.admitted:
		return nil
	case <-ctx.Done():
	}
	p.mu.Lock()
	i := slices.Index(p.waiters, w)
	if i >= 0 {
		p.waiters = slices.Delete(p.waiters, i, i+1)
	}
	p.mu.Unlock()
	if i < 0 { // admitted in the meantime
		p.leave(namespace)
	}
	return ctx.Err()
}

func (p *Pool) leave(namespace string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.running--
	if p.busy[namespace]--; p.busy[namespace] == 0 {
		delete(p.busy, namespace)
	}
	p.admitWaiters()
}

// admitWaiters admits as many waiters as the limits allow. The caller must hold mu.
func (p *Pool) admitWaiters() {
	p.waiters = slices.DeleteFunc(p.waiters, func(w *waiter) bool {
		if p.running >= maxRenderers || p.busy[w.namespace] >= maxPerNamespace {
			return false
		}
		p.running++
		p.busy[w.namespace]++
		close(w.admitted)
		return true
	})
}

// take returns an idle renderer, or starts one.
func (p *Pool) take(ctx context.Context) (*renderer, error) {
	for {
		p.mu.Lock()
		if len(p.idle) == 0 {
			p.mu.Unlock()
			return startRenderer(ctx, p.dir, p.host)
		}
		r := p.idle[len(p.idle)-1]
		p.idle = p.idle[:len(p.idle)-1]
		r.expiry.Stop()
		p.mu.Unlock()
		select {
		case <-r.process.Done(): // killed while idle
			r.stop()
		default:
			return r, nil
		}
	}
}

func (p *Pool) put(r *renderer) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.idle = append(p.idle, r)
	r.expiry = time.AfterFunc(idleTimeout, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		if i := slices.Index(p.idle, r); i >= 0 {
			p.idle = slices.Delete(p.idle, i, i+1)
			p.stopping.Go(r.stop)
		}
	})
}

// Close stops all renderers. No call of Render may be in progress.
func (p *Pool) Close() {
	p.mu.Lock()
	for _, r := range p.idle {
		r.expiry.Stop()
		p.stopping.Go(r.stop)
	}
	p.idle = nil
	p.mu.Unlock()
	p.stopping.Wait()
}
