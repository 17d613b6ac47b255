package gateway

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// TestSequenceAffinity checks that a sequence sticks to one replica after a scale-up, even through a gateway that has
// never seen it, and that it can start again when that replica goes away.
func TestSequenceAffinity(t *testing.T) {
	r := startRegion(t)
	var addrs []string
	for i := range 4 {
		var open sync.Map
		addr, _ := fakeWorker(t, func(w http.ResponseWriter, r *http.Request) {
			body, _ := io.ReadAll(r.Body)
			length, _ := oip.ParseHeaderLength(r.Header.Get(oip.HeaderLength))
			request, err := oip.DecodeRequest(body, length)
			if err != nil {
				t.Error(err)
				return
			}
			id, start, _ := request.Sequence()
			if start {
				open.Store(id, true)
			}
			if _, ok := open.Load(id); !ok {
				http.Error(w, `{"error":"no sequence here","code":"`+oip.CodeUnknownSequence+`"}`, http.StatusBadRequest)
				return
			}
			fmt.Fprint(w, i)
		})
		addrs = append(addrs, addr)
	}
	// newGateway returns the URL of a new gateway that knows the first n replicas.
	newGateway := func(n int) string {
		r.send(routesFor(nil, addrs[:n]...))
		g, srv := startGateway(t, r, nil)
		awaitRoutes(t, g, ready(n))
		return srv.URL
	}
	send := func(url string, sequence int, start bool) string {
		const format = `{"parameters":{"sequence_id":%d,"sequence_start":%t},` +
			`"inputs":[{"name":"x","datatype":"FP32","shape":[1],"data":[1]}]}`
		_, body, _ := post(t, url+"/v2/models/m/infer", fmt.Appendf(nil, format, sequence, start))
		return body
	}
	url := newGateway(2)
	homes := map[int]string{}
	for sequence := 1; sequence < 20; sequence++ {
		homes[sequence] = send(url, sequence, true)
	}
	if got := slices.Compact(slices.Sorted(maps.Values(homes))); !slices.Equal(got, []string{"0", "1"}) {
		t.Fatalf("the sequences started on %q, want both replicas", got)
	}
	url = newGateway(4)
	for sequence, home := range homes {
		if got := send(url, sequence, false); got != home {
			t.Errorf("sequence %d started on replica %s, and then got %s", sequence, home, got)
		}
	}
	if got, want := send(url, 99, false), `{"error":"no sequence here"}`; got != want {
		t.Errorf("unknown sequence: got %s, want %s", got, want)
	}
	url = newGateway(1)
	for sequence := range homes {
		if got := send(url, sequence, true); got != "0" {
			t.Errorf("sequence %d started again on %s, want replica 0", sequence, got)
		}
	}
}

// TestTimeoutIsPropagated checks that the worker receives the remaining time, and that the client gets 504 after the
// timeout.
func TestTimeoutIsPropagated(t *testing.T) {
	r := startRegion(t)
	g, srv := startGateway(t, r, nil)
	received := make(chan string, 1)
	addr, _ := fakeWorker(t, func(_ http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		received <- r.Header.Get(oip.HeaderTimeout)
		<-r.Context().Done()
	})
	r.send(routesFor(nil, addr))
	awaitRoutes(t, g, ready(1))
	for header, want := range map[string]int{"100m": 504, "soon": 400, "m": 400, "123456789S": 400} {
		req, err := http.NewRequest("POST", srv.URL+"/v2/models/m/infer", strings.NewReader("x"))
		if err != nil {
			t.Fatal(err)
		}
		req.Header.Set(oip.HeaderTimeout, header)
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		if resp.StatusCode != want {
			t.Errorf("%s: %d, want %d", header, resp.StatusCode, want)
		}
	}
	left := 0
	unit := ""
	if _, err := fmt.Sscanf(<-received, "%d%s", &left, &unit); err != nil || unit != "u" ||
		left <= 0 || left > 100_000 {
		t.Errorf("worker got timeout %d%s (%v), want at most 100000u", left, unit, err)
	}
}

// TestMaxTimeout checks the largest timeout that the header can express.
func TestMaxTimeout(t *testing.T) {
	c := &call{ctx: t.Context()}
	cancel, err := c.applyTimeout("99999999H")
	if err != nil {
		t.Fatal(err)
	}
	defer cancel()
	if c.ctx.Err() != nil {
		t.Errorf("context expired immediately: %v", context.Cause(c.ctx))
	}
}
