package queue

import (
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rxvision/rxvision/gateway/routing"
)

func TestLimitIsNamed(t *testing.T) {
	q := New(nil, 2, 0)
	for range 2 {
		held := q.Ticket(Request{Model: "m"})
		held.enter()
	}

	ticket := q.Ticket(Request{})
	err := ticket.Hold(t.Context(), nil, errors.New("why"), routing.ReplicaPossible)
	const want = "why; limit of 2 requests waiting for a replica reached (the gateway's --max-held)"
	if fmt.Sprint(err) != want {
		t.Errorf("got %v, want %s", err, want)
	}
}

func TestClosedTicketPassesItsSlotOn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		replica := &routing.Replica{Slots: 1}
		m := &routing.Model{Versions: []*routing.Version{{Ready: []*routing.Replica{replica}}}}
		q := New(func() *routing.Table { return &routing.Table{Models: map[string]*routing.Model{"m": m}} }, 2, 0)
		r := Request{Policy: Policy{NeedsSlot: true, SlotTimeout: time.Hour}, Model: "m", Slots: new(Slots)}
		expect := func(want string) {
			t.Helper()
			synctest.Wait()
			if got := fmt.Sprint(replica.InFlight.Load(), " running, ", q.Len(), " waiting"); got != want {
				t.Errorf("got %s, want %s", got, want)
			}
		}

		first, second := q.Ticket(r), q.Ticket(r)
		first.Take(t.Context(), nil)
		go second.Take(t.Context(), nil)
		expect("1 running, 1 waiting")
		first.Close()
		expect("1 running, 0 waiting")
		second.Close()
		expect("0 running, 0 waiting")
	})
}
