package mlflow

import (
	"context"
	"errors"
	"net/http/httptest"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/rxtest"
)

// serve passes a call, such as "POST runs/create", through the proxy.
func serve(t *testing.T, b *Bridge, call, body string) (response string, err error) {
	method, route, _ := strings.Cut(call, " ")
	r := httptest.NewRequestWithContext(t.Context(), method, "/api/2.0/mlflow/"+route, strings.NewReader(body))
	w := httptest.NewRecorder()
	err = b.Serve(w, Request{Request: r, Caller: Caller{ACL: acl.All}, Namespace: cluster.DefaultNamespace})
	return w.Body.String(), err
}

func echo(_, _ string, in object) any { return in }

func TestFields(t *testing.T) {
	b := newBridge(t, echo)
	for _, c := range []struct{ call, body, want string }{
		{"POST experiments/create", `{"name": "a", "tags": [{"key": "}\",:", "value": "\\"}]}`, `"name":"a"`},
		{"POST experiments/create", `{"name": "a", "artifact_location": ""}`, `"name":"a"`},
		{"POST experiments/create", `{"name": "a\\", "artifact_location": "marker"}`, `field "artifact_location"`},
		{"POST experiments/create", `{"tags": [{}], "artifactLocation": "marker"}`, `field "artifactLocation"`},
		{"POST experiments/create", `{"artifact\u005flocation": "marker"}`, `field "artifact_location"`},
		{"POST experiments/create?artifact_location=marker", `{}`, `field "artifact_location"`},
		{"POST experiments/create", `"{\"artifact_location\": \"marker\"}"`, "JSON object"},
		{"POST experiments/create", `{} {"artifact_location": "marker"}`, "JSON object"},
		{"POST experiments/create", `{` + strings.Repeat(`"name": "a",`, maxFields) + `"name": "a"}`, "too many"},
		{"POST experiments/marker", `{}`, "does not offer"},
		{"POST runs/update", `{"runId": "1", "endTime": 2}`, `{"end_time":2,"run_id":"1"}`},
		{"POST runs/create", `{"tags": [` + strings.Repeat("{},", maxTags) + `{}]}`, "too many tags"},
		{"DELETE logged-models/m-1/tags/a", ``, `{}`},
		{"POST upload-artifact?run_uuid=1&path=a", `text`, `"path":"a"`},
		{"POST model-versions/create", `{"source": "mlflow-artifacts:/workspaces/default/1"}`, `"source"`},
		{"POST model-versions/create", `{"source": "mlflow-artifacts:/workspaces/marker/1"}`, "not in workspace"},
		{"POST model-versions/create", `{"source": "mlflow-artifacts:/1/%2e%2e/marker"}`, "outside"},
	} {
		t.Run(c.call, func(t *testing.T) {
			got, err := serve(t, b, c.call, c.body)
			if err != nil {
				got = err.Error()
			}
			if !strings.Contains(got, c.want) {
				t.Errorf("%.100s: got %s, want %s", c.body, got, c.want)
			}
		})
	}
	if !b.bodies.total.TryAcquire(4 * maxJSON) {
		t.Error("a reservation has leaked")
	}
}

func TestBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBudget(20, 10, 1)
		admit := func(namespace string, n int64, want error) {
			t.Helper()
			if _, err := b.admit(context.Background(), namespace, n); !errors.Is(err, want) {
				t.Errorf("%d for %s: got %v, want %v", n, namespace, err, want)
			}
		}
		release, err := b.admit(t.Context(), "a", 10)
		rxtest.Must(t, err)

		admit("a", 2, ErrBusy)
		admit("a", 1, nil)
		admit("b", 10, nil)
		admit("c", 10, ErrBusy)
		release()
		admit("c", 10, nil)
	})
}

// TestRefusedBodyMemory checks that a long list costs no more than its text.
func TestRefusedBodyMemory(t *testing.T) {
	b := newBridge(t, echo)
	for _, c := range []struct {
		call, field string
		size        int
	}{
		{"POST registered-models/alias", "name", 15 << 20},
		{"POST model-versions/create", "tags", 1000 << 10},
		{"POST runs/log-inputs", "datasets", 15 << 20},
	} {
		t.Run(c.call, func(t *testing.T) {
			body := `{"` + c.field + `": [` + strings.Repeat(`{"":0},`, c.size/7) + `{}], "marker": 1}`
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			_, err := serve(t, b, c.call, body)
			runtime.ReadMemStats(&after)

			if err == nil {
				t.Error("the call has passed")
			}
			got := after.TotalAlloc - before.TotalAlloc
			t.Logf("allocated %d KiB for %d KiB", got>>10, c.size>>10)
			if got > 2*uint64(c.size) {
				t.Errorf("allocated %d bytes, want at most twice the body's %d", got, c.size)
			}
		})
	}
}
