package gateway

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/inference/oip"
)

// TestResponseCache sends the same input to a cached model in several encodings. The model runs once, and each client
// gets its own encoding and request ID back.
func TestResponseCache(t *testing.T) {
	r := startRegion(t)
	g, front := startGateway(t, r, nil)
	entered := make(chan struct{}, 1)
	leave := make(chan struct{})
	addr, calls := fakeWorker(t, func(w http.ResponseWriter, r *http.Request) {
		select {
		case entered <- struct{}{}:
		default: // the test waits only for the first call
		}
		<-leave
		brightness(w, r)
	})
	routes := routesFor(nil, addr)
	routes.Models[0].Versions[0].Config = []byte(`{"model":"m","response_cache":{"enable":true}}`)
	r.send(routes)
	awaitRoutes(t, g, ready(1))
	send := func(id, value string) (int, string, http.Header) {
		return post(t, front.URL+"/v2/models/m/infer",
			fmt.Appendf(nil, `{"id":%q,"inputs":[{"name":"x","datatype":"FP32","shape":[1,1],"data":[%s]}]}`, id, value))
	}
	var wg sync.WaitGroup
	for i := range 20 { // concurrent requests share one run
		wg.Go(func() {
			code, body, _ := send(fmt.Sprint("client-", i), "7")
			if code != 200 || !strings.Contains(body, fmt.Sprintf(`"id":"client-%d"`, i)) ||
				!strings.Contains(body, "[100,7]") {
				t.Errorf("%d %s", code, body)
			}
		})
	}
	<-entered
	close(leave)
	wg.Wait()
	if _, _, h := send("a", "7.0"); h.Get(cacheHeader) != cacheHit || calls.Load() != 1 {
		t.Errorf("got cache status %q after %d model runs, want a hit after 1 run", h.Get(cacheHeader), calls.Load())
	}
	conn, err := grpc.NewClient(front.Addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	response, err := (&oip.GRPCClient{Conn: conn}).Infer(t.Context(), "m", "", &oip.Request{
		Inputs: []oip.Tensor{oip.FromFloat32("x", []int64{1, 1}, []float32{7})},
	})
	if err != nil {
		t.Fatal(err)
	}
	if y, err := response.Outputs[0].Floats(); err != nil || !slices.Equal(y, []float64{100, 7}) || calls.Load() != 1 {
		t.Errorf("over gRPC: %v (%v) after %d runs", y, err, calls.Load())
	}
	_, body, h := send("b", "8")
	if h.Get(cacheHeader) != cacheMiss || !strings.Contains(body, "[100,8]") || calls.Load() != 2 {
		t.Errorf("another input: %q %s", h.Get(cacheHeader), body)
	}
	r.send(routesFor(nil, addr)) // disables caching
	awaitRoutes(t, g, func(tb *routing.Table) bool { return ready(1)(tb) && !tb.Models["m"].Cached })
	if _, _, h := send("c", "7"); h.Get(cacheHeader) != "" || calls.Load() != 3 {
		t.Errorf("a model that is not cached: %q after %d runs", h.Get(cacheHeader), calls.Load())
	}
}
