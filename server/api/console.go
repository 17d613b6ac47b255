package api

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/errtext"
	inference "github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/internal/sleep"
	"github.com/rxvision/rxvision/server/api/internal/query"
	"github.com/rxvision/rxvision/server/console"
)

// Console holds what the console needs besides the state. Every field is optional.
type Console struct {
	Utilization    console.Utilization
	Samples        console.Samples
	History        console.History
	BackupProblems func() []string
	// Gateway receives the requests with which users try a model, through GatewayTransport.
	Gateway          *url.URL
	GatewayTransport http.RoundTripper
	MLflowPort       string // of this server's proxy
}

// Limits of the console's routes.
const (
	changeSpacing   = 500 * time.Millisecond // a stream has at most one line in each such period
	changeHeartbeat = 3 * time.Second
	maxSearchText   = 256 // bytes
	maxHistory      = 31 * 24 * time.Hour
	maxHistoryCalls = 8
	maxTries        = 16                 // concurrent requests to the gateway
	maxTryRequest   = 64 << 20           // bytes
	maxTryResponse  = 2 * task.MaxAnswer // bytes
	maxTryText      = 256 << 10          // bytes
	maxTryTokens    = 256                // of a language model's answer
	maxSharedPages  = 256
	tryTimeout      = 2 * time.Minute
)

func (s *Server) consoleFile(r *request) (any, error) {
	return streamFunc(func(w http.ResponseWriter) error {
		if !console.ServeFile(w, r.Request, r.params["file"], acceptsGzip(r.Request)) {
			return notFound("this version of the console has no such file: reload the page")
		}
		return nil
	}), nil
}

// toConsole redirects to the console. It keeps the query, where `nomad ui -authenticate` puts a one-time token.
func (s *Server) toConsole(r *request) (any, error) {
	return streamFunc(func(w http.ResponseWriter) error {
		w.Header().Set("Cache-Control", "no-store")
		http.Redirect(w, r.Request, (&url.URL{Path: "/ui/", RawQuery: r.URL.RawQuery}).String(), http.StatusFound)
		return nil
	}), nil
}

// Session describes a server and its caller to the console.
type Session struct {
	Region, Version string
	ACL             bool   // access control is enabled
	LoggedIn        bool   // the request had a token
	Token           string // its name
	// May holds the caller's capabilities that concern whole pages. Those of namespaces count if any namespace has them.
	May              []acl.Capability
	Gateway, History bool   // whether models can be tried, and whether charts can reach back further than ten minutes
	MLflowPort       string // "" without MLflow
}

// DefaultMLflowPort is the port of MLflow's proxy.
const DefaultMLflowPort = "7649"

func (s *Server) consoleSession(r *request) (any, error) {
	c := s.cfg.Console
	out := &Session{
		Region: s.cfg.Region, Version: s.cfg.Version, ACL: s.cfg.ACL.Enabled, LoggedIn: r.caller.Token != nil,
		Gateway: c.Gateway != nil, History: c.History != nil, MLflowPort: c.MLflowPort,
	}
	if out.MLflowPort != "" && r.Header.Get("X-Forwarded-For") != "" {
		out.MLflowPort = DefaultMLflowPort // the load balancer's; this server's own may be dynamic and closed
	}
	if out.LoggedIn {
		out.Token = r.caller.Token.Name
	}
	out.May = filter([]acl.Capability{
		acl.ListJobs, acl.SubmitJob, acl.ModelRead, acl.NodeRead, acl.NodeWrite, acl.OperatorRead,
	}, r.caller.ACL.AllowSome)
	return out, nil
}

type showFunc func(s *Server, r *request, f console.Filter) (any, error)

// view returns a handler that catches up with the leader, parses the parameters of a list, and calls show.
func view(show showFunc) handlerFunc {
	return func(s *Server, r *request) (any, error) {
		offset, offsetErr := query.Int(r.query, "offset", 0)
		limit, limitErr := query.Int(r.query, "limit", console.MaxPage)
		seen, seenErr := query.Int(r.query, "seen", 0)
		text := r.query.Get("q")
		switch err := errors.Join(offsetErr, limitErr, seenErr); {
		case err != nil:
			return nil, err
		case offset < 0 || limit < 1 || limit > console.MaxPage:
			return nil, badRequest("invalid offset %d or limit %d: use an offset of 0 or more, and a limit from 1 to %d",
				offset, limit, console.MaxPage)
		case len(text) > maxSearchText:
			return nil, badRequest("the search text has %d bytes; at most %d are allowed", len(text), maxSearchText)
		}
		if err := s.catchUp(r); err != nil {
			return nil, err
		}
		r.http.Header().Set("Cache-Control", "no-store")
		r.seen = min(uint64(max(0, seen)), s.snapshot().Index(nil))
		return show(s, r, console.Filter{Text: text, State: r.query.Get("state"), Offset: int(offset), Limit: int(limit)})
	}
}

// sharedPages holds the responses of the current period of changeSpacing, in which all open consoles reload.
type sharedPages struct {
	mu     sync.Mutex
	period time.Time
	pages  map[pageKey]*sharedPage
}

type pageKey struct {
	route  *route
	filter console.Filter
	acl    *acl.ACL
	state  *state.State
}

type sharedPage struct {
	mu    sync.Mutex
	index uint64 // the body has all changes up to here
	body  *sharedBody
}

func (p *sharedPages) get(key pageKey) *sharedPage {
	p.mu.Lock()
	defer p.mu.Unlock()
	if period := time.Now().Truncate(changeSpacing); !period.Equal(p.period) || len(p.pages) == maxSharedPages {
		p.period = period
		p.pages = map[pageKey]*sharedPage{}
	}
	if p.pages[key] == nil {
		p.pages[key] = new(sharedPage)
	}
	return p.pages[key]
}

// sharedView is like view, for a response that depends only on the filter and the caller's permissions. Consoles with
// the same policies share it.
func sharedView(show showFunc) handlerFunc {
	return view(func(s *Server, r *request, f console.Filter) (any, error) {
		if r.seen == 0 {
			return show(s, r, f)
		}
		page := s.pages.get(pageKey{r.route, f, r.caller.ACL, s.cfg.Store.State()})
		page.mu.Lock()
		defer page.mu.Unlock()
		if page.index < r.seen {
			value, err := show(s, r, f)
			if err != nil {
				return nil, err
			}
			page.index = r.seen
			page.body = &sharedBody{value: value}
		}
		return page.body, nil
	})
}

func (s *Server) snapshot() *state.Snapshot { return s.cfg.Store.State().Snapshot() }

func (s *Server) consoleOverview(r *request, _ console.Filter) (any, error) {
	var problems []string
	if s.cfg.Console.BackupProblems != nil {
		problems = s.cfg.Console.BackupProblems()
	}
	return s.views.At(r.seen).Overview(r.Context(), r.caller.ACL, problems)
}

func (s *Server) consoleSearch(r *request, f console.Filter) (any, error) {
	return s.views.At(r.seen).Search(r.Context(), r.caller.ACL, f.Text)
}

func (s *Server) consoleJobs(r *request, f console.Filter) (any, error) {
	return s.views.At(r.seen).Jobs(r.Context(), r.caller.ACL, f)
}

func (s *Server) consoleJob(r *request, f console.Filter) (any, error) {
	snap := s.snapshot()
	j := snap.Job(nil, r.jobKey())
	if j != nil {
		return console.JobPage(snap, r.caller.ACL, j, f), nil
	}
	run, err := s.storedRun(r, 0)
	if cluster.CodeOf(err) == cluster.CodeNotFound {
		return nil, notFound("job %q not found in namespace %q", errtext.Clip(r.params["job"]), errtext.Clip(r.namespace))
	}
	if err != nil {
		return nil, err
	}
	return console.StoredJobPage(snap, r.caller.ACL, run, f), nil
}

func (s *Server) consoleNodes(r *request, f console.Filter) (any, error) {
	return s.views.At(r.seen).Nodes(r.Context(), f)
}

func (s *Server) consoleGPUs(r *request, _ console.Filter) (any, error) {
	return s.views.At(r.seen).GPUs(r.Context())
}

func (s *Server) consoleNode(r *request, _ console.Filter) (any, error) {
	snap := s.snapshot()
	n := snap.Node(nil, r.params["id"])
	if n == nil {
		return nil, notFound("node %q not found", errtext.Clip(r.params["id"]))
	}
	return s.views.NodePage(snap, r.caller.ACL, n), nil
}

func (s *Server) consoleModels(r *request, f console.Filter) (any, error) {
	return s.views.At(r.seen).Models(r.Context(), r.caller.ACL, f)
}

func (s *Server) consoleModel(r *request, _ console.Filter) (any, error) {
	snap := s.snapshot()
	m := snap.Model(nil, r.params["model"])
	if m == nil {
		return nil, notFound("model %q is not registered", errtext.Clip(r.params["model"]))
	}
	return console.ModelPage(snap, r.caller.ACL, m), nil
}

func (s *Server) consoleTenants(r *request, f console.Filter) (any, error) {
	return console.Tenants(s.snapshot(), r.caller.ACL, f, time.Now()), nil
}

// consoleTraffic returns the traffic of the model in the query, or of all models that the caller may read.
func (s *Server) consoleTraffic(r *request, _ console.Filter) (any, error) {
	period := console.Recent
	if text := r.query.Get("period"); text != "" {
		var err error
		if period, err = time.ParseDuration(text); err != nil || period < console.Recent || period > maxHistory {
			return nil, badRequest("invalid period %q: use a duration from 10m to %.0fh", errtext.Clip(text), maxHistory.Hours())
		}
	}
	var models []*cluster.Model
	only := r.query.Get("model")
	for _, m := range s.snapshot().Models(nil) {
		if (only == "" || only == m.Name) && r.may(acl.ModelRead, "", m.Name) {
			models = append(models, m)
		}
	}

	c := s.cfg.Console
	switch {
	case period == console.Recent && c.Samples == nil:
		return nil, notImplemented("this server receives no measurements from gateways")
	case period == console.Recent:
		return console.RecentTraffic(c.Samples, models, time.Now()), nil
	case c.History == nil:
		return nil, notImplemented("servers keep ten minutes of traffic: for more, start them with --prometheus-address")
	}
	if _, err := s.acquire(r, s.historyCalls, ""); err != nil {
		return nil, err
	}
	traffic, err := console.PastTraffic(r.Context(), c.History, models, time.Now(), period)
	if err != nil && r.Context().Err() == nil { // the text may include the address of Prometheus
		s.logger(r).Warn("cannot read traffic from Prometheus", "error", err)
		return nil, cluster.Errorf(cluster.CodeUnavailable, "Prometheus did not answer: see the server's log")
	}
	return traffic, err
}

// consoleChanges streams lines of console.Changes. The stream ends if it loses changes, and the console then reloads.
func (s *Server) consoleChanges(r *request) (any, error) {
	if _, err := s.acquire(r, s.blocked, ""); err != nil {
		return nil, err
	}
	return streamFunc(func(w http.ResponseWriter) error {
		watcher, line := console.Watch(s.cfg.Store.State())
		defer watcher.Close()
		w.Header().Set("Content-Type", "application/x-ndjson")
		w.Header().Set("Cache-Control", "no-store")
		for {
			line.Leader = s.answersReads(r.Context())
			if err := errors.Join(json.NewEncoder(w).Encode(line), http.NewResponseController(w).Flush()); err != nil {
				return err
			}
			var err error
			if line, err = awaitChanges(r.Context(), r.caller.ACL, watcher); err != nil {
				return err
			}
			if err := s.authorize(r); err != nil { // the token may have expired
				return err
			}
		}
	}), nil
}

// answersReads reports whether the server has a leader, or is a standby, which needs none.
func (s *Server) answersReads(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, changeSpacing)
	defer cancel()
	leader, _ := s.cfg.Store.Leader()
	return leader != "" || s.cfg.Store.ReadIndex(ctx, false) == nil
}

// awaitChanges waits until there are changes that the caller may see, but at most for changeHeartbeat.
// All streams look at the same moments, so that their pages can share one summary.
func awaitChanges(ctx context.Context, caller *acl.ACL, watcher *console.Watcher) (*console.Changes, error) {
	wait, cancel := context.WithTimeout(ctx, changeHeartbeat)
	defer cancel()
	for sleep.For(ctx, time.Until(time.Now().Truncate(changeSpacing).Add(changeSpacing))) {
		line, err := watcher.Next(wait, caller)
		if err != nil || len(line.Topics) > 0 || wait.Err() != nil {
			return line, err
		}
	}
	return nil, ctx.Err()
}

// gatewayRequest returns the request with which the console tries a version of a model. The parameter "task" is the
// name of a task or of a route. For a photo, "labels" is passed on.
func gatewayRequest(ctx context.Context, r *request, gateway *url.URL, version int64) (*http.Request, error) {
	name := r.query.Get("task")
	names := slices.Concat(task.Names(task.Photos), task.Names(task.Texts),
		[]string{inference.Infer, inference.Chat, inference.Metadata})
	if !slices.Contains(names, name) {
		return nil, badRequest("unknown task %q: use one of %s", errtext.Clip(name), strings.Join(names, ", "))
	}
	isPhoto := task.Named(task.Photos, name) != nil
	i := slices.IndexFunc(inference.Table, func(row *inference.Route) bool {
		return (isPhoto && row.Codec == inference.Photo) || (!isPhoto && row.Name == name)
	})
	at := inference.Match{Route: inference.Table[i], Model: r.params["model"], Part: name}
	if version > 0 {
		at.Version = fmt.Sprint(version)
	}
	address := gateway.JoinPath(at.URLPath()).String()
	if labels := r.query.Get("labels"); isPhoto && labels != "" {
		address += "?labels=" + url.QueryEscape(labels)
	}
	if !at.Infers() {
		return http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	}

	var body io.Reader = http.MaxBytesReader(r.http, r.Body, maxTryRequest)
	length := r.ContentLength
	if at.NamesModelInBody() { // the JSON is written here, so that it names the model that was authorized and audited
		text, err := io.ReadAll(http.MaxBytesReader(r.http, r.Body, maxTryText))
		if err != nil {
			return nil, badRequest("read the text, which may have %d bytes: %v", maxTryText, err)
		}
		encoded, err := json.Marshal(textRequest(at, string(text)))
		if err != nil {
			return nil, err
		}
		body = bytes.NewReader(encoded)
		length = int64(len(encoded))
	}

	req, err := http.NewRequestWithContext(ctx, http.MethodPost, address, body)
	if err != nil {
		return nil, err
	}
	req.ContentLength = length
	req.Header.Set("Content-Type", "application/json")
	if isPhoto {
		req.Header.Set("Content-Type", "application/octet-stream")
	}
	return req, nil
}

// textRequest returns the request for a text. If the task has a query, that is the first line, and each other line
// is a document.
func textRequest(at inference.Match, text string) any {
	model := strings.TrimSuffix(at.Model+":"+at.Version, ":")
	t := task.Named(task.Texts, at.Name)
	if t == nil {
		messages := []map[string]string{{"role": "user", "content": text}}
		return map[string]any{"model": model, "messages": messages, "max_tokens": maxTryTokens}
	}
	q := task.Question{Model: model, Texts: []string{text}}
	if t.About().HasQuery {
		first, rest, _ := strings.Cut(text, "\n")
		q.Query = first
		q.Texts = strings.FieldsFunc(rest, func(r rune) bool { return r == '\n' })
	}
	return t.Ask(q)
}

// tryModel sends a photo, a text or tensors to a gateway with the caller's token, and returns the gateway's JSON.
func (s *Server) tryModel(r *request) (any, error) {
	c := s.cfg.Console
	if c.Gateway == nil {
		return nil, notImplemented("this server knows no gateway: start it with --gateway-url")
	}
	version, err := query.Int(r.query, "version", 0)
	if err := errors.Join(err, cluster.ValidModelName(r.params["model"])); err != nil {
		return nil, err
	}
	if version < 0 {
		return nil, badRequest("invalid version %d: use a version's number, or 0 for the default", version)
	}
	if _, err := s.acquire(r, s.tries, ""); err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(r.Context(), tryTimeout)
	defer cancel()
	_ = http.NewResponseController(r.http).SetReadDeadline(time.Now().Add(tryTimeout)) // unsupported by test recorders
	req, err := gatewayRequest(ctx, r, c.Gateway, version)
	if err != nil {
		return nil, err
	}
	if secret := acl.Secret(r.Header); secret != "" {
		req.Header.Set("Authorization", "Bearer "+secret)
	}
	res, err := c.GatewayTransport.RoundTrip(req) // follows no redirect, which would take the token elsewhere
	if err != nil {
		return nil, fmt.Errorf("call the gateway at %s: %w", c.Gateway.Host, err)
	}
	defer res.Body.Close()
	return relayAnswer(res)
}

// relayAnswer returns a gateway's response as JSON or as an error. Its headers are dropped: a model's owner controls
// the response, and a browser must never take it for a page of this server.
func relayAnswer(res *http.Response) (any, error) {
	answer, err := io.ReadAll(io.LimitReader(res.Body, maxTryResponse+1))
	switch {
	case err != nil:
		return nil, fmt.Errorf("read the gateway's response: %w", err)
	case len(answer) > maxTryResponse:
		return nil, cluster.Errorf(cluster.CodeTooLarge,
			"the response has more than %d bytes: call the gateway directly", maxTryResponse)
	case res.StatusCode != http.StatusOK:
		failure := struct{ Error string }{"the gateway responded with " + res.Status}
		_ = json.Unmarshal(answer, &failure)                // keeps the status if the body is something else
		var nested struct{ Error struct{ Message string } } // as in the OpenAI API
		if json.Unmarshal(answer, &nested) == nil && nested.Error.Message != "" {
			failure.Error = nested.Error.Message
		}
		status := max(res.StatusCode, http.StatusBadRequest)
		return nil, &statusError{status, badRequest("%s", strings.TrimSpace(failure.Error))}
	}
	return streamFunc(func(w http.ResponseWriter) error { // not decoded, since tensors may hold NaN
		w.Header().Set("Content-Type", "application/json")
		w.Header().Set("X-Content-Type-Options", "nosniff")
		_, err := w.Write(answer)
		return err
	}), nil
}
