package worker

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestTensorPool(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var p tensorPool
		first := p.get(100)
		p.put(first)
		if again := p.get(60); &again[0] != &first[0] {
			t.Error("a free buffer was not reused")
		}
		if other := p.get(60); &other[0] == &first[0] {
			t.Error("a buffer has two users")
		}

		for size := range 1000 {
			p.put(p.get(1 + size))
		}
		if len(p.free) != 1 {
			t.Errorf("one user of growing buffers has left %d, want 1", len(p.free))
		}

		p.put(p.get(1000))
		time.Sleep(2 * poolIdleTime)
		if p.reuse(1000) != nil {
			t.Error("an idle pool has kept a buffer")
		}
	})
}
