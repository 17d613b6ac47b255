package modelproxy

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"time"
	"unicode"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/sleep"
)

// TrialVariable is the environment variable that holds Config.Trial as JSON. All users of a node can read arguments.
const TrialVariable = "RX_MODEL_TRIAL"

const (
	maxTrialAnswer = 2 << 10 // bytes of a failed answer that are reported
	trialPause     = 250 * time.Millisecond
	// exitPatience is how long a broken connection goes unreported. If the server has crashed, its exit explains more.
	exitPatience = 2 * time.Second
)

// A trialState follows the trial request, which is sent when the server is first healthy.
type trialState struct {
	begun atomic.Bool
	begin chan struct{}
	ended chan struct{}
	err   error // valid once ended is closed
}

// runTrial waits until the server is healthy, and then for its answer to the trial request.
func (p *proxy) runTrial(ctx context.Context) {
	select {
	case <-p.trial.begin:
	case <-ctx.Done():
		return
	}
	limited, cancel := context.WithTimeout(ctx, p.TrialTimeout)
	defer cancel()

	status, err := p.sendTrial(limited)
	// Without a health route, status 503 is a server's only way to say that it is loading.
	for status == http.StatusServiceUnavailable && p.lacksHealth.Load() && sleep.For(limited, trialPause) {
		status, err = p.sendTrial(limited)
	}
	if errors.Is(err, context.DeadlineExceeded) {
		err = fmt.Errorf("no answer within %s (%s)", p.TrialTimeout, cluster.MetaModelStartTimeout)
	} else if status == 0 {
		sleep.For(ctx, exitPatience)
	}
	if ctx.Err() == nil { // a stop is no failure
		p.trial.err = err
		close(p.trial.ended)
	}
}

// sendTrial returns an error unless the server answers with success. The status is 0 without a whole answer.
func (p *proxy) sendTrial(ctx context.Context) (status int, _ error) {
	body := p.Trial.Body
	if p.Server.Protocol == cluster.ProtocolOpenAI {
		body = bytes.ReplaceAll(body, []byte("{name}"), []byte(p.Server.Name))
	}
	req, err := p.request(ctx, http.MethodPost, p.Trial.Path, bytes.NewReader(body))
	if err != nil {
		return 0, err
	}
	req.Header.Set("Content-Type", p.Trial.ContentType)
	resp, err := p.transport.RoundTrip(req)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()

	if resp.StatusCode/100 != 2 {
		answer, _ := io.ReadAll(io.LimitReader(resp.Body, maxTrialAnswer)) // the status is enough
		return resp.StatusCode, fmt.Errorf("status %d: %s", resp.StatusCode, bytes.TrimSpace(answer))
	}
	if _, err := io.Copy(io.Discard, resp.Body); err != nil {
		return 0, err
	}
	return resp.StatusCode, nil
}

// awaitTrial reports whether the trial request succeeds before ctx ends. If not, it answers the readiness probe.
func (p *proxy) awaitTrial(ctx context.Context, w http.ResponseWriter) bool {
	select {
	case <-p.trial.ended:
	case <-ctx.Done():
		p.fail(w, oip.Errorf(http.StatusServiceUnavailable, "the server is working on its trial request"))
		return false
	}
	if p.trial.err != nil {
		w.Header().Set(route.HeaderTrialFailed, fmt.Sprintf("POST %.200s: %s", p.Trial.Path, oneLine(p.trial.err)))
		w.WriteHeader(http.StatusServiceUnavailable)
	}
	return p.trial.err == nil
}

// oneLine returns an error's text in a form that suits a header and a task event.
func oneLine(err error) string {
	return strings.Join(strings.FieldsFunc(strings.ToValidUTF8(err.Error(), "?"), unicode.IsControl), " ")
}
