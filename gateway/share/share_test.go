package share

import (
	"errors"
	"fmt"
	"testing"
)

func TestSharesLeaveRoomForOthers(t *testing.T) {
	s := Pool{Limit: 100}
	fill := func(name string) (held int64) {
		for s.Take(Tenant{name, true}, 1, 0) == nil {
			held++
		}
		return held
	}
	if got := fmt.Sprint(fill("a"), fill("b"), fill("c"), fill("d")); got != "75 18 1 1" {
		t.Errorf("four tenants got %s, want 75 18 1 1", got)
	}

	s = Pool{Limit: 100}
	if err := s.Take(Tenant{"a", true}, 94, 0); err != nil {
		t.Errorf("a tenant's only request: %v", err)
	}
	if err := s.Take(Tenant{"b", true}, 6, 0); !errors.Is(err, ErrOverShare) {
		t.Errorf("got %v, want the rest to be kept for small requests", err)
	}
	if err := s.Take(Tenant{"b", false}, 7, 0); !errors.Is(err, ErrOverLimit) {
		t.Errorf("got %v, want the limit to hold", err)
	}
}
