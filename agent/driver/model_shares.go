package driver

import (
	"fmt"
	"maps"
	"sync"
)

// cacheReserve is the fraction of the cache, 1/cacheReserve, that a namespace must leave to the others.
const cacheReserve = 4

// cacheShares limits how much of the cache the tasks of one namespace can pin. The zero value is ready to use.
type cacheShares struct {
	mu     sync.Mutex
	claims map[*cacheClaim]bool
}

// A cacheClaim lists the files that one task pins.
type cacheClaim struct {
	namespace string
	sizes     map[string]int64 // by digest
}

// claim counts files against a namespace's share of a cache until release is called. A file counts once, however many
// tasks use it. The empty namespace has no limit.
func (s *cacheShares) claim(namespace string, sizes map[string]int64, cacheBytes int64) (release func(), err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	files := map[string]int64{}
	for c := range s.claims {
		if c.namespace == namespace {
			maps.Copy(files, c.sizes)
		}
	}
	before := totalSize(files)
	maps.Copy(files, sizes)
	after := totalSize(files)
	if share := cacheBytes - cacheBytes/cacheReserve; namespace != "" && after > max(share, before) {
		return nil, fmt.Errorf("the models of namespace %q would take %d bytes, but it may use %d of the node's cache: "+
			"stop a task, or raise the agent's --artifact-cache-bytes", namespace, after, share)
	}

	c := &cacheClaim{namespace, sizes}
	if s.claims == nil {
		s.claims = map[*cacheClaim]bool{}
	}
	s.claims[c] = true
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.claims, c)
	}, nil
}

func totalSize(sizes map[string]int64) (total int64) {
	for _, size := range sizes {
		total += size
	}
	return total
}
