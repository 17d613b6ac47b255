// Package share divides the gateway's memory, in-flight slots and queue places among tenants.
package share

import (
	"errors"
	"sync"
)

// A Tenant is the namespace that serves a call's model or, until the model is known, the caller.
type Tenant struct {
	Name    string
	Limited bool // there may be others, so it gets only a share
}

// Pool divides a resource among tenants. A tenant may hold three times what is still free. One alone can thus take
// three quarters. The last sixteenth is only for tenants that hold little, so that a few cannot take everything.
type Pool struct {
	Limit int64

	mu    sync.Mutex
	total int64
	held  map[string]int64 // by tenant
}

// Errors of Pool.Take.
var (
	ErrOverLimit = errors.New("the limit is reached")
	ErrOverShare = errors.New("the tenant's share is used up")
)

// Take adds n, which may be negative, to what t holds. The calling request holds own already. A tenant's only request
// may exceed its share, so that the largest allowed request can pass.
func (p *Pool) Take(t Tenant, n, own int64) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	held := p.held[t.Name]
	free := p.Limit - p.total - n
	little := held+n <= max(1, p.Limit/256)
	exceeds := free < p.Limit/16 || (held > own && held+n > 3*free)
	switch {
	case n > 0 && free < 0:
		return ErrOverLimit
	case n > 0 && t.Limited && !little && exceeds:
		return ErrOverShare
	}

	if p.held == nil {
		p.held = map[string]int64{}
	}
	p.total += n
	p.held[t.Name] = held + n
	if held+n == 0 {
		delete(p.held, t.Name)
	}
	return nil
}

// Give returns n that t has taken.
func (p *Pool) Give(t Tenant, n int64) { _ = p.Take(t, -n, 0) }

// Used returns what all tenants hold.
func (p *Pool) Used() int64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.total
}
