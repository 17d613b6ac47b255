package gateway

import (
	"bufio"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/gateway/routing"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/inference/openai"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// startEngine runs a gateway for one replica with the given config. A second replica is a canary for all requests.
func startEngine(t *testing.T, config string, replicas ...http.HandlerFunc) (*Gateway, *testGateway) {
	var addrs []string
	for _, f := range replicas {
		addr, _ := fakeWorker(t, f)
		addrs = append(addrs, addr)
	}
	routes := llmRoutes(addrs...)
	m := routes.Models[0]
	m.Versions[0].Config = []byte(config)
	if len(addrs) > 1 {
		m.Trials = []*pb.Trial{{Id: "t", Version: 1, Incumbent: 1, Share: 1000}}
		m.Versions[0].Endpoints[1].Trial = "t"
	}
	r := startRegion(t)
	g, srv := startGateway(t, r, nil)
	r.send(routes)
	awaitRoutes(t, g, ready(1))
	return g, srv
}

func TestRequestsPassUnchanged(t *testing.T) {
	for _, c := range []struct{ config, path, body string }{
		{`{"protocol":"openai"}`, openai.PathChat, chatWhole},
		{`{"protocol":"openai","engine":"vllm"}`, openai.PathChat, `{"model":"m","stream":false}`},
		{`{"protocol":"oip"}`, "/v2/models/m/infer", `{"parameters":{"priority":1,"a":[]},"inputs":[{"data":[null]}]}`},
	} {
		t.Run(c.config, func(t *testing.T) {
			_, srv := startEngine(t, c.config, func(w http.ResponseWriter, r *http.Request) { _, _ = io.Copy(w, r.Body) })
			if _, got, _ := post(t, srv.URL+c.path, []byte(c.body)); got != c.body {
				t.Errorf("got %s, want %s", got, c.body)
			}
		})
	}
}

func TestErrorEventKeepsItsStatus(t *testing.T) {
	_, srv, _ := startLLM(t, nil, emits(`data: {"error":{"message":"bad schema","code":400}}`+"\n\n"))
	for _, request := range []string{chatWhole, chatStream} {
		if status, body, _ := post(t, srv.URL+openai.PathChat, []byte(request)); status != 400 {
			t.Errorf("%s: got %d %s, want 400", request, status, body)
		}
	}
}

func TestCountingUsesNoTokens(t *testing.T) {
	_, srv, _ := startLLM(t, func(c *Config) { c.ClientTokens = 1 }, echo)
	request := []byte(`{"model":"m","system":"` + strings.Repeat("word", 100) + `"}`)
	for range 3 {
		if status, body, _ := post(t, srv.URL+"/v1/messages/count_tokens", request); status != 200 {
			t.Errorf("got %d %s, want 200", status, body)
		}
	}
}

func TestServiceStreams(t *testing.T) {
	for _, breaks := range []bool{false, true} {
		t.Run(fmt.Sprint("breaks=", breaks), func(t *testing.T) {
			resume := make(chan struct{})
			_, srv := startEngine(t, `{"protocol":"http"}`, func(w http.ResponseWriter, _ *http.Request) {
				w.WriteHeader(http.StatusAccepted)
				fmt.Fprintln(w, "<html>")
				w.(http.Flusher).Flush()
				<-resume
				if breaks {
					panic(http.ErrAbortHandler)
				}
			})
			response, err := http.Post(srv.URL+"/v1/models/m/http/", "", nil)
			rxtest.Must(t, err)
			defer response.Body.Close()
			first, _ := bufio.NewReader(response.Body).ReadString('\n')
			wantText(t, response.Status+response.Header.Get("Content-Type")+first, "202", "octet-stream", "<html>")

			close(resume)
			if rest, err := io.ReadAll(response.Body); (err != nil) != breaks || len(rest) > 0 {
				t.Errorf("got %q and the error %v, want nothing, and an error only if the stream breaks", rest, err)
			}
		})
	}
}

func TestCanaryThatBlamesClients(t *testing.T) {
	rejects := func(w http.ResponseWriter, _ *http.Request) { http.Error(w, "exception", http.StatusBadRequest) }
	for name, c := range map[string]struct {
		incumbent http.HandlerFunc
		want      string
	}{
		"a broken model": {echo, "status 200, 1 failed, 0 answered, 1 against replicas"},
		"a bad request":  {rejects, "status 400, 0 failed, 0 answered, 0 against replicas"},
	} {
		t.Run(name, func(t *testing.T) {
			g, srv := startEngine(t, `{"protocol":"http","engine":"mlflow"}`, c.incumbent, rejects)
			status, _, _ := post(t, srv.URL+"/v1/models/m/http/invocations", []byte("{}"))
			var failures int64
			for e := range g.router.Table().Replicas() {
				failures += e.Failures()
			}
			n := outcomesOf(t, g, "rxvision_gateway_canary_requests_total")
			wantText(t, fmt.Sprintf("status %d, %v failed, %v answered, %d against replicas",
				status, n["failed"], n["answered"], failures), c.want)
		})
	}
}

func TestStartHasItsOwnLimit(t *testing.T) {
	t.Parallel()
	for _, c := range []struct{ obstacle, want string }{
		{"", "after 600ms (its rx_model_start_timeout)"},
		{"they keep failing", `they keep failing"`},
	} {
		t.Run(c.obstacle, func(t *testing.T) {
			t.Parallel()
			r := startRegion(t)
			g, srv := startGateway(t, r, func(c *Config) {
				c.Timeout = 400 * time.Millisecond
				c.Hold = time.Millisecond
			})
			routes := llmRoutes("127.0.0.1:1")
			v := routes.Models[0].Versions[0]
			v.Config = []byte(`{"protocol":"openai","rx_model_start_timeout":600000000}`)
			v.Endpoints[0].Ready = false
			v.Obstacle = c.obstacle
			r.send(routes)
			awaitRoutes(t, g, func(tb *routing.Table) bool { return tb.Loaded })
			_, body, _ := post(t, srv.URL+openai.PathChat, []byte(chatWhole))
			wantText(t, body, c.want)
		})
	}
}
