// Package vault is the only package that imports Vault's client library.
//
// A Client talks to Vault on behalf of tasks: it logs them in with their workload identity, renews tokens and leases,
// and reads secrets. The agent itself has no Vault token. agent/DESIGN.md explains how tasks share reads.
//
// A Session gives a server or gateway its own certificates, keys and credentials. DESIGN.md explains the decisions.
package vault

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/vault/api"

	"github.com/rxvision/rxvision/internal/direct"
	"github.com/rxvision/rxvision/internal/errtext"
	"github.com/rxvision/rxvision/internal/sleep"
)

// Defaults for Config.
const (
	DefaultAuthPath = "jwt-nomad" // as in Nomad
	DefaultRefresh  = 5 * time.Second
)

const (
	requestTimeout   = 10 * time.Second
	issueTimeout     = time.Minute // a secrets engine may have to call a database or a cloud
	minRefresh       = 100 * time.Millisecond
	maxConnections   = 64
	maxResponseBytes = 4 << 20
	maxErrorBytes    = 300
)

// Config locates Vault. Empty TLS settings fall back to the variables that the vault CLI reads, such as VAULT_CACERT.
type Config struct {
	Address     string // an http, https or unix URL
	Namespace   string // for tasks that name none
	CAFile      string
	CertFile    string
	KeyFile     string
	ServerName  string
	AuthPath    string        // mount path of the JWT auth method; "" means DefaultAuthPath
	DefaultRole string        // for tasks that name none; "" means the auth method's default role
	Refresh     time.Duration // time between reads of a key/value secret; 0 means DefaultRefresh
	// PrivateReads makes every task read with its own token, so that Vault's audit log shows each access.
	PrivateReads bool
}

// Validate reports invalid settings and unreadable files. It does not contact Vault.
func (c Config) Validate() error {
	_, err := New(c)
	return err
}

// A Client is a node's connection to Vault. It is safe for concurrent use.
type Client struct {
	cfg       Config
	api       *api.Client
	closeIdle func()
	created   time.Time // polls happen at multiples of cfg.Refresh after this time

	revocations revocationQueue
	state       atomic.Pointer[string] // result of the last health check

	mu     sync.Mutex
	shared map[sharedKey]*sharedRead
}

// New returns a Client. It does not contact Vault.
func New(c Config) (*Client, error) {
	c.AuthPath = strings.Trim(cmp.Or(c.AuthPath, DefaultAuthPath), "/")
	c.Refresh = cmp.Or(c.Refresh, DefaultRefresh)
	if c.Refresh < minRefresh {
		return nil, fmt.Errorf("the Vault refresh interval is %v: use at least %v", c.Refresh, minRefresh)
	}
	scheme, _, _ := strings.Cut(c.Address, "://")
	if scheme != "http" && scheme != "https" && scheme != "unix" {
		return nil, fmt.Errorf("invalid Vault address %q: use a URL such as https://vault.example.com:8200", c.Address)
	}
	cfg := api.DefaultConfig()
	cfg.Address = c.Address
	cfg.AgentAddress = ""
	cfg.MaxRetries = 0 // callers retry, and report why
	tls := &api.TLSConfig{CACert: c.CAFile, ClientCert: c.CertFile, ClientKey: c.KeyFile, TLSServerName: c.ServerName}
	if err := errors.Join(cfg.Error, cfg.ConfigureTLS(tls)); err != nil {
		return nil, fmt.Errorf("invalid Vault settings: %w", err)
	}
	ownProxy := os.Getenv(api.EnvVaultProxyAddr)+os.Getenv(api.EnvHTTPProxy) != ""
	if t, ok := cfg.HttpClient.Transport.(*http.Transport); ok && !ownProxy {
		t.Proxy = direct.Prefer
	}
	inner, err := api.NewClient(cfg)
	if err != nil {
		return nil, fmt.Errorf("invalid Vault settings: %w", err)
	}
	inner.ClearToken() // the operator's VAULT_TOKEN must never be used for a task
	inner.SetWrappingLookupFunc(func(_, _ string) string { return "" })
	original := *cfg.HttpClient
	if t, ok := original.Transport.(*http.Transport); ok {
		t.MaxConnsPerHost = maxConnections
		t.MaxIdleConnsPerHost = maxConnections
	}
	cfg.HttpClient.Transport = limitedTransport{original.Transport}
	return &Client{
		cfg: c, api: inner, closeIdle: original.CloseIdleConnections, created: time.Now(),
		shared: map[sharedKey]*sharedRead{},
	}, nil
}

// limitedTransport limits the size of responses.
type limitedTransport struct{ next http.RoundTripper }

func (t limitedTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	resp, err := t.next.RoundTrip(req)
	if err == nil {
		resp.Body = http.MaxBytesReader(nil, resp.Body, maxResponseBytes)
	}
	return resp, err
}

// Refresh returns the time between reads of a key/value secret.
func (c *Client) Refresh() time.Duration { return c.cfg.Refresh }

// A Response is a successful response, or one with status 404. It must not be modified.
type Response struct {
	Status int
	Body   []byte
	// Version changes if the status or the secret changes. It ignores the request ID.
	Version string
}

// An Error is a failed request. Its text names the cause and contains no secrets.
type Error struct {
	Status int // 0 if Vault did not respond
	Text   string
}

func (e *Error) Error() string { return e.Text }

// Temporary reports whether the same request may succeed later.
func (e *Error) Temporary() bool { return !Rejected(e) }

func hasStatus(err error, status int) bool {
	e, ok := errors.AsType[*Error](err)
	return ok && e.Status == status
}

// hasReason reports whether a request was rejected with the given text. The status alone does not identify the cause,
// because a proxy in front of Vault may send any status.
func hasReason(err error, text string) bool {
	return Rejected(err) && strings.Contains(err.Error(), text)
}

// Rejected reports whether Vault refused a request as forbidden or invalid, as opposed to being unable to process it.
func Rejected(err error) bool {
	e, ok := errors.AsType[*Error](err)
	if !ok {
		return false
	}
	temporary := e.Status == http.StatusPreconditionFailed || e.Status == http.StatusTooManyRequests
	return e.Status/100 == 4 && !temporary
}

// Do sends a request with a task's token. The target is a path below /v1/ with an optional query. The error is an
// *Error unless ctx is done.
func (c *Client) Do(ctx context.Context, t Token, method, target string, body []byte) (*Response, error) {
	return c.do(ctx, issueTimeout, t, method, target, body)
}

func (c *Client) do(
	ctx context.Context, timeout time.Duration, t Token, method, target string, body []byte,
) (*Response, error) {
	u, err := url.Parse("/v1/" + target)
	if err != nil {
		return nil, &Error{Status: http.StatusBadRequest, Text: err.Error()}
	}
	client := c.api.WithNamespace(t.Namespace)
	req := client.NewRequest(method, u.Path)
	req.ClientToken = t.Value
	req.Params = u.Query()
	req.BodyBytes = body
	limited, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	resp, err := client.RawRequestWithContext(limited, req) //nolint:staticcheck // no other method takes any request
	if resp != nil {
		defer resp.Body.Close()
	}
	var data []byte
	if resp != nil && (resp.StatusCode/100 == 2 || resp.StatusCode == http.StatusNotFound) {
		if data, err = io.ReadAll(resp.Body); err == nil {
			return &Response{Status: resp.StatusCode, Body: data, Version: version(resp.StatusCode, data)}, nil
		}
	}
	switch {
	case ctx.Err() != nil:
		return nil, ctx.Err()
	case limited.Err() != nil:
		return nil, &Error{Text: fmt.Sprintf("Vault did not respond within %v", timeout)}
	case err == nil: // the library does not treat redirects and some standby responses as errors
		return nil, &Error{Status: resp.StatusCode, Text: "Vault responded with " + resp.Status}
	}
	return nil, describe(err)
}

// describe converts an error of the client library, whose text spans several lines.
func describe(err error) *Error {
	failed, ok := errors.AsType[*api.ResponseError](err)
	if !ok {
		if u, ok := errors.AsType[*url.Error](err); ok {
			err = u.Err
		}
		if op, ok := errors.AsType[*net.OpError](err); ok {
			op.Source = nil // the local port would make every failure look like a new one
			err = op
		}
		return &Error{Text: "Vault is unreachable: " + err.Error()}
	}
	text := strings.Join(strings.Fields(strings.Join(failed.Errors, "; ")), " ")
	if _, rest, ok := strings.Cut(text, " occurred: * "); ok {
		text = strings.ReplaceAll(rest, " * ", "; ")
	}
	text = errtext.ClipTo(text, maxErrorBytes)
	if text != "Vault is sealed" {
		text = fmt.Sprintf("Vault responded with status %d: %s", failed.StatusCode, text)
	}
	return &Error{Status: failed.StatusCode, Text: text}
}

func version(status int, body []byte) string {
	var secret struct {
		LeaseID string `json:"lease_id"`
		Data    json.RawMessage
		Auth    json.RawMessage
	}
	if json.Unmarshal(body, &secret) != nil {
		secret.Data = body
	}
	sum := sha256.Sum256(fmt.Appendf(nil, "%s%s%s", secret.LeaseID, secret.Data, secret.Auth))
	return fmt.Sprintf("%d-%x", status, sum)
}

// call sends a request with a JSON body and parses the secret in the response. The secret is nil if the body is empty.
func (c *Client) call(ctx context.Context, t Token, target string, in map[string]any) (*api.Secret, error) {
	body, err := json.Marshal(in)
	if err != nil {
		return nil, err
	}
	resp, err := c.do(ctx, requestTimeout, t, http.MethodPut, target, body)
	if err != nil {
		return nil, err
	}
	if resp.Status == http.StatusNotFound {
		return nil, &Error{Status: resp.Status, Text: "Vault has no path " + target}
	}
	secret, err := api.ParseSecret(bytes.NewReader(resp.Body))
	if err != nil {
		return nil, &Error{Text: "the server at the Vault address sent an invalid response"}
	}
	return secret, nil
}

// retryInterval is the time between attempts while Vault fails.
const retryInterval = 5 * time.Second

// Run retries failed revocations and checks Vault's health until ctx is canceled. It passes the node attributes that
// describe Vault to report, whenever Vault responds.
func (c *Client) Run(ctx context.Context, report func(attributes map[string]string)) {
	defer c.closeIdle()
	var wg sync.WaitGroup
	defer wg.Wait()
	wg.Go(func() { c.watchHealth(ctx, report) })
	for {
		c.retryRevocations(ctx)
		if !sleep.For(ctx, retryInterval) {
			return
		}
	}
}
