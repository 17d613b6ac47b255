// Package dial finds a server for a node or gateway among the servers of all sites, most of which may be unreachable.
//
// A Pool holds the connections, and a Cursor tracks which servers one client has tried. While a client searches, gRPC
// redials each unreachable server about once a second. That costs one packet and no server time. The client talks
// only to servers that have completed a handshake, so a server that hangs never delays one that works. Its backoff
// applies only to servers that it has already tried.
//
// An Epoch keeps a client from going back to a site that has been replaced.
package dial

import (
	"context"
	"errors"
	"iter"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"

	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	minRedial      = 100 * time.Millisecond
	maxRedial      = 800 * time.Millisecond // gRPC adds up to 20%
	connectTimeout = 5 * time.Second
	idleTimeout    = 30 * time.Second       // an unused connection is closed or no longer redialed after this time
	patience       = 500 * time.Millisecond // how long a search waits for a new connection
	pollInterval   = 250 * time.Millisecond // how often a search reads the list of servers
	maxJitter      = 100 * time.Millisecond // spreads out clients that lost their server together
)

// ErrNoServer is returned while the list of servers is empty.
var ErrNoServer = errors.New("no server is known yet")

// A Pool holds one connection to each server. It is safe for concurrent use.
type Pool struct {
	list     func() []string
	options  func() ([]grpc.DialOption, error)
	watchers sync.WaitGroup

	mu         sync.Mutex
	servers    map[string]*Server // by address
	handshakes uint64             // completed so far
	changed    chan struct{}      // closed and replaced when a connection changes its state
}

// A Server is a connection in a Pool.
type Server struct {
	Address string
	Conn    *grpc.ClientConn

	// Guarded by Pool.mu.
	state     connectivity.State
	handshake uint64    // identifies the latest handshake; 0 before the first
	dialed    time.Time // when the connection was last told to leave the idle state
}

// NewPool returns a pool without connections. The list function returns the current host:port of each server and must
// not block. The options function is called for each new connection.
func NewPool(list func() []string, options func() ([]grpc.DialOption, error)) *Pool {
	return &Pool{list: list, options: options, servers: map[string]*Server{}, changed: make(chan struct{})}
}

// Options returns an options function for NewPool that never fails.
func Options(options ...grpc.DialOption) func() ([]grpc.DialOption, error) {
	return func() ([]grpc.DialOption, error) { return options, nil }
}

// Close closes all connections. The pool must no longer be in use.
func (p *Pool) Close() {
	for _, s := range p.servers {
		_ = s.Conn.Close() // fails only if it is already closed
	}
	p.watchers.Wait()
}

// open returns the server with the given address, and dials it if it is idle. The caller must hold mu.
func (p *Pool) open(address string) (*Server, error) {
	s := p.servers[address]
	if s == nil {
		options, err := p.options()
		if err != nil {
			return nil, err
		}
		conn, err := grpc.NewClient("passthrough:///"+address, append([]grpc.DialOption{
			grpc.WithNoProxy(), // HTTPS_PROXY is for downloads
			grpc.WithIdleTimeout(idleTimeout),
			grpc.WithConnectParams(grpc.ConnectParams{
				Backoff:           backoff.Config{BaseDelay: minRedial, Multiplier: 1.6, Jitter: 0.2, MaxDelay: maxRedial},
				MinConnectTimeout: connectTimeout,
			}),
		}, options...)...)
		if err != nil {
			return nil, err
		}
		s = &Server{Address: address, Conn: conn}
		p.servers[address] = s
		p.watchers.Go(func() { p.watch(s) })
	}
	if s.state == connectivity.Idle && time.Since(s.dialed) >= minRedial {
		s.dialed = time.Now()
		s.Conn.Connect()
	}
	return s, nil
}

// watch records the state of a connection until it is closed.
func (p *Pool) watch(s *Server) {
	for state := connectivity.Idle; state != connectivity.Shutdown; {
		s.Conn.WaitForStateChange(context.Background(), state)
		state = s.Conn.GetState()
		p.mu.Lock()
		s.state = state
		if s.ready() {
			p.handshakes++
			s.handshake = p.handshakes
		}
		close(p.changed)
		p.changed = make(chan struct{})
		p.mu.Unlock()
	}
}

// prune closes the connections to servers that are neither listed nor connected. The caller must hold mu.
func (p *Pool) prune(listed []string) {
	for address, s := range p.servers {
		if !s.ready() && !slices.Contains(listed, address) {
			_ = s.Conn.Close() // fails only if it is already closed
			delete(p.servers, address)
		}
	}
}

func (s *Server) ready() bool  { return s.state == connectivity.Ready }
func (s *Server) failed() bool { return s.state == connectivity.TransientFailure }

// pending reports whether a new connection is still worth waiting for.
func (s *Server) pending() bool { return !s.ready() && !s.failed() && time.Since(s.dialed) < patience }

// Each yields every reachable server once, in random order. If none becomes reachable within wait, it yields one
// unreachable server, so that the caller's request reports the reason. An error ends the sequence.
func (p *Pool) Each(ctx context.Context, wait time.Duration) iter.Seq2[Choice, error] {
	return func(yield func(Choice, error) bool) {
		c := p.Cursor()
		choice, err := c.Next(ctx, wait)
		for yield(choice, err) && choice.Reachable {
			if choice, err = c.Next(ctx, 0); !choice.Reachable || choice.Again {
				return
			}
		}
	}
}

// A Cursor is one client's search for a server. Its methods must not be called concurrently.
type Cursor struct {
	pool     *Pool
	tried    []visit // oldest first; one for each address at most
	stopLook func()  // ends the search that Look started
}

// A visit records that a server was tried, and over which connection.
type visit struct {
	address   string
	handshake uint64
}

// A Choice is the server to try next.
type Choice struct {
	*Server
	Reachable bool // the connection is established
	Again     bool // every reachable server has been tried, including this one
}

// Cursor returns a cursor that has tried no server.
func (p *Pool) Cursor() *Cursor { return &Cursor{pool: p, stopLook: func() {}} }

// Reset starts a new search, in which the latest server comes last. Call it after a server has worked for a while.
func (c *Cursor) Reset() {
	c.Stay()
	c.tried = c.tried[max(len(c.tried)-1, 0):]
}

// Next returns the server to try. It returns a reachable server that has not been tried as soon as there is one. A
// server counts as new after its connection was lost. Otherwise Next waits for pause and returns the server that was
// tried longest ago, preferably a reachable one.
func (c *Cursor) Next(ctx context.Context, pause time.Duration) (Choice, error) {
	c.Stay()
	deadline := time.Now().Add(pause)
	if len(c.tried) > 0 {
		if !sleep.For(ctx, min(pause, rand.N(maxJitter))) {
			return Choice{}, ctx.Err()
		}
	}
	preferred := rand.Int()
	for {
		scan, err := c.scan(preferred, "")
		left := time.Until(deadline)
		switch {
		case scan.untried != nil:
			return c.choose(scan.untried), nil
		case left > 0:
		case scan.pending && left > -2*patience:
			left = pollInterval
		case scan.fallback != nil:
			return c.choose(scan.fallback), nil
		default:
			return Choice{}, err
		}
		if !sleep.OrWake(ctx, min(left, pollInterval), scan.changed) {
			return Choice{}, ctx.Err()
		}
	}
}

// Look searches for an alternative to the latest server in the background, starting after a delay. It calls found if
// a server that has not been tried is reachable. The search ends with the next call of any method.
func (c *Cursor) Look(ctx context.Context, delay time.Duration, found func()) {
	c.Stay()
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	c.stopLook = func() {
		cancel()
		wg.Wait()
	}
	wg.Go(func() {
		current := c.tried[len(c.tried)-1].address
		preferred := rand.Int()
		for active := sleep.For(ctx, delay); active; {
			scan, _ := c.scan(preferred, current) // Next reports errors
			if scan.untried != nil {
				found()
				return
			}
			active = sleep.OrWake(ctx, pollInterval, scan.changed)
		}
	})
}

// Stay ends the search that Look started, if any.
func (c *Cursor) Stay() { c.stopLook() }

// A scan is the result of one pass over the servers.
type scan struct {
	untried  *Server // reachable and not tried yet
	fallback *Server // the best of the others
	pending  bool    // a connection may be established soon
	changed  <-chan struct{}
}

// scan dials the servers, except the one to skip. Normally one connection is enough. It therefore dials only one
// untried server, which the random number preferred selects, until that one has failed or is overdue. The error
// explains why there is no fallback.
func (c *Cursor) scan(preferred int, skip string) (scan, error) {
	p := c.pool
	listed := p.list()
	order := slices.DeleteFunc(slices.Clone(listed), func(a string) bool { return c.visitOf(a) >= 0 })
	if len(order) > 0 {
		i := preferred % len(order)
		order[0], order[i] = order[i], order[0]
		rest := order[1:]
		rand.Shuffle(len(rest), func(i, j int) { rest[i], rest[j] = rest[j], rest[i] })
	}
	for _, v := range c.tried {
		if v.address != skip && slices.Contains(listed, v.address) {
			order = append(order, v.address)
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.prune(listed)
	result := scan{changed: p.changed}
	problem := ErrNoServer
	for i, address := range order {
		s, err := p.open(address)
		if err != nil {
			problem = err
			continue
		}
		if s.ready() && !slices.Contains(c.tried, visit{address, s.handshake}) {
			result.untried = s
			break
		}
		if result.fallback == nil || s.rank() > result.fallback.rank() {
			result.fallback = s
		}
		if result.pending = result.pending || s.pending(); result.pending && i == 0 {
			break
		}
	}
	return result, problem
}

// rank orders servers as fallbacks. A request over a failed connection returns at once, so it beats one that may hang.
func (s *Server) rank() int {
	switch {
	case s.ready():
		return 2
	case s.failed():
		return 1
	}
	return 0
}

// visitOf returns the index of an address in c.tried, or -1.
func (c *Cursor) visitOf(address string) int {
	return slices.IndexFunc(c.tried, func(v visit) bool { return v.address == address })
}

// choose records a visit to s.
func (c *Cursor) choose(s *Server) Choice {
	c.pool.mu.Lock()
	defer c.pool.mu.Unlock()
	now := visit{s.Address, s.handshake}
	choice := Choice{Server: s, Reachable: s.ready(), Again: s.ready() && slices.Contains(c.tried, now)}
	c.tried = slices.DeleteFunc(c.tried, func(v visit) bool {
		return v.address == s.Address || c.pool.servers[v.address] == nil
	})
	c.tried = append(c.tried, now)
	return choice
}
