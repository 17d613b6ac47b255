package api_test

import (
	"net/http"
	"testing"
)

func TestFilesOfARunNeedRights(t *testing.T) {
	g := newACLServer(t)
	token := g.token(`namespace "default" { capabilities = ["read-job", "submit-job"] }
		model "*" { policy = "write" }`)
	for _, c := range []struct {
		method, path string
		want         int
	}{
		{"PUT", "/v1/models/m/stored", http.StatusForbidden},
		{"GET", "/v1/checkpoints?location=job/a/b&namespace=other", http.StatusForbidden},
		{"GET", "/v1/checkpoints?location=job/a/b", http.StatusNotFound},
	} {
		if res := g.request(c.method, c.path, `{"Location": "job/a/b"}`, token); res.status != c.want {
			t.Errorf("%s: got %d %s, want %d", c.path, res.status, res.body, c.want)
		}
	}
}
