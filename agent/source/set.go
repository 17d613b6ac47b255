package source

import (
	"context"
	"errors"
	"io/fs"
	"net/http"
	"sync"
	"time"

	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/internal/vault"
)

// MaxRequests limits the number of requests that one task's templates may depend on.
const MaxRequests = 1000

// MaxBytes limits the total size of one task's requests and their responses, which the agent keeps in memory.
const MaxBytes = 32 << 20

const (
	// filePoll is the time between two reads of a task's file.
	filePoll = 2 * time.Second
	// fileRate limits how fast a task's files are read, in bytes per second.
	fileRate = 2 * MaxBytes
	// oversizePause is how long a request is not watched after its response has exceeded MaxBytes.
	oversizePause = time.Minute
)

var errOversize = rejectf("the task reads more than %d MiB of data: read less, or use an artifact", MaxBytes>>20)

// Task describes the task that a Set reads for.
type Task struct {
	// AllocID identifies the task's allocation.
	AllocID string
	// Namespace is the job's namespace.
	Namespace string
	// Scope is equal for tasks whose identities have the same permissions.
	Scope string
	// Stopping reports whether the task has been asked to stop, which reduces its permissions. It may be nil.
	Stopping func() bool
	// Identity returns the task's token for the servers' API.
	Identity func(context.Context) (string, error)
	// ConsulToken returns the task's own token for Consul, or "" for the node's. It is nil if the task never has one.
	ConsulToken func() (string, error)
	// ReadFile reads one of the task's files.
	ReadFile func(path string) ([]byte, error)
	// LeaseFile is where the task's leased secrets are stored for the next agent. No task may be able to read it.
	LeaseFile string
}

func (t Task) stopping() bool { return t.Stopping != nil && t.Stopping() }

// A Set watches the requests of one task. It is safe for concurrent use.
type Set struct {
	node    *Node
	task    Task
	changed chan struct{} // capacity 1
	denied  chan struct{} // capacity 1
	local   semaphore     // lets the agent answer only one request at a time from the node itself
	wg      sync.WaitGroup

	mu      sync.Mutex
	entries map[Request]*entry
	size    int // of all entries, in bytes
	token   vault.Token
	closed  bool

	saving sync.Mutex // orders writes of the lease file; acquired before mu
}

// An entry is a watched request. Set.mu guards its mutable fields.
type entry struct {
	request Request
	stop    context.CancelFunc
	settled chan struct{} // closed when the state is no longer pending

	state State
	used  bool         // a template depends on the entry
	lease *vault.Lease // set if the response was issued to this task
	pause func()       // stops watching for oversizePause
}

func (e *entry) size() int { return e.request.Size() + e.state.Response.size() }

// NewSet returns an empty Set. Close it when the task has finished.
func (n *Node) NewSet(t Task) *Set {
	return &Set{
		node: n, task: t, entries: map[Request]*entry{},
		changed: make(chan struct{}, 1), denied: make(chan struct{}, 1), local: make(semaphore, 1),
	}
}

// Changed returns a channel that receives a value after any state has changed. It supports one receiver at a time.
func (s *Set) Changed() <-chan struct{} { return s.changed }

func notify(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// Get returns the state of a request, and starts watching it if necessary. It waits for the first attempt to finish
// or for ctx to be done. The watch continues regardless of ctx.
func (s *Set) Get(ctx context.Context, r Request) State {
	s.mu.Lock()
	e := s.entries[r]
	if e == nil && (s.closed || len(s.entries) >= MaxRequests) {
		s.mu.Unlock()
		return State{Err: rejectf("the task reads more than %d different items: read fewer of them", MaxRequests)}
	}
	if e == nil && s.size+r.Size() > MaxBytes {
		s.mu.Unlock()
		return State{Err: errOversize}
	}
	if e == nil {
		e = s.start(r, nil)
	}
	e.used = true
	s.mu.Unlock()
	select {
	case <-e.settled:
	case <-ctx.Done():
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return e.state
}

// Current returns the present states of the requests in an earlier snapshot. It starts no watches.
func (s *Set) Current(earlier Snapshot) Snapshot {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := make(Snapshot, len(earlier))
	for r := range earlier {
		if e := s.entries[r]; e != nil {
			now[r] = e.state
		} else {
			now[r] = State{dropped: true}
		}
	}
	return now
}

// Retain stops watching the requests that are in none of the snapshots. Leases are renewed until they end, because the
// task may still be using the secret.
func (s *Set) Retain(used ...Snapshot) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for r, e := range s.entries {
		e.used = false
		for _, snapshot := range used {
			if _, ok := snapshot[r]; ok {
				e.used = true
			}
		}
		if !e.used && e.lease == nil {
			s.drop(e)
		}
	}
}

// Close stops all watches and waits for them.
func (s *Set) Close() {
	s.mu.Lock()
	s.closed = true
	for _, e := range s.entries {
		e.stop()
	}
	s.mu.Unlock()
	s.wg.Wait()
}

// drop stops watching an entry. The caller must hold mu.
func (s *Set) drop(e *entry) {
	e.stop()
	if s.entries[e.request] == e {
		delete(s.entries, e.request)
		s.size -= e.size()
	}
}

// start starts watching a request. The stored argument is a secret from the previous agent, or nil. The caller must
// hold mu.
func (s *Set) start(r Request, stored *storedLease) *entry {
	ctx, cancel := context.WithCancel(context.Background())
	e := &entry{request: r, stop: cancel, settled: make(chan struct{})}
	if stored != nil {
		e.state.Response = stored.Response
		e.lease = &stored.Lease
		close(e.settled)
	}
	s.entries[r] = e
	s.size += e.size()
	token := s.token
	s.wg.Go(func() {
		for again := true; again; {
			again = s.watch(ctx, e, token) && sleep.For(ctx, oversizePause)
		}
	})
	return e
}

// watch keeps an entry up to date. It reports whether it was interrupted, as opposed to having nothing left to do.
func (s *Set) watch(ctx context.Context, e *entry, token vault.Token) (interrupted bool) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	s.mu.Lock()
	e.pause = cancel
	s.mu.Unlock()
	report := func(resp *Response, err error) { s.report(e, resp, err) }
	switch r := e.request; r.Backend {
	case Consul:
		s.watchConsul(ctx, r, report)
	case Servers:
		s.node.subscribe(ctx, s.task, r, report)
	case Vault:
		s.watchVault(ctx, e, token)
	case File:
		s.watchFile(ctx, e)
	case Sockaddr:
		if s.local.acquire(ctx) == nil { // some functions start a process
			report(evaluateSockaddr(r.Target))
			s.local.release()
		}
	default:
		report(nil, rejectf("unknown backend %q", r.Backend))
	}
	return ctx.Err() != nil
}

// report records the result of an attempt. After a failure, the entry keeps its last response.
func (s *Set) report(e *entry, resp *Response, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if resp != nil && s.entries[e.request] == e {
		if size := s.size + resp.size() - e.state.Response.size(); size <= MaxBytes {
			s.size = size
		} else {
			e.pause() // the watch holds the response too
			resp = nil
			err = errOversize
		}
	}
	old := e.state
	e.state.Err = err
	if resp != nil {
		e.state.Response = resp
	}
	if old.Pending() {
		close(e.settled)
	}
	sameData := resp == nil || old.Response != nil && old.Response.Version == resp.Version
	if !sameData || message(old.Err) != message(err) {
		notify(s.changed)
	}
}

func message(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}

func (s *Set) watchFile(ctx context.Context, e *entry) {
	for ok := true; ok && s.local.acquire(ctx) == nil; ok = sleep.For(ctx, filePoll) {
		data, err := s.task.ReadFile(e.request.Target)
		switch {
		case errors.Is(err, fs.ErrNotExist):
			s.report(e, newResponse(http.StatusNotFound, nil), nil)
		case err != nil:
			s.report(e, nil, rejectf("cannot read %s: %w", e.request, err))
		default:
			s.report(e, newResponse(http.StatusOK, data), nil)
		}
		time.Sleep(time.Duration(len(data)) * time.Second / fileRate)
		s.local.release()
	}
}
