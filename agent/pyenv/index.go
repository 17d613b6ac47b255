package pyenv

import (
	"bytes"
	"crypto/rand"
	"crypto/subtle"
	"errors"
	"fmt"
	"hash/fnv"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"strconv"
	"strings"
	"time"

	"golang.org/x/net/netutil"
)

const (
	// maxPage limits the page of one package, in bytes.
	maxPage = 64 << 20
	// maxIndexConns limits the connections of one installation. By default, uv downloads 50 files at a time.
	maxIndexConns = 128
)

// ParseIndex parses the URL of a package index. It returns nil for "". No error contains the URL's credentials.
func ParseIndex(text string) (*url.URL, error) {
	if text == "" {
		return nil, nil
	}
	u, err := url.Parse(text)
	if err != nil || u.Host == "" || (u.Scheme != "http" && u.Scheme != "https") {
		return nil, errors.New("expected a URL such as https://USER:PASSWORD@HOST/simple, with special characters encoded")
	}
	return u, nil
}

// serveIndex returns the URL under which a step uses an index, until stop is called.
//
// An installation runs code of the tenant's choice, so it must not see the operator's credentials. It gets a proxy on
// its loopback interface instead, and a password that is valid only for that proxy.
func serveIndex(
	index *url.URL, tenant string, listen func(string) (net.Listener, error),
) (address string, stop func(), err error) {
	if index.User == nil {
		return index.String(), func() {}, nil
	}
	// The cache of uv is by URL, so a tenant keeps its port if that is free.
	const firstPort, ports = 61000, 4000
	sum := fnv.New32a()
	sum.Write([]byte(tenant))
	l, err := listen("127.0.0.1:" + strconv.Itoa(firstPort+int(sum.Sum32()%ports)))
	if err != nil {
		l, err = listen("127.0.0.1:0")
	}
	if err != nil {
		return "", nil, fmt.Errorf("listen for calls to the package index: %w", err)
	}

	secret := rand.Text()
	local := &url.URL{Scheme: "http", Host: l.Addr().String()}
	proxy := indexProxy(index, local.String())
	server := &http.Server{
		ReadHeaderTimeout: 10 * time.Second, IdleTimeout: time.Minute, ErrorLog: proxy.ErrorLog,
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			_, password, _ := r.BasicAuth()
			switch {
			case subtle.ConstantTimeCompare([]byte(password), []byte(secret)) != 1:
				w.WriteHeader(http.StatusUnauthorized)
			case r.Method != http.MethodGet && r.Method != http.MethodHead:
				w.WriteHeader(http.StatusMethodNotAllowed)
			default:
				proxy.ServeHTTP(w, r)
			}
		}),
	}
	go server.Serve(netutil.LimitListener(l, maxIndexConns)) //nolint:errcheck // it ends with Close

	local.User = url.UserPassword("rxvision", secret)
	local.Path = index.Path
	return local.String(), func() { server.Close() }, nil
}

// indexProxy returns a proxy that adds the index's credentials, and points the index's links to itself at local.
func indexProxy(index *url.URL, local string) *httputil.ReverseProxy {
	remote := &url.URL{Scheme: index.Scheme, Host: index.Host}
	password, _ := index.User.Password()
	return &httputil.ReverseProxy{
		ErrorLog: log.New(io.Discard, "", 0),
		Rewrite: func(r *httputil.ProxyRequest) {
			r.SetURL(remote)
			r.Out.SetBasicAuth(index.User.Username(), password)
			r.Out.Header.Del("Accept-Encoding") // the transport then decompresses
		},
		ModifyResponse: func(res *http.Response) error {
			if to, ok := strings.CutPrefix(res.Header.Get("Location"), remote.String()+"/"); ok {
				res.Header.Set("Location", local+"/"+to)
			}
			kind := res.Header.Get("Content-Type")
			isPage := strings.Contains(kind, "html") || strings.Contains(kind, "json")
			if !isPage || res.StatusCode != http.StatusOK || res.Request.Method != http.MethodGet {
				return nil
			}
			page, err := io.ReadAll(io.LimitReader(res.Body, maxPage+1))
			if err := errors.Join(err, res.Body.Close()); err != nil || len(page) > maxPage {
				return errors.Join(err, errors.New("cannot read the page"))
			}
			page = bytes.ReplaceAll(page, []byte(remote.String()+"/"), []byte(local+"/"))
			res.Body = io.NopCloser(bytes.NewReader(page))
			res.ContentLength = int64(len(page))
			res.Header.Set("Content-Length", strconv.Itoa(len(page)))
			return nil
		},
	}
}
