// Package tracking relays one task's calls to MLflow through the servers, with the task's workload identity.
//
// An outage of MLflow must neither stop a training nor use up its grace period. Calls that only log are therefore kept
// in a file, and delivered in order when MLflow is back. Other calls wait for it, until the task begins to stop.
package tracking

import (
	"bytes"
	"context"
	"crypto/subtle"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/lobby"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	// patience is how long MLflow may take to respond before it counts as unavailable, where it matters.
	patience = 5 * time.Second
	// maxWait is how long one attempt of a call waits for an outage to end. MLflow's client makes eight attempts.
	maxWait = time.Minute
	// finishTime limits the delivery of kept calls after the task has exited.
	finishTime = 20 * time.Second
	retryPause = time.Second
	// maxCall limits the body of a call that may be kept, in bytes. MLflow limits a batch to 1 MB.
	maxCall = 2 << 20

	apiRoot = "/api/2.0/mlflow/"
)

// deferrable matches the calls whose response the client does not need, and which MLflow can apply twice.
var deferrable = regexp.MustCompile(`^` + apiRoot + `runs/(log-metric|log-batch|log-parameter|set-tag|update)$`)

// Config configures a Relay.
type Config struct {
	Servers http.RoundTripper                     // reaches the servers, whatever the URL's host
	Token   func(context.Context) (string, error) // returns the task's workload identity
	Secret  string                                // the bearer token that the task must send
	Spool   string                                // path of the file for kept calls
	Admit   func() (done func())                  // returns nil if the namespace has too many requests under way
	Report  func(format string, args ...any)      // adds a task event

	// The task's process gets the job's run at most once, as with MLFLOW_RUN_ID. RunID is set if it has opened that
	// run, and GotRun is called when it does.
	RunID  string
	GotRun func(id string)
}

// A Relay serves one run of a task. It is safe for concurrent use.
type Relay struct {
	cfg    Config
	spool  *spool
	bodies *semaphore.Weighted // bytes of requests that may be in the agent's memory

	stopping context.Context
	// Stopping signals that the task's grace period has begun.
	Stopping context.CancelFunc

	creating sync.Mutex // held while a run is created
	run      atomic.Pointer[jobRun]
}

// New returns a Relay. It takes over the calls that an earlier one has kept.
func New(cfg Config) *Relay {
	r := &Relay{cfg: cfg, spool: openSpool(cfg.Spool), bodies: semaphore.NewWeighted(2 * maxCall)}
	r.stopping, r.Stopping = context.WithCancel(context.Background())
	r.run.Store(&jobRun{opened: cfg.RunID, current: cfg.RunID})
	return r
}

// fail responds with an error in MLflow's form.
func fail(w http.ResponseWriter, status int, code, text string) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	_ = json.NewEncoder(w).Encode(map[string]string{"error_code": code, "message": text}) // the client may be gone
}

// bufferedBytes returns how much of a request's body the relay may hold. Artifacts are streamed.
func bufferedBytes(req *http.Request) int64 {
	switch {
	case !strings.HasPrefix(req.URL.Path, apiRoot):
		return 0
	case req.ContentLength < 0:
		return maxCall
	}
	return min(req.ContentLength, maxCall)
}

// ServeHTTP implements http.Handler.
func (r *Relay) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	if subtle.ConstantTimeCompare([]byte(req.Header.Get("Authorization")), []byte("Bearer "+r.cfg.Secret)) != 1 {
		w.Header().Set("Connection", "close")
		fail(w, http.StatusUnauthorized, "UNAUTHENTICATED",
			"this address belongs to one task: keep its MLFLOW_TRACKING_TOKEN, and set no user name or password")
		return
	}
	lobby.Admit(req)

	size := bufferedBytes(req)
	if size > 0 && r.bodies.Acquire(req.Context(), size) != nil {
		fail(w, http.StatusTooManyRequests, "REQUEST_LIMIT_EXCEEDED", "the task has too many large calls open")
		return
	}
	defer r.bodies.Release(size)

	done := r.cfg.Admit()
	if done == nil {
		sleep.For(req.Context(), retryPause)
		fail(w, http.StatusTooManyRequests, "REQUEST_LIMIT_EXCEEDED",
			"the tasks of this namespace have too many requests under way on this node")
		return
	}
	defer done()

	if req.Method == http.MethodPost && deferrable.MatchString(req.URL.Path) {
		r.log(w, req)
	} else {
		r.call(w, req)
	}
}

// An outage is a failure that a retry may overcome.
type outage struct {
	error
	unsent bool // MLflow has not seen the request
}

// roundTrip sends a request, which it modifies, to the servers. An error is an outage.
func (r *Relay) roundTrip(req *http.Request) (*http.Response, error) {
	token, err := r.cfg.Token(req.Context())
	if err != nil {
		return nil, outage{err, true}
	}
	req.URL = &url.URL{Path: cluster.MLflowPrefix + req.URL.Path, RawQuery: req.URL.RawQuery}
	req.RequestURI = ""
	req.Header.Set("Authorization", "Bearer "+token)
	res, err := r.cfg.Servers.RoundTrip(req)
	if err != nil {
		return nil, outage{err, false}
	}

	switch status := res.StatusCode; status {
	case http.StatusTooManyRequests, http.StatusBadGateway, http.StatusServiceUnavailable, http.StatusGatewayTimeout:
		unsent := status == http.StatusTooManyRequests || res.Header.Get(cluster.MLflowUnsentHeader) != ""
		return nil, outage{errors.New(message(res)), unsent}
	}
	return res, nil
}

// message returns the text of an error response, and closes its body.
func message(res *http.Response) string {
	defer res.Body.Close()
	var body struct{ Message string }
	if json.NewDecoder(io.LimitReader(res.Body, 64<<10)).Decode(&body) != nil || body.Message == "" {
		return res.Status
	}
	return fmt.Sprintf("%.300s", body.Message)
}

// post sends a call with a JSON body.
func (r *Relay) post(ctx context.Context, c call) (*http.Response, error) {
	req, err := c.request(ctx)
	if err != nil {
		return nil, err
	}
	return r.send(req)
}

func (c call) request(ctx context.Context) (*http.Request, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, c.Path, bytes.NewReader(c.Body))
	if err == nil {
		req.Header.Set("Content-Type", "application/json")
	}
	return req, err
}

// available reports whether MLflow and its database respond.
func (r *Relay) available(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	res, err := r.post(ctx, call{apiRoot + "experiments/search", []byte(`{"max_results": 1}`)})
	if err == nil {
		res.Body.Close()
	}
	return err == nil
}

func respond(w http.ResponseWriter, res *http.Response) {
	defer res.Body.Close()
	for name, values := range res.Header {
		if name != "Connection" {
			w.Header()[name] = values
		}
	}
	w.WriteHeader(res.StatusCode)
	if _, err := io.Copy(w, res.Body); err != nil {
		panic(http.ErrAbortHandler) // a cut-off download must not look complete
	}
}

// call relays a call whose response matters.
func (r *Relay) call(w http.ResponseWriter, req *http.Request) {
	ctx, cancel := context.WithCancel(req.Context())
	defer cancel()
	// During the grace period, a long upload may go on, but nothing waits for a server that hangs.
	defer context.AfterFunc(r.stopping, func() {
		for sleep.For(ctx, retryPause) {
			if !r.available(ctx) {
				cancel()
			}
		}
	})()

	out := req.Clone(ctx)
	out.Header.Del(cluster.MLflowRunHeader)
	creates := req.URL.Path == apiRoot+"runs/create"
	if creates {
		r.creating.Lock()
		defer r.creating.Unlock()
		if r.run.Load().opened == "" {
			out.Header.Set(cluster.MLflowRunHeader, "true")
		}
	}
	res, err := r.send(out)
	if err == nil {
		if id := res.Header.Get(cluster.MLflowRunHeader); creates && id != "" {
			r.run.Store(&jobRun{opened: id, current: id})
			r.cfg.GotRun(id)
		}
		respond(w, res)
		return
	}

	wait, stop := context.WithTimeout(ctx, maxWait)
	defer stop()
	defer context.AfterFunc(r.stopping, stop)()
	for sleep.For(wait, retryPause) {
		if r.available(wait) {
			break
		}
	}
	// The client retries status 429 always, 503 unless the call could take effect twice, and 424 never.
	status := http.StatusServiceUnavailable
	if o, _ := errors.AsType[outage](err); r.stopping.Err() != nil {
		status = http.StatusFailedDependency
	} else if o.unsent || out.Header.Get(cluster.MLflowRunHeader) != "" {
		status = http.StatusTooManyRequests
	}
	fail(w, status, "TEMPORARILY_UNAVAILABLE", "MLflow is unavailable: "+err.Error())
}

// log relays a deferrable call, or keeps it if MLflow is unavailable or earlier calls are still waiting.
func (r *Relay) log(w http.ResponseWriter, req *http.Request) {
	body, err := io.ReadAll(http.MaxBytesReader(w, req.Body, maxCall))
	if err != nil {
		fail(w, http.StatusBadRequest, "INVALID_PARAMETER_VALUE", "cannot read the request: "+err.Error())
		return
	}
	c := call{req.URL.Path, body}
	if r.spool.waiting() == 0 {
		ctx, cancel := context.WithTimeout(req.Context(), patience)
		defer cancel()
		res, err := r.post(ctx, c)
		if err == nil {
			respond(w, res)
			return
		}
		if r.spool.firstTime("outage") {
			r.cfg.Report("MLflow is unavailable, so the node keeps what the task logs until it is back: %v", err)
		}
	}

	// An error would end most scripts, and a training is worth more than its metrics.
	if err := r.spool.add(c); err != nil && r.spool.firstTime("loss") {
		r.cfg.Report("What the task logs to MLflow is lost until MLflow is back: %v", err)
	}
	w.Header().Set("Content-Type", "application/json")
	_, _ = io.WriteString(w, "{}") // the client may be gone
}

// Run delivers the kept calls until ctx is done.
func (r *Relay) Run(ctx context.Context) {
	for ctx.Err() == nil {
		if r.deliver(ctx) {
			select {
			case <-r.spool.added:
			case <-ctx.Done():
			}
		} else {
			sleep.For(ctx, retryPause)
		}
	}
}

// deliver sends the kept calls until one fails. It reports whether all have been sent.
func (r *Relay) deliver(ctx context.Context) bool {
	for {
		c, ok := r.spool.peek()
		if !ok {
			return true
		}
		attempt, cancel := context.WithTimeout(ctx, maxWait)
		res, err := r.post(attempt, c)
		if err == nil {
			if text := message(res); res.StatusCode != http.StatusOK && r.spool.firstTime("refusal") {
				r.cfg.Report("MLflow has refused a call that the node had kept: %s", text)
			}
			r.spool.pop()
		}
		cancel()
		if err != nil {
			return false
		}
	}
}

// Finish tries to deliver the kept calls after the task has exited and Run has returned.
func (r *Relay) Finish() {
	ctx, cancel := context.WithTimeout(context.Background(), finishTime)
	defer cancel()
	if r.spool.waiting() > 0 && r.available(ctx) {
		r.deliver(ctx)
	}
}

// Abandon reports the calls that are lost because the task will not run again.
func (r *Relay) Abandon() {
	if n := r.spool.waiting(); n > 0 {
		r.cfg.Report("The task has ended while MLflow was unavailable, so its last %d calls to MLflow are lost", n)
	}
}
