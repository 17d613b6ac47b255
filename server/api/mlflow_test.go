package api_test

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/server/api"
	"github.com/rxvision/rxvision/server/mlflow"
)

// TestMLflowAccess checks what the proxy lets through. Its upstream responds with what it has received;
// TestTrainingMLflow in test/e2e uses the real one.
func TestMLflowAccess(t *testing.T) {
	upstream := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(r.URL.Path, "/api/3.0/mlflow/workspaces") { // as MLflow 3.18 responds for a new workspace
			status, text := http.StatusNotFound, `{"error_code": "RESOURCE_DOES_NOT_EXIST", "message": "not found"}`
			if r.Method == http.MethodPost {
				status, text = http.StatusCreated, `{"workspace": {"name": "team"}}`
			}
			http.Error(w, text, status)
			return
		}
		body, _ := io.ReadAll(r.Body)
		http.SetCookie(w, &http.Cookie{Name: "marker", Value: "1"})
		secrets := r.Header.Get("Authorization") + r.Header.Get("X-Nomad-Token") + r.Header.Get("Cookie")
		_ = json.NewEncoder(w).Encode(map[string]any{
			"presigned_urls": true,
			"model_version":  map[string]string{"version": "1"},
			"got":            fmt.Sprintf("in<%s> secrets<%s> %s", r.Header.Get("X-Mlflow-Workspace"), secrets, body),
		})
	}))
	defer upstream.Close()
	var cfg api.Config
	w := newTestCluster(t, func(c *api.Config) {
		c.ACL.Enabled = true
		c.MLflow = mlflow.New(mlflow.Config{
			Upstream: mlflow.Upstream{URL: upstream.URL}, Store: c.Store, MaxFile: 10, Logger: c.Logger,
		})
		cfg = *c
	})
	cfg.Registry = prometheus.NewRegistry()
	proxy := httptest.NewServer(http.HandlerFunc(api.New(cfg).ServeMLflow))
	defer proxy.Close()

	w.apply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "team"}, {Name: "Other"}}})
	tokens := map[string]string{
		"nobody":   "",
		"stranger": "5ec2e700-0000-4000-8000-00000000ffff",
		"reader":   w.newToken(`namespace "team" { policy = "read" }`),
		"writer":   w.newToken(`namespace "team" { policy = "write" } model "free" { capabilities = ["alias"] }`),
		"promoter": w.newToken(`model "served" { capabilities = ["alias"] }`),
		"outsider": w.newToken(`namespace "default" { policy = "write" } model "*" { policy = "write" }`),
		"admin":    w.newToken(""),
	}
	for _, c := range []struct {
		who  string
		want int
	}{{"writer", 403}, {"outsider", 403}, {"admin", 200}} {
		got, text := w.request("PUT", "/v1/models/served/link?namespace=team", `{"Name": "a b"}`, tokens[c.who])
		if got != c.want {
			t.Fatalf("%s links a model: got %d %s, want %d", c.who, got, text, c.want)
		}
	}
	if got, text := w.request("DELETE", "/v1/models/served/link", "", tokens["outsider"]); got != http.StatusForbidden {
		t.Errorf("another namespace removes the link: got %d %s", got, text)
	}
	if got, _ := w.request("GET", "/mlflow/get-artifact", "", tokens["admin"]); got != http.StatusNotFound {
		t.Errorf("the API's own origin serves MLflow: got %d", got)
	}

	const (
		v2    = "/api/2.0/mlflow/"
		alias = v2 + "registered-models/alias"
		files = "/api/2.0/mlflow-artifacts/artifacts"
	)
	for _, c := range []struct {
		who, workspace, call, body string
		status                     int
		text                       string
	}{
		{"nobody", "", "GET /", "", 401, "MLFLOW_TRACKING_TOKEN"},
		{"stranger", "team", "GET " + v2 + "runs/get", "", 401, "not found"},
		{"nobody", "", "POST /rxvision/webhook", "{}", 200, "null"},
		{"reader", "", "GET /", "", 200, ""},
		{"reader", "", "GET /ajax-api/3.0/mlflow/workspaces", "", 200, `[{"description":"Namespace team","name":"team"}]`},
		{"reader", "", "GET /api/3.0/mlflow/server-info", "", 200, `"presigned_urls":false`},
		{"reader", "team", "GET " + v2 + "runs/get?filter=((&region=x", "", 200, "in<team> secrets<>"},
		{"reader", "team", "POST " + v2 + "runs/search", "{}", 200, ""},
		{"reader", "", "POST " + v2 + "runs/search", "{}", 403, `read-job in namespace \"default\"`},
		{"reader", "team", "POST " + v2 + "runs/log-metric", "{}", 403, "submit-job"},
		{"reader", "team", "GET /get-artifact?path=a", "", 403, "read-fs"},
		{"writer", "team", "POST /ajax-api/2.0/mlflow/runs/log-metric", "{}", 200, ""},
		{"writer", "team", "PUT " + files + "/workspaces/team/1/a", "small", 200, "small"},
		{"writer", "team", "PUT " + files + "/workspaces/team/1/a", "far too large", 413, "limit is 10"},
		{"outsider", "team", "GET " + v2 + "runs/get", "", 403, "read-job"},
		{"admin", "Other", "GET " + v2 + "runs/get", "", 200, "in<" + mlflow.Workspace("Other") + ">"},
		{"admin", mlflow.Workspace("Other"), "GET " + v2 + "runs/get", "", 200, "in<ns--"},
		{"admin", "unknown", "GET " + v2 + "runs/get", "", 403, "not that of a namespace"},

		{"promoter", "team", "POST " + alias, `{"name": "a b", "version": "1"}`, 200, ""},
		{"promoter", "team", "POST " + alias, `{"name": "served"}`, 403, "submit-job"},
		{"writer", "team", "POST " + alias, `{"name": "free"}`, 200, ""},
		{"writer", "team", "POST " + alias, `{"name": "a b"}`, 403, "model:alias"},
		{"writer", "team", "DELETE " + alias, `{"name": "A B "}`, 403, "model:alias"},
		{"writer", "team", "POST " + alias, `{"name": "a b", "name": "free"}`, 200, `> {\"name\":\"free\"}`},
		{"writer", "team", "POST " + alias, `"{}"`, 400, "JSON object"},
		{"writer", "team", "POST " + alias + "/", `{"name": "a b"}`, 404, "does not offer"},
		{"writer", "team", "POST " + v2 + "runs/../registered-models/alias", `{"name": "a b"}`, 404, "does not offer"},
		{"writer", "team", "POST " + v2 + "registered-models/rename", `{"name": "free", "newName": "a b"}`, 403, "alias"},
		{"writer", "team", "DELETE " + v2 + "registered-models/delete", `{"name": "a b"}`, 403, "model:alias"},
		{"writer", "team", "DELETE " + v2 + "model-versions/delete", `{"name": "a b"}`, 403, "model:alias"},
		{"writer", "team", "POST " + v2 + "model-versions/create", `{"source": "models:/m-1"}`, 200, ""},
		{"writer", "team", "POST " + v2 + "model-versions/create", `{"source": "s3://marker/a"}`, 403, "outside"},

		{"outsider", "", "GET " + files + "/workspaces/default/0/a", "", 200, "in<>"},
		{"outsider", "", "GET " + files + "/workspaces/team/1/a", "", 403, "not in workspace"},
		{"outsider", "", "GET " + files + "?path=workspaces", "", 403, "not in workspace"},
		{"outsider", "", "GET " + files, "", 403, "not in workspace"},
		{"admin", "", "POST /api/3.0/mlflow/workspaces", "{}", 404, "does not offer"},
		{"admin", "", "POST " + v2 + "webhooks", "{}", 404, "does not offer"},
		{"admin", "", "GET /ajax-api/2.0/mlflow/gateway-proxy", "", 404, "does not offer"},
	} {
		t.Run(c.who+" "+c.call, func(t *testing.T) {
			method, path, _ := strings.Cut(c.call, " ")
			r, err := http.NewRequestWithContext(t.Context(), method, proxy.URL+path, strings.NewReader(c.body))
			rxtest.Must(t, err)
			r.SetBasicAuth("me", tokens[c.who])
			r.Header.Set("Cookie", "marker=2")
			r.Header.Set("X-Mlflow-Workspace", c.workspace)
			res, err := http.DefaultClient.Do(r)
			rxtest.Must(t, err)
			defer res.Body.Close()
			body, err := io.ReadAll(res.Body)
			rxtest.Must(t, err)

			text := strings.NewReplacer(`\u003c`, "<", `\u003e`, ">").Replace(string(body))
			if res.StatusCode != c.status || !strings.Contains(text, c.text) {
				t.Errorf("got %d %s, want %d with %s", res.StatusCode, text, c.status, c.text)
			}
			if cookie := res.Header.Get("Set-Cookie"); cookie != "" {
				t.Errorf("MLflow has set the cookie %s", cookie)
			}
			policy := res.Header.Get("Content-Security-Policy")
			if c.status == http.StatusOK && strings.Contains(path, "artifact") && policy != "sandbox" {
				t.Errorf("an artifact has the policy %q, want sandbox", policy)
			}
		})
	}
}
