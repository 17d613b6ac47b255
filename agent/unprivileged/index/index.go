// Package index is the proxy through which an installation uses the operator's package index.
//
// An installation runs code of the tenant's choice, so it must not see the index's credentials. Those often open more
// than the index, so the proxy passes only the pages of the Simple Repository API (PEP 503 and 691), and the files that
// they link.
package index

import (
	"bytes"
	"crypto/sha256"
	"crypto/subtle"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/net/html"

	"github.com/rxvision/rxvision/internal/lobby"
)

// Limits for one installation.
const (
	maxPageBytes = 64 << 20
	maxHeldBytes = 192 << 20 // of the pages that are in transit
	maxLinks     = 2_000_000
	maxConns     = 128 // by default, uv downloads 50 files at a time
)

// The headers that pass. Others could make the index's host serve another path, or reveal a session.
var (
	pageRequestHeaders  = []string{"Accept", "User-Agent"}
	fileRequestHeaders  = []string{"Accept", "User-Agent", "Range", "If-Range", "If-None-Match", "If-Modified-Since"}
	pageResponseHeaders = []string{"Content-Type", "Retry-After"}
	fileResponseHeaders = []string{
		"Content-Type", "Retry-After", "Accept-Ranges", "Cache-Control", "Content-Encoding", "Content-Length",
		"Content-Range", "Etag", "Expires", "Last-Modified",
	}
)

// projectPage matches the path of a page, after that of the index.
var projectPage = regexp.MustCompile(`^/([A-Za-z0-9][A-Za-z0-9._-]*/)?$`)

// A kind is the role of a URL in the index.
type kind byte

const (
	outside kind = iota
	page
	file
)

type proxy struct {
	index     *url.URL
	local     string // the proxy's origin
	secret    string
	transport http.RoundTripper
	held      atomic.Int64 // bytes of pages

	mu     sync.Mutex
	linked map[[16]byte]kind // by keyOf
}

// Start serves the index at an address until the listener is closed. Clients must send the secret as their password.
func Start(l net.Listener, address, secret string, transport http.RoundTripper) error {
	index, err := url.Parse(address)
	if err != nil {
		return errors.New("the package index is not a URL") // err would quote the password
	}
	server := &http.Server{
		ReadHeaderTimeout: 10 * time.Second, IdleTimeout: time.Minute, MaxHeaderBytes: 64 << 10,
		ErrorLog: log.New(io.Discard, "", 0),
		Handler: &proxy{
			index: index, local: "http://" + l.Addr().String(), secret: secret, transport: transport,
			linked: map[[16]byte]kind{},
		},
	}
	go lobby.Serve(server, l, maxConns) //nolint:errcheck // clients report that they cannot connect
	return nil
}

func (p *proxy) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	_, password, _ := r.BasicAuth()
	if subtle.ConstantTimeCompare([]byte(password), []byte(p.secret)) != 1 {
		w.WriteHeader(http.StatusUnauthorized)
		return
	}
	lobby.Admit(r)

	kind := p.kindOf(r.URL)
	switch {
	case r.Method != http.MethodGet && r.Method != http.MethodHead:
		w.WriteHeader(http.StatusMethodNotAllowed)
	case kind == outside:
		http.Error(w, "no page of the package index links this path", http.StatusForbidden)
	default:
		if err := p.forward(w, r, kind); err != nil {
			http.Error(w, err.Error(), http.StatusBadGateway)
		}
	}
}

func (p *proxy) kindOf(u *url.URL) kind {
	rest, inIndex := strings.CutPrefix(u.EscapedPath(), strings.TrimSuffix(p.index.EscapedPath(), "/"))
	if inIndex && u.RawQuery == "" && projectPage.MatchString(rest) {
		return page
	}

	p.mu.Lock()
	defer p.mu.Unlock()
	wheel, isMetadata := strings.CutSuffix(u.EscapedPath(), ".metadata") // PEP 658
	if isMetadata && p.linked[keyOf(wheel, u.RawQuery)] == file {
		return file
	}
	return p.linked[keyOf(u.EscapedPath(), u.RawQuery)]
}

// keyOf identifies a URL of the index's host. Clients differ in which characters of a path they escape.
func keyOf(escapedPath, query string) [16]byte {
	sum := sha256.New()
	for element := range strings.SplitSeq(escapedPath, "/") {
		plain, _ := url.PathUnescape(element) // package url has escaped it
		fmt.Fprintf(sum, "%q", plain)
	}
	fmt.Fprint(sum, "?", query)
	return [16]byte(sum.Sum(nil))
}

// allow lets clients follow a link of the index. It reports whether the link leads to the index's host.
func (p *proxy) allow(u *url.URL, k kind) bool {
	if u.Scheme != p.index.Scheme || u.Host != p.index.Host {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.linked) < maxLinks {
		p.linked[keyOf(u.EscapedPath(), u.RawQuery)] = k
	}
	return true
}

// forward answers a request from the index. After an error, it has written nothing.
func (p *proxy) forward(w http.ResponseWriter, r *http.Request, k kind) error {
	res, err := p.ask(r, k)
	if err != nil {
		return errors.New("the package index does not answer")
	}
	defer res.Body.Close()

	if to, err := res.Location(); err == nil {
		location := to.String()
		if p.allow(to, k) {
			location = p.local + to.RequestURI()
		}
		w.Header().Set("Location", location)
	}
	if k == page {
		return p.forwardPage(w, res)
	}

	copyHeaders(w.Header(), res.Header, fileResponseHeaders)
	w.WriteHeader(res.StatusCode)
	if _, err := io.Copy(struct{ io.Writer }{w}, res.Body); err != nil {
		panic(http.ErrAbortHandler) // the client must see that the file is cut off
	}
	return nil
}

func (p *proxy) ask(r *http.Request, k kind) (*http.Response, error) {
	remote := url.URL{
		Scheme: p.index.Scheme, Host: p.index.Host, Path: r.URL.Path, RawPath: r.URL.RawPath, RawQuery: r.URL.RawQuery,
	}
	out, err := http.NewRequestWithContext(r.Context(), r.Method, remote.String(), nil)
	if err != nil {
		return nil, err
	}
	if k == page {
		copyHeaders(out.Header, r.Header, pageRequestHeaders)
	} else {
		copyHeaders(out.Header, r.Header, fileRequestHeaders)
		out.Header.Set("Accept-Encoding", "identity")
	}
	password, _ := p.index.User.Password()
	out.SetBasicAuth(p.index.User.Username(), password)
	return p.transport.RoundTrip(out)
}

func copyHeaders(to, from http.Header, names []string) {
	for _, name := range names {
		if values := from.Values(name); values != nil {
			to[name] = values
		}
	}
}

// forwardPage allows the links of a page, and points them at the proxy.
func (p *proxy) forwardPage(w http.ResponseWriter, res *http.Response) error {
	var text bytes.Buffer
	defer func() { p.held.Add(-int64(text.Len())) }()
	for res.StatusCode == http.StatusOK {
		n, err := io.CopyN(&text, res.Body, 1<<20)
		held := p.held.Add(n)
		if held > maxHeldBytes || text.Len() > maxPageBytes {
			return errors.New("the pages of the package index are too large")
		}
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return errors.New("the page of the package index is cut off")
		}
	}

	links := htmlLinks
	if strings.Contains(res.Header.Get("Content-Type"), "json") {
		links = jsonLinks
	}
	links(text.Bytes(), res.Request.URL, func(u *url.URL) { p.allow(u, file) })

	copyHeaders(w.Header(), res.Header, pageResponseHeaders)
	w.Header().Set("Cache-Control", "no-store") // the next step has another proxy, which must see the links too
	w.WriteHeader(res.StatusCode)
	remote := p.index.Scheme + "://" + p.index.Host
	_, _ = w.Write(bytes.ReplaceAll(text.Bytes(), []byte(remote+"/"), []byte(p.local+"/"))) // the client may be gone
	return nil
}

func jsonLinks(text []byte, base *url.URL, found func(*url.URL)) {
	var project struct{ Files []struct{ URL string } }
	_ = json.Unmarshal(text, &project) // the client reports a damaged page
	for _, f := range project.Files {
		if u, err := base.Parse(f.URL); err == nil {
			found(u)
		}
	}
}

func htmlLinks(text []byte, base *url.URL, found func(*url.URL)) {
	for tokens := html.NewTokenizer(bytes.NewReader(text)); tokens.Next() != html.ErrorToken; {
		tag := tokens.Token()
		i := slices.IndexFunc(tag.Attr, func(a html.Attribute) bool { return a.Key == "href" })
		if i < 0 {
			continue
		}
		u, err := base.Parse(tag.Attr[i].Val)
		if err != nil {
			continue
		}
		isFile := !strings.HasSuffix(u.Path, "/") // the listing of a directory also links its parent
		if tag.Data == "base" {
			base = u
		} else if tag.Data == "a" && isFile {
			found(u)
		}
	}
}
