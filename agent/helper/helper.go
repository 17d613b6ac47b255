// Package helper starts the processes that read a tenant's files and servers, so that the agent never does. A helper
// has no privileges, and reaches only the directories and connections that the agent sends it. It has a memory limit
// and deadlines, and can be killed at any time.
//
// This package holds the agent's side and the protocol. The code that runs in a helper is in agent/unprivileged.
package helper

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/bufpool"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/proc"
	"github.com/rxvision/rxvision/internal/sleep"
)

// Arg is the first argument of a helper process.
const Arg = "__rx-helper"

// NetworkVariable is set for a helper that will get connections. It must load the node's certificates while it can.
const NetworkVariable = "RX_HELPER_NETWORK"

// ErrEnded means that a helper has exceeded a limit, has crashed or was killed. Another helper can repeat the work.
var ErrEnded = errors.New("the process that reads the task's files has ended")

// Limits apply to the helpers of a Pool.
type Limits struct {
	Memory          int64         // bytes of one helper
	NamespaceMemory int64         // bytes for all helpers, proxies and downloads of a namespace, beyond idleMemory each
	Stall           time.Duration // of a call, without any progress
	Call            time.Duration // of a call, in total
	Cancel          time.Duration // of a call, after its caller has given up
}

// DefaultLimits allow for the largest folders and buckets that a job may name.
var DefaultLimits = Limits{
	Memory: 1 << 30, NamespaceMemory: 2 << 30, Stall: 5 * time.Minute, Call: 24 * time.Hour, Cancel: 10 * time.Second,
}

// HostLimits returns DefaultLimits, but gives each namespace a sixteenth of this host's memory if that is more.
func HostLimits() Limits {
	limits := DefaultLimits
	var host syscall.Sysinfo_t
	if syscall.Sysinfo(&host) == nil {
		limits.NamespaceMemory = max(limits.NamespaceMemory, int64(host.Totalram)*int64(host.Unit)/16)
	}
	return limits
}

const (
	idleMemory    = cluster.IdleCompanionMB << 20 // bytes
	watchInterval = 250 * time.Millisecond
	// exitPatience limits the wait for a killed helper. It may be in a long system call, but runs no more of its code.
	exitPatience = time.Second
	nobody       = 65534

	// maxPacks limits the objects that the agent holds for the helpers of one namespace.
	maxPacks         = 5
	packsPerManifest = 3
)

// A Pool starts the helpers of a node. It is safe for concurrent use.
type Pool struct {
	isolate bool
	limits  Limits

	mu     sync.Mutex
	memory map[*companion]int64 // as last measured, beyond idleMemory; it lists all that run
}

// A companion is a process whose memory counts toward its namespace's share.
type companion struct {
	namespace string
	transfers *semaphore.Weighted // shared by the helpers of the namespace
}

// NewPool returns a Pool. On a host that cannot isolate tasks, its helpers keep the agent's user and file system.
func NewPool(host proc.Capabilities, limits Limits) *Pool {
	return &Pool{isolate: host.Isolation, limits: limits, memory: map[*companion]int64{}}
}

// Options describe what a helper may do.
type Options struct {
	Namespace string
	UID, GID  int  // a UID of 0 means nobody
	AnyOwner  bool // see proc.Confinement

	// Network provides the helper's connections, through its Proxy and DialContext. It may be nil.
	Network *http.Transport
	// Store forwards a request to the servers, on behalf of the task's allocation. It may be nil.
	Store func(context.Context, StoreRequest) ([]byte, error)
	// Notice shows a message to the user. It may be nil.
	Notice func(Message)
}

// A Helper is a running process.
type Helper struct {
	*Conn
	*companion
	child *proc.Child
	loops sync.WaitGroup
}

// Start starts a helper, which the caller must close.
func (p *Pool) Start(o Options) (*Helper, error) {
	c := proc.Confinement{
		MemoryBytes: uint64(p.limits.Memory), Isolate: p.isolate, UID: o.UID, GID: o.GID, AnyOwner: o.AnyOwner,
	}
	if c.UID == 0 {
		c.UID, c.GID = nobody, nobody
	}
	const maxThreads = 8
	env := []string{fmt.Sprint("GOMAXPROCS=", min(runtime.GOMAXPROCS(0), maxThreads))}
	if o.Network != nil {
		env = append(env, NetworkVariable+"=1",
			"SSL_CERT_FILE="+os.Getenv("SSL_CERT_FILE"), "SSL_CERT_DIR="+os.Getenv("SSL_CERT_DIR"))
	}
	child, err := proc.StartChild(Arg, env, c)
	if err != nil {
		return nil, fmt.Errorf("start the process that reads the task's files: %v", err) //nolint:errorlint // never permanent
	}

	h := &Helper{Conn: NewConn(child.Conn), child: child, companion: p.add(o.Namespace)}
	h.takesFiles = false
	h.reserve = h.reserveTransfer
	h.offer(o)
	h.loops.Go(h.serve)
	h.loops.Go(func() { p.watch(h) })
	return h, nil
}

// add records a new companion, and gives it its namespace's share of the agent's memory.
func (p *Pool) add(namespace string) *companion {
	p.mu.Lock()
	defer p.mu.Unlock()
	c := &companion{namespace: namespace, transfers: semaphore.NewWeighted(maxPacks)}
	for other := range p.memory {
		if other.namespace == namespace {
			c.transfers = other.transfers
		}
	}
	p.memory[c] = 0
	return c
}

func (p *Pool) remove(c *companion) {
	p.mu.Lock()
	defer p.mu.Unlock()
	delete(p.memory, c)
}

// reserveTransfer implements Conn.reserve. Small calls, such as the reports of a gang, need no reservation.
func (h *Helper) reserveTransfer(call *frame, dataLen int) (release func(), _ error) {
	var r StoreRequest
	if call.Method == string(Store) {
		_ = call.get(&r) // the handler reports it
	}

	var packs int64
	readsManifest := r.Get != "" && !strings.Contains(r.Get, "-")
	switch {
	case readsManifest, dataLen > bufpool.Size:
		packs = packsPerManifest
	case r.Get != "", dataLen > maxHeadBytes:
		packs = 1
	default:
		return func() {}, nil
	}
	return func() { h.transfers.Release(packs) }, h.transfers.Acquire(h.ctx, packs)
}

// offer adds the methods that the options allow.
func (h *Helper) offer(o Options) {
	Progress.Handle(h.Conn, func(context.Context, None) (None, error) { return None{}, nil })
	if o.Notice != nil {
		Notice.Handle(h.Conn, func(_ context.Context, m Message) (None, error) {
			m.Text = errtext.ClipTo(m.Text, maxTextBytes)
			o.Notice(m)
			return None{}, nil
		})
	}
	if o.Store != nil {
		Store.Handle(h.Conn, func(ctx context.Context, r StoreRequest) (Attached, error) {
			data, err := o.Store(ctx, r)
			return Attached{Data: data}, err
		})
	}
	if o.Network != nil {
		offerNetwork(h.Conn, o.Network)
	}
}

func (h *Helper) serve() {
	h.Serve()
	h.child.Kill()
	select {
	case <-h.child.Done():
		h.kill(h.child.Reason())
	case <-time.After(exitPatience):
		h.kill("it has closed its connection")
	}
	h.workers.Wait()
}

// kill ends the helper and all calls. Only the first reason counts.
func (h *Helper) kill(reason string) {
	h.end(fmt.Errorf("%w: %s", ErrEnded, reason))
	h.child.Kill()
	h.socket.Close()
}

// Err returns nil while the helper runs, and then an error that wraps ErrEnded.
func (h *Helper) Err() error { return context.Cause(h.ctx) }

// Close kills the helper, and waits for the agent's handlers.
func (h *Helper) Close() {
	h.kill("it is no longer needed")
	h.loops.Wait()
}

// OpenDir opens a directory as the attachment of a call. The caller must close it.
func (h *Helper) OpenDir(path string) (Attached, error) {
	dir, err := h.child.OpenDir(path)
	if err != nil {
		return Attached{}, err
	}
	return Attached{Files: []*os.File{dir}}, nil
}

// watch enforces the deadlines and the namespace's share of memory, until the helper has ended.
func (p *Pool) watch(h *Helper) {
	for sleep.For(h.ctx, watchInterval) {
		if reason := h.overdue(p.limits); reason != "" {
			h.kill(reason)
		} else if p.mustYield(h.companion, h.child.Memory()) {
			h.kill(p.overShare().Error())
		}
	}
	p.remove(h.companion)
}

// Count counts the memory of another process that works for a namespace, such as a proxy, until ctx is canceled. It
// returns an error as soon as the caller must end that process. The function measure returns bytes.
func (p *Pool) Count(ctx context.Context, namespace string, measure func() int64) error {
	c := p.add(namespace)
	defer p.remove(c)
	for sleep.For(ctx, watchInterval) {
		if p.mustYield(c, measure()) {
			return p.overShare()
		}
	}
	return nil
}

func (p *Pool) overShare() error {
	return fmt.Errorf("the node's helpers, proxies and downloads of the namespace have over %d MiB of memory",
		p.limits.NamespaceMemory>>20)
}

// overdue describes the deadline that a call has missed, or returns "".
func (h *Helper) overdue(l Limits) string {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.queued || len(h.incoming) > 0 {
		h.heard = time.Now() // a wait for the agent or the servers is no stall
	}
	for _, call := range h.outgoing {
		if h.queued && !call.canceled.IsZero() {
			call.canceled = time.Now() // its answer cannot get through
		}
		age := time.Since(call.started)
		switch {
		case !call.canceled.IsZero() && time.Since(call.canceled) > l.Cancel:
			return "it did not stop when it was asked to"
		case min(age, time.Since(h.heard)) > l.Stall:
			return fmt.Sprintf("it made no progress for %v", l.Stall)
		case age > l.Call:
			return fmt.Sprintf("it has not finished after %v", l.Call)
		}
	}
	return ""
}

// mustYield records a companion's memory. It reports whether it and the smaller ones of its namespace exceed the
// namespace's share, so that the largest go first.
func (p *Pool) mustYield(c *companion, bytes int64) bool {
	bytes = max(bytes-idleMemory, 0)
	p.mu.Lock()
	defer p.mu.Unlock()
	p.memory[c] = bytes
	if bytes == 0 {
		return false
	}

	var sum int64
	for other, used := range p.memory {
		if other.namespace == c.namespace && used <= bytes {
			sum += used
		}
	}
	return sum > p.limits.NamespaceMemory
}
