// Package mlflow connects a region to an MLflow server. It proxies MLflow's API and UI under the region's access rules
// (proxy.go), keeps one run for each job (runs.go), and reconciles the aliases of linked models (links.go, import.go).
// DESIGN.md explains the decisions.
//
// Source: https://mlflow.org/docs/latest/api_reference/rest-api.html
package mlflow

import (
	"bytes"
	"context"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/panics"
	"github.com/rxvision/rxvision/internal/pki"
	"github.com/rxvision/rxvision/internal/sleep"
)

const (
	// callTimeout limits each of our own calls to MLflow, and each pause in a download.
	callTimeout = 30 * time.Second
	// headerTimeout limits the wait for the response to a proxied request. MLflow may first copy a large file.
	headerTimeout = 10 * time.Minute
	// maxJSON limits the JSON bodies of requests and responses, in bytes. MLflow holds them in memory too.
	maxJSON = 16 << 20
	// smallJSON is how much memory a body may take without a reservation, in bytes.
	smallJSON = 64 << 10

	// maxCalls limits the concurrent requests to the proxy. Each connection to a Job takes one of its node's calls, so
	// there are fewer, and some are left for the bridge's own requests.
	maxCalls          = 512
	maxJobCalls       = 56
	maxJobConnections = 64

	pollInterval = time.Second
	// minPollPause is the shortest time between polls, however many hints arrive.
	minPollPause = 200 * time.Millisecond

	workspaceHeader = "X-Mlflow-Workspace"
	workspacesPath  = "/api/3.0/mlflow/workspaces"
)

// Upstream locates an MLflow server. The files are read whenever they are needed, so they may be replaced.
type Upstream struct {
	URL          string // https://HOST:PORT, http:// on loopback, or unix://PATH
	CAFile       string // PEM; empty selects the system's CAs
	User         string
	PasswordFile string // empty disables authentication
}

// Check returns an error if the URL is invalid or a file cannot be read. It does not connect.
func (u Upstream) Check() error {
	to, err := url.Parse(u.URL)
	switch {
	case err == nil && to.Scheme == "unix" && to.Host == "" && to.Path != "":
	case err != nil || to.Scheme != "http" && to.Scheme != "https" || to.Host == "" || to.RawQuery != "":
		return errors.New("want the URL of an MLflow server, such as https://mlflow.example.com:5000")
	case to.User != nil:
		return errors.New("the URL contains credentials: put the password in a file")
	case to.Scheme == "http" && to.Hostname() != "localhost" && !net.ParseIP(to.Hostname()).IsLoopback():
		return errors.New("plaintext is only allowed on loopback addresses: use https")
	}
	if u.PasswordFile != "" {
		if _, err := os.ReadFile(u.PasswordFile); err != nil {
			return err
		}
	}
	_, err = u.roots()
	return err
}

// roots returns the CAs in CAFile, or nil for the system's.
func (u Upstream) roots() (*x509.CertPool, error) {
	if u.CAFile == "" {
		return nil, nil
	}
	certs, err := pki.ReadCerts(u.CAFile)
	pool := x509.NewCertPool()
	for _, c := range certs {
		pool.AddCert(c)
	}
	return pool, err
}

// Store is the part of the replicated store that the bridge uses.
type Store interface {
	Apply(ctx context.Context, cmd state.Command) (state.Result, error)
	State() *state.State
	// ReadIndex waits until State holds everything committed before the call.
	ReadIndex(ctx context.Context, verify bool) error
	IsLeader() bool
}

// Registry is the part of the model registry that the bridge uses.
type Registry interface {
	PushDir(
		ctx context.Context, name, namespace, description string, origin *cluster.ModelOrigin, archive io.Reader,
		allowed func(model string) bool,
	) (*cluster.ModelVersion, error)
	Receive(ctx context.Context, name, namespace string, size int64, body io.Reader) (digest string, err error)
}

// A Job is an MLflow that runs in the region itself, and can be started and stopped at any time.
type Job struct {
	Started func() bool
	Dial    func(context.Context) (net.Conn, error)
}

// Config configures a Bridge.
type Config struct {
	Upstream Upstream // must have passed Check
	Job      *Job     // if set, it gets the connections to Upstream
	Store    Store
	Registry Registry // nil if the server stores no models
	// Await starts the evaluations that an alias requires; see evaluations.Service.
	Await func(ctx context.Context, model, alias string, version uint64, retry bool) error
	// Package starts the job that makes a version with MLflow's server; see planner.Planner.PackageForLink.
	Package func(ctx context.Context, namespace, key string, r *apitype.PackageRequest) (job string, err error)
	MaxFile int64 // size limit of an uploaded artifact, in bytes
	Logger  *slog.Logger
	Panics  *panics.Guard // may be nil
}

// Bridge is a server's connection to MLflow. It is safe for concurrent use.
type Bridge struct {
	cfg       Config
	base      *url.URL
	transport *http.Transport
	hints     chan struct{} // wakes the poll

	bodies  *budget // bytes of requests
	answers *budget // bytes of MLflow's responses, while they are read and decoded
	opens   *budget // tasks that open their job's run; each holds a response with that run

	workspaces sync.Map // names that are known to exist; at most one for each namespace

	addon atomic.Pointer[addonStatus] // nil except on the leader
}

// New returns a Bridge. It does not connect.
func New(cfg Config) *Bridge {
	b := &Bridge{
		cfg: cfg, hints: make(chan struct{}, 1),
		bodies:  newBudget(4*maxJSON, maxJSON, smallJSON),
		answers: newBudget(2*maxJSON, maxJSON, smallJSON),
		opens:   newBudget(4, 1, 0),
	}
	b.base, _ = url.Parse(cfg.Upstream.URL) // Check has parsed it
	dialer := &net.Dialer{Timeout: callTimeout}
	b.transport = &http.Transport{
		DialContext: dialer.DialContext,
		DialTLSContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			roots, err := cfg.Upstream.roots()
			if err != nil {
				return nil, err
			}
			secure := tls.Dialer{NetDialer: dialer, Config: &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: roots}}
			return secure.DialContext(ctx, network, address)
		},
		MaxIdleConnsPerHost: 64, ResponseHeaderTimeout: headerTimeout, DisableCompression: true,
		IdleConnTimeout: 3 * time.Second, // MLflow's web server closes idle connections after 5 s
	}
	if b.base.Scheme == "unix" {
		socket := b.base.Path
		b.base = &url.URL{Scheme: "http", Host: "localhost"}
		b.transport.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
			return dialSocket(ctx, socket)
		}
	}
	if cfg.Job != nil {
		b.transport.MaxConnsPerHost = maxJobConnections
		b.transport.DialContext = func(ctx context.Context, _, _ string) (net.Conn, error) {
			conn, err := cfg.Job.Dial(ctx)
			if err != nil { // a code such as "not found" must not become the status of the response
				return nil, &net.OpError{Op: "dial", Err: errors.New(err.Error())}
			}
			return conn, nil
		}
	}
	return b
}

// Enabled reports whether the region has an MLflow now, even if that is down. The bridge may be nil.
func (b *Bridge) Enabled() bool { return b != nil && (b.cfg.Job == nil || b.cfg.Job.Started()) }

// MaxCalls returns how many calls of Serve may run at once. The bridge may be nil.
func (b *Bridge) MaxCalls() int {
	if b != nil && b.cfg.Job != nil {
		return maxJobCalls
	}
	return maxCalls
}

// dialSocket connects to a Unix socket, even if its path exceeds the 107 bytes of a socket address.
func dialSocket(ctx context.Context, path string) (net.Conn, error) {
	dir, err := os.Open(filepath.Dir(path))
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	return new(net.Dialer).DialContext(ctx, "unix", fmt.Sprintf("/proc/self/fd/%d/%s", dir.Fd(), filepath.Base(path)))
}

// Run reconciles links and ends runs while this server is the leader. It returns when ctx is done.
func (b *Bridge) Run(ctx context.Context) error {
	defer b.transport.CloseIdleConnections()
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() {
		for sleep.For(ctx, pollInterval) {
			if b.cfg.Store.IsLeader() {
				b.cfg.Panics.Do("mlflow", nil, func() { b.endRuns(ctx) })
			}
		}
	})

	wg.Go(func() {
		for b.cfg.Job != nil && sleep.For(ctx, addonInterval) {
			b.readAddon(ctx)
		}
	})

	p := newPoller(b, &wg)
	for sleep.For(ctx, minPollPause) {
		select {
		case <-b.hints:
		case <-time.After(pollInterval - minPollPause):
		}
		if b.cfg.Store.IsLeader() {
			p.poll(ctx)
		}
	}
	return nil
}

// Hint reports that a linked model may have changed, so that the next poll comes sooner.
func (b *Bridge) Hint() {
	select {
	case b.hints <- struct{}{}:
	default:
	}
}

var workspaceName = regexp.MustCompile(`^[a-z0-9][a-z0-9-]{0,61}[a-z0-9]$`)

// Workspace returns the name of a namespace's workspace. That is the namespace's own name, unless MLflow refuses it.
func Workspace(namespace string) string {
	const derived = "ns--"
	reserved := slices.Contains([]string{"workspaces", "api", "ajax-api", "static-files"}, namespace)
	if workspaceName.MatchString(namespace) && !reserved && !strings.HasPrefix(namespace, derived) {
		return namespace
	}
	return fmt.Sprintf("%s%.12x", derived, sha256.Sum256([]byte(namespace)))
}

// An apiError is an error response from MLflow.
type apiError struct {
	Status  int    `json:"-"`
	Code    string `json:"error_code"`
	Message string `json:"message"`
}

func (e *apiError) Error() string {
	return fmt.Sprintf("MLflow responded with status %d: %.300s", e.Status, cluster.Printable(e.Message))
}

// hasCode reports whether err is an error response with one of the codes.
func hasCode(err error, codes ...string) bool {
	e, ok := errors.AsType[*apiError](err)
	return ok && slices.Contains(codes, e.Code)
}

// MLflow's error codes.
const (
	codeMissing = "RESOURCE_DOES_NOT_EXIST"
	codeExists  = "RESOURCE_ALREADY_EXISTS"
	codeInvalid = "INVALID_PARAMETER_VALUE"
	codeNoRoom  = "BAD_REQUEST" // from the add-on, if a workspace has used its share
)

// errUnreachable marks a request that MLflow has certainly not processed.
var errUnreachable = errors.New("MLflow is unreachable")

// send sends r, which it modifies, to a namespace's workspace. Only the path and query of its URL matter.
func (b *Bridge) send(r *http.Request, namespace string) (*http.Response, error) {
	r.URL = &url.URL{
		Scheme: b.base.Scheme, Host: b.base.Host, Path: strings.TrimSuffix(b.base.Path, "/") + r.URL.Path,
		RawQuery: r.URL.RawQuery,
	}
	r.Host = ""
	// Without the header, a server that lacks workspaces still serves the default namespace.
	if namespace != cluster.DefaultNamespace {
		r.Header.Set(workspaceHeader, Workspace(namespace))
	}
	if u := b.cfg.Upstream; u.PasswordFile != "" {
		password, err := os.ReadFile(u.PasswordFile)
		if err != nil {
			return nil, fmt.Errorf("%w: %w", errUnreachable, err)
		}
		r.SetBasicAuth(u.User, strings.TrimSpace(string(password)))
	}

	res, err := b.transport.RoundTrip(r)
	if op, ok := errors.AsType[*net.OpError](err); ok && op.Op == "dial" {
		return nil, fmt.Errorf("%w: %w", errUnreachable, op.Err)
	}
	if err != nil {
		return nil, fmt.Errorf("the request to MLflow failed: %w", err)
	}
	if res.StatusCode == http.StatusNotFound { // a restore may have removed the workspace
		b.workspaces.Delete(namespace)
	}
	return res, nil
}

// open sends a request and returns the response if it is successful. A GET has in as its query, and other methods
// have it as JSON. A path without a leading slash is relative to /api/2.0/mlflow/.
func (b *Bridge) open(ctx context.Context, namespace, method, path string, in object) (*http.Response, error) {
	if !strings.HasPrefix(path, "/") {
		path = "/api/2.0/mlflow/" + path
	}
	var body []byte
	query := url.Values{}
	if method == http.MethodGet {
		for name, value := range in {
			query.Set(name, fmt.Sprint(value))
		}
	} else {
		body, _ = json.Marshal(in) // it holds only decoded JSON and plain values
	}
	r, err := http.NewRequestWithContext(ctx, method, "/", bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	r.URL = &url.URL{Path: path, RawQuery: query.Encode()}
	r.Header.Set("Content-Type", "application/json")

	res, err := b.send(r, namespace)
	if err != nil {
		return nil, err
	}
	if res.StatusCode == http.StatusOK || res.StatusCode == http.StatusCreated { // the latter for a workspace
		return res, nil
	}
	defer res.Body.Close()
	text, _ := io.ReadAll(io.LimitReader(res.Body, 64<<10)) // the status is enough
	failure := &apiError{Status: res.StatusCode}
	if json.Unmarshal(text, failure) != nil || failure.Message == "" {
		failure.Message = string(text)
	}
	return nil, failure
}

// object is a JSON object.
type object = map[string]any

// call is like open, but decodes the response into out, unless that is nil.
func (b *Bridge) call(ctx context.Context, namespace, method, path string, in object, out any) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	res, err := b.open(ctx, namespace, method, path, in)
	if err != nil {
		return err
	}
	defer res.Body.Close()

	if out == nil {
		_, err = io.Copy(io.Discard, io.LimitReader(res.Body, maxJSON))
	} else {
		err = b.decode(ctx, namespace, res, out)
	}
	if err != nil {
		return fmt.Errorf("read MLflow's response to %s: %w", path, err)
	}
	return nil
}

// decode decodes a response within the namespace's share of memory. Tenants decide how large their runs and models are.
func (b *Bridge) decode(ctx context.Context, namespace string, res *http.Response, out any) error {
	if res.ContentLength > maxJSON {
		return fmt.Errorf("it has %d bytes, but the limit is %d", res.ContentLength, maxJSON)
	}
	size := sizeOr(res.ContentLength, maxJSON)
	release, err := b.answers.reserve(ctx, namespace, size)
	if err != nil {
		return err
	}
	defer release()

	text, err := readSized(io.LimitReader(res.Body, size), max(res.ContentLength, 0))
	if err != nil {
		return err
	}
	return json.Unmarshal(text, out)
}

// ensureWorkspace creates a namespace's workspace if it does not exist.
func (b *Bridge) ensureWorkspace(ctx context.Context, namespace string) error {
	if _, known := b.workspaces.Load(namespace); known || namespace == cluster.DefaultNamespace {
		return nil
	}
	name := Workspace(namespace)
	err := b.call(ctx, cluster.DefaultNamespace, http.MethodGet, workspacesPath+"/"+name, nil, nil)
	if hasCode(err, codeMissing) {
		err = b.call(ctx, cluster.DefaultNamespace, http.MethodPost, workspacesPath, object{"name": name}, nil)
	}
	if hasCode(err, "FEATURE_DISABLED") {
		return cluster.Errorf(cluster.CodeUnsupported,
			"namespace %q needs a workspace in MLflow: start MLflow with --enable-workspaces", namespace)
	}
	if err != nil && !hasCode(err, codeExists) {
		return err
	}
	b.workspaces.Store(namespace, true)
	return nil
}

// A tag is a tag of a run or of a version.
type tag struct {
	Key   string `json:"key"`
	Value string `json:"value"`
}

// Tags that the bridge sets.
const (
	tagNamespace  = "rxvision.namespace"
	tagJob        = "rxvision.job"
	tagGroup      = "rxvision.group"
	tagAlloc      = "rxvision.allocation"
	tagCheckpoint = "rxvision.checkpoint"
	tagVersion    = "rxvision.version"
	tagResult     = "rxvision.result"
	tagWarning    = "rxvision.warning"
	tagPurpose    = "rxvision.purpose"
	tagReported   = "rxvision.reported_status"
)

// Tags that MLflow's client sets.
const (
	tagParent  = "mlflow.parentRunId"
	tagRunName = "mlflow.runName"
)

func tagValue(tags []tag, key string) string {
	for _, t := range tags {
		if t.Key == key {
			return t.Value
		}
	}
	return ""
}
