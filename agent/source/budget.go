package source

import "sync"

// Every request takes a connection. Consul accepts 200 connections from one address by default, and a server accepts
// about 4,000. The limits leave room for the agent's other requests, such as service registrations.
const (
	maxConsulBlocking  = 160
	maxServersBlocking = 2000
	maxImmediate       = 16 // requests that do not block, per backend
	// MaxTaskRequests limits the requests in progress on the API sockets of a node's tasks.
	MaxTaskRequests = 1000
)

// taskAPI names the budget of the tasks' API sockets.
const taskAPI Backend = "task API"

// AdmitTaskRequest counts a request that a task sends to the servers itself, until done is called. It returns nil if
// the namespace has used up its share of MaxTaskRequests.
func (n *Node) AdmitTaskRequest(namespace string) (done func()) {
	b := n.budget(taskAPI)
	if !b.reserve(namespace) {
		return nil
	}
	return func() { b.release(namespace) }
}

// A budget limits a node's concurrent requests to one backend.
type budget struct {
	immediate semaphore
	limit     int // of blocking queries

	mu       sync.Mutex
	blocking int
	held     map[string]int // blocking queries by namespace
}

func (n *Node) budget(backend Backend) *budget {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.budgets == nil {
		n.budgets = map[Backend]*budget{
			Consul: newBudget(maxConsulBlocking), Servers: newBudget(maxServersBlocking), taskAPI: newBudget(MaxTaskRequests),
		}
	}
	return n.budgets[backend]
}

func newBudget(limit int) *budget {
	return &budget{immediate: make(semaphore, maxImmediate), limit: limit, held: map[string]int{}}
}

// reserve reports whether a namespace may run another blocking query, and if so counts it. A namespace may use three
// quarters of what the other namespaces leave free.
func (b *budget) reserve(namespace string) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	others := b.blocking - b.held[namespace]
	if b.held[namespace] >= (b.limit-others)*3/4 {
		return false
	}
	b.blocking++
	b.held[namespace]++
	return true
}

func (b *budget) release(namespace string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.blocking--
	if b.held[namespace]--; b.held[namespace] == 0 {
		delete(b.held, namespace)
	}
}
