package index

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestOnlyPagesAndTheirLinksPass(t *testing.T) {
	host := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, password, _ := r.BasicAuth()
		switch {
		case password != "hidden":
			w.WriteHeader(http.StatusUnauthorized)
		case r.URL.Path == "/simple/html/":
			fmt.Fprintf(w, `<a href="http://%s/files/a%%2Bcpu.whl#sha256=0"></a><a href="../../"></a>`, r.Host)
			fmt.Fprint(w, `<!-- <a href="/comment"> --><a href="http://elsewhere/foreign"></a>`)
		case r.URL.Path == "/simple/moved/":
			http.Redirect(w, r, "/mirror/json/", http.StatusFound)
		case r.URL.Path == "/mirror/json/":
			w.Header().Set("Content-Type", "application/vnd.pypi.simple.v1+json")
			fmt.Fprint(w, `{"files": [{"url": "../b.whl?v=1"}]}`)
		default:
			fmt.Fprint(w, r.URL.Path, r.Header.Values("X-Original-Url"))
		}
	}))
	defer host.Close()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	rxtest.Must(t, err)
	defer l.Close()
	client := host.Client()
	rxtest.Must(t, Start(l, strings.Replace(host.URL, "//", "//user:hidden@", 1)+"/simple", "secret", client.Transport))
	local := "http://" + l.Addr().String()

	for _, step := range []struct{ method, password, path, want string }{
		{"GET", "wrong", "/simple/html/", "401"},
		{"PUT", "secret", "/simple/html/", "405"},
		{"GET", "secret", "/files/a+cpu.whl", "403"},
		{"GET", "secret", "/simple/html/", `200 <a href="` + local + "/files/a"},
		{"GET", "secret", "/files/a+cpu.whl", "200 /files/a+cpu.whl[]"},
		{"GET", "secret", "/files/a%2Bcpu.whl.metadata", "200 /files/a+cpu.whl.metadata"},
		{"GET", "secret", "/simple/moved/", `200 {"files"`},
		{"GET", "secret", "/mirror/b.whl?v=1", "200 /mirror/b.whl"},
		{"GET", "secret", "/mirror/b.whl?v=2", "403"},
		{"GET", "secret", "/", "403"},
		{"GET", "secret", "/comment", "403"},
		{"GET", "secret", "/foreign", "403"},
		{"GET", "secret", "/simple-private/a/", "403"},
		{"GET", "secret", "/simple/html/?other", "403"},
		{"GET", "secret", "/simple/../", "403"},
		{"GET", "secret", "/simple/a%2Fb/", "403"},
	} {
		req, err := http.NewRequestWithContext(t.Context(), step.method, local+step.path, nil)
		rxtest.Must(t, err)
		req.SetBasicAuth("", step.password)
		req.Header.Set("X-Original-Url", "/other")
		res, err := client.Do(req)
		rxtest.Must(t, err)
		body, _ := io.ReadAll(res.Body)
		res.Body.Close()
		if got := fmt.Sprintf("%d %s", res.StatusCode, body); !strings.HasPrefix(got, step.want) {
			t.Errorf("%s %s: got %q, want %q", step.method, step.path, got, step.want)
		}
	}
}

func TestStrangersBlockNobody(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	rxtest.Must(t, err)
	defer l.Close()
	rxtest.Must(t, Start(l, "http://index.example/simple", "secret", nil))

	for i := range 3 * maxConns {
		conn, err := net.Dial("tcp", l.Addr().String())
		rxtest.Must(t, err)
		t.Cleanup(func() { conn.Close() })
		rxtest.Must(t, conn.SetDeadline(time.Now().Add(30*time.Second))) // less than the proxy's idle timeout
		fmt.Fprint(conn, "GET / HTTP/1.1\r\nHost: a\r\n\r\n")
		if _, err := conn.Read(make([]byte, 1)); err != nil {
			t.Fatalf("no answer after %d idle connections: %v", i, err)
		}
	}
}
