package api_test

import (
	"fmt"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/server/api"
)

func TestSignedURLs(t *testing.T) {
	g := newACLServer(t)
	admin := g.managementToken()
	sign := func(model, body string) string {
		var files []apitype.SignedFile
		g.decode(g.request("PUT", "/v1/models/"+model+"/versions/1/urls", body, admin), &files)
		return files[0].URL
	}
	const refused = "this URL is invalid or has expired, or its model was deleted: get a new one with `rxvision model url`"
	own := sign("fashion", "{}")
	other := sign("secret", "{}")
	g.expect("without a token", g.request("GET", own, "", ""), 200, "bytes of fashion")
	head := g.request("HEAD", own, "", "")
	g.expect("HEAD", head, 200, "")
	wantEqual(t, "length for HEAD", head.header.Get("Content-Length"), "16")
	g.expect("too long a lifetime", g.request("PUT", "/v1/models/fashion/versions/1/urls", `{"TTL":3601000000000}`, admin),
		400, "invalid lifetime 1h0m1s: use 1s to 1h0m0s")

	ownPath, ownQuery, _ := strings.Cut(own, "?")
	otherPath, _, _ := strings.Cut(other, "?")
	with := func(name, value string) string {
		query, _ := url.ParseQuery(ownQuery)
		query.Set(name, value)
		return "?" + query.Encode()
	}
	for name, changed := range map[string]string{
		"another file":               otherPath + "?" + ownQuery,
		"another model":              ownPath + with("model", "secret"),
		"another model and its file": otherPath + with("model", "secret"),
		"a later expiry":             ownPath + with("expires", "99999999999"),
		"another key":                ownPath + with("key", "none"),
		"no signature":               ownPath + with("signature", ""),
	} {
		g.expect(name, g.request("GET", changed, "", admin), 403, refused)
		g.expect("HEAD with "+name, g.request("HEAD", changed, "", admin), 403, refused)
	}

	brief := sign("fashion", `{"TTL":1000000000}`)
	rxtest.Await(t, "the URL to expire", func() bool { return g.request("GET", brief, "", "").status == 403 })

	g.expect("delete", g.request("DELETE", "/v1/models/secret", "", admin), 200, "{}")
	g.expect("a deleted model", g.request("GET", other, "", ""), 403, refused)
	g.request("PUT", "/v1/models/secret", "bytes of secret", admin)
	g.expect("a new model of the same name", g.request("GET", other, "", ""), 403, refused)
}

// busyWriter calls a function while the response is being written.
type busyWriter struct {
	*httptest.ResponseRecorder
	meanwhile func()
}

func (w busyWriter) Write(p []byte) (int, error) {
	w.meanwhile()
	return w.ResponseRecorder.Write(p)
}

// TestSignedURLsCannotTakeAllDownloads uses one URL from more and more addresses, until it is refused.
func TestSignedURLsCannotTakeAllDownloads(t *testing.T) {
	g := newACLServer(t, func(c *api.Config) { c.Limits = api.Limits{Downloads: 4} })
	admin := g.managementToken()
	var files []apitype.SignedFile
	g.decode(g.request("PUT", "/v1/models/fashion/versions/1/urls", "{}", admin), &files)

	var download func(running int)
	download = func(running int) {
		r := httptest.NewRequest("GET", files[0].URL, nil)
		r.RemoteAddr = fmt.Sprintf("192.0.2.%d:1", running)
		w := httptest.NewRecorder()
		g.server.ServeHTTP(busyWriter{w, func() {
			if w.Code == 200 {
				download(running + 1)
				return
			}
			wantEqual(t, "refusal", fmt.Sprint(w.Code, " after ", running), "429 after 2")
			g.expect("with a token", g.request("GET", "/v1/artifacts/"+files[0].Digest, "", admin), 200, "bytes of fashion")
		}}, r)
	}
	download(0)
}
