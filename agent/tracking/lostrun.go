package tracking

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strings"
	"time"

	"github.com/rxvision/rxvision/cluster"
)

// maxRun limits a response with a run, in bytes, as the servers do.
const maxRun = 16 << 20

// A jobRun maps the run that the task has opened to the one that the job has now. They differ if MLflow has lost the
// first, as it may when another site is promoted.
type jobRun struct {
	opened, current string
	experiment      string // ID of the current run's experiment; "" unless the run was replaced
}

var experimentField = regexp.MustCompile(`"experiment_id":\s*"\w*"`)

// request returns a copy of req with the given body, in which the current run stands for the opened one.
func (run *jobRun) request(req *http.Request, body []byte) *http.Request {
	req = req.Clone(req.Context())
	if run.current != run.opened {
		req.URL.RawQuery = strings.ReplaceAll(req.URL.RawQuery, run.opened, run.current)
		body = bytes.ReplaceAll(body, []byte(run.opened), []byte(run.current))
		if bytes.Contains(body, []byte(run.current)) { // the experiment may be lost too
			body = experimentField.ReplaceAllLiteral(body, fmt.Appendf(nil, `"experiment_id": %q`, run.experiment))
		}
	}
	if req.ContentLength = int64(len(body)); len(body) > 0 {
		req.Body = io.NopCloser(bytes.NewReader(body))
	}
	return req
}

// send is like roundTrip, but continues in a new run if MLflow has lost the job's. The client would raise an error.
func (r *Relay) send(req *http.Request) (*http.Response, error) {
	run := r.run.Load()
	isSmall := req.ContentLength >= 0 && req.ContentLength <= maxCall
	if run.opened == "" || !isSmall || !strings.HasPrefix(req.URL.Path, apiRoot) {
		return r.roundTrip(req)
	}
	body, err := io.ReadAll(req.Body)
	if err != nil {
		return nil, outage{err, true}
	}
	res, err := r.roundTrip(run.request(req, body))
	if err != nil || res.StatusCode != http.StatusNotFound {
		return res, err
	}
	if !strings.Contains(req.URL.RawQuery+string(body), run.opened) {
		return res, nil
	}

	next, err := r.reopen(req.Context(), *run)
	if err == nil && next.current == run.current { // something else is missing
		return res, nil
	}
	res.Body.Close()
	if err != nil {
		return nil, outage{err, true}
	}
	if r.run.CompareAndSwap(run, next) {
		r.cfg.Report("MLflow has lost run %s, so the task now logs to run %s", run.current, next.current)
	}
	return r.roundTrip(next.request(req, body))
}

// reopen asks the servers for the task's run, which they replace if it is lost. If they refuse, run stays as it is.
func (r *Relay) reopen(ctx context.Context, run jobRun) (*jobRun, error) {
	req, err := call{apiRoot + "runs/create", fmt.Appendf(nil, `{"start_time": %d}`, time.Now().UnixMilli())}.request(ctx)
	if err != nil {
		return nil, err
	}
	req.Header.Set(cluster.MLflowRunHeader, run.current)
	res, err := r.roundTrip(req)
	if err != nil {
		return nil, err
	}
	defer res.Body.Close()

	var got struct {
		Run struct {
			Info struct {
				Experiment string `json:"experiment_id"`
			}
		}
	}
	err = json.NewDecoder(io.LimitReader(res.Body, maxRun)).Decode(&got)
	run.current = cmp.Or(res.Header.Get(cluster.MLflowRunHeader), run.current)
	run.experiment = got.Run.Info.Experiment
	return &run, err
}
