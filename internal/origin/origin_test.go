package origin

import (
	"net/http"
	"net/http/httptest"
	"testing"
)

func TestRedirects(t *testing.T) {
	via := []*http.Request{httptest.NewRequest(http.MethodGet, "https://a.test/", nil)}
	for target, same := range map[string]bool{
		"https://A.test/x": true, "http://a.test/": false, "https://a.test:1/": false, "https://b.a.test/": false,
	} {
		t.Run(target, func(t *testing.T) {
			next := httptest.NewRequest(http.MethodGet, target, nil)
			next.Header.Set("Private-Token", "secret")
			if err := Stay(next, via); (err == nil) != same {
				t.Errorf("Stay returned %v", err)
			}
			if err := LeaveHeaders(next, via); err != nil {
				t.Errorf("LeaveHeaders refused a download: %v", err)
			}
			if kept := len(next.Header) > 0; kept != same {
				t.Errorf("LeaveHeaders left the headers %v", next.Header)
			}

			next.Method = http.MethodPost
			if err := LeaveHeaders(next, via); (err == nil) != same {
				t.Errorf("LeaveHeaders returned %v for a request with a body", err)
			}
		})
	}
}
