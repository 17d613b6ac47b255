package hook

import (
	"testing"
	"time"
)

func TestIdleNamespacesLoseTheirLimiter(t *testing.T) {
	var turns reportTurns
	now := time.Now()
	for range progressBurst {
		turns.take("a", now)
	}
	if !turns.take("b", now) {
		t.Error("one namespace has used the turns of another")
	}
	if turns.take("a", now) {
		t.Error("got a turn beyond the burst")
	}

	turns.take("c", now.Add(time.Minute))
	if got := len(turns.limiters); got != 1 {
		t.Errorf("got %d limiters, want 1", got)
	}
}
