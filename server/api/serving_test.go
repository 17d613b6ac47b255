package api_test

import (
	"strings"
	"testing"

	nomad "github.com/hashicorp/nomad/api"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/blob"
	"github.com/rxvision/rxvision/server/api"
)

// servingJob returns a job that serves a model.
func servingJob(id, model string) *nomad.Job {
	task := nomad.NewTask("t", "onnx").SetConfig("model", model).Require(
		&nomad.Resources{CPU: ptr(100), MemoryMB: ptr(64)})
	return nomad.NewServiceJob(id, id, region, 50).AddTaskGroup(nomad.NewTaskGroup("g", 1).AddTask(task))
}

// register registers a job with the given token and requires success.
func (g *aclServer) register(j *nomad.Job, secret string) {
	g.Helper()
	if r := g.request("PUT", "/v1/jobs", pretty(g.T, map[string]any{"Job": j}), secret); r.status != 200 {
		g.Fatalf("register %s: %d %s", *j.ID, r.status, r.body)
	}
}

// TestServingNeedsItsCapability covers every route that changes a job. Starting replicas of a model requires
// model:serve; read access is not enough.
func TestServingNeedsItsCapability(t *testing.T) {
	const wantErr = `serves model "fashion", which needs model:serve`
	job := func(j *nomad.Job) string { return pretty(t, map[string]any{"Job": j}) }
	// The job ID and body to send to each route. An empty body marks a route that never adds replicas.
	type call struct{ id, body string }
	calls := map[string]call{
		"PUT /v1/jobs":                    {"", job(servingJob("new", "fashion"))},
		"PUT /v1/jobs/what-if":            {"", job(servingJob("new", "fashion"))},
		"PUT /v1/job/*job":                {"new", job(servingJob("new", "fashion"))},
		"PUT /v1/job/*job/plan":           {"new", job(servingJob("new", "fashion"))},
		"PUT /v1/job/*job/revert":         {"served", `{"JobID":"served","JobVersion":0}`},
		"PUT /v1/job/*job/scale":          {"served", `{"Count":2,"Target":{"Group":"g"}}`},
		"PUT /v1/job/*job/dispatch":       {"form", `{}`},
		"PUT /v1/job/*job/periodic/force": {"nightly", `{}`},

		"PUT /v1/jobs/statuses":                 {},
		"PUT /v1/jobs/parse":                    {},
		"PUT /v1/job/*job/evaluate":             {},
		"PUT /v1/jobs/stop-mine":                {},
		"PUT /v1/job/*job/adjust":               {},
		"PUT /v1/job/*job/stable":               {},
		"PUT /v1/job/*job/versions/:tag/tag":    {},
		"DELETE /v1/job/*job/versions/:tag/tag": {},
		"DELETE /v1/job/*job":                   {},
	}
	for _, route := range api.Routes() {
		if route.Method == "GET" || route.Method == "" || !strings.HasPrefix(route.Pattern, "/v1/job") {
			continue
		}
		name := route.Method + " " + route.Pattern
		c, ok := calls[name]
		if !ok {
			t.Errorf("%s changes jobs: add it to calls, with a body if it requires model:serve", name)
		}
		if c.body == "" {
			continue
		}
		t.Run(strings.ReplaceAll(name, "/", "_"), func(t *testing.T) {
			g := newACLServer(t)
			g.registerServer("s", state.CurrentRules)
			m := g.managementToken()
			g.register(servingJob("served", "fashion"), m)
			form := servingJob("form", "fashion")
			nightly := servingJob("nightly", "fashion")
			form.Type = ptr("batch")
			form.ParameterizedJob = &nomad.ParameterizedJobConfig{}
			nightly.Type = ptr("batch")
			nightly.Periodic = &nomad.PeriodicConfig{Spec: ptr("@daily")}
			g.register(form, m)
			g.register(nightly, m)
			g.register(servingJob("served", "secret"), m) // the version to revert from
			if c.id == "served" && strings.HasSuffix(name, "scale") {
				g.register(servingJob("served", "fashion"), m)
			}
			path := strings.Replace(route.Pattern, "*job", c.id, 1)
			const jobs = `namespace "default" { policy = "write" } `
			before := g.store.State().Snapshot().Index(nil, state.TableJobs)
			r := g.request(route.Method, path, c.body,
				g.token(jobs+`model "*" { capabilities = ["read", "infer", "push", "alias"] }`))
			if r.status != 403 || !strings.Contains(r.body, wantErr) {
				t.Errorf("with every capability except serve: %d %s", r.status, r.body)
			}
			if after := g.store.State().Snapshot().Index(nil, state.TableJobs); after != before {
				t.Error("a rejected request changed a job")
			}
			r = g.request(route.Method, path, c.body, g.token(jobs+`model "fashion" { capabilities = ["serve"] }`))
			if r.status != 200 {
				t.Errorf("with permission to serve: %d %s", r.status, r.body)
			}
		})
	}
}

// TestForbiddenModelsLookUnknown checks that a forbidden model and a missing model get identical responses, so
// callers cannot discover other tenants' models.
func TestForbiddenModelsLookUnknown(t *testing.T) {
	g := newACLServer(t)
	outsider := g.token(`namespace "default" { policy = "write" }`)
	for _, path := range []string{"/v1/jobs", "/v1/jobs/what-if", "/v1/job/x/plan", "/v1/validate/job"} {
		for _, ref := range []string{"", ":7", "@production"} {
			submit := func(model string) reply {
				r := g.request("PUT", path, pretty(t, map[string]any{"Job": servingJob("x", model+ref)}), outsider)
				r.body = strings.ReplaceAll(r.body, model, "MODEL")
				return r
			}
			existing := submit("secret")
			missing := submit("absent")
			if existing.status != missing.status || existing.body != missing.body {
				t.Errorf("%s with MODEL%s: got %d %s for an existing model, but %d %s for a missing one",
					path, ref, existing.status, existing.body, missing.status, missing.body)
			}
		}
	}
}

// TestModelsBelongToNamespaces checks that a tenant can serve another tenant's model only after the owner allows it.
func TestModelsBelongToNamespaces(t *testing.T) {
	g := newACLServer(t)
	g.registerServer("s", state.CurrentRules)
	g.apply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "own"}, {Name: "other"}}})
	owner := g.token(`namespace "own" { policy = "write" } model "mine" { policy = "write" }`)
	other := g.token(`namespace "other" { policy = "write" } model "*" { policy = "write" }`)
	expect := func(what string, r reply, status int, text string) {
		t.Helper()
		if r.status != status || !strings.Contains(r.body, text) {
			t.Errorf("%s: %d %s, want %d with %q", what, r.status, r.body, status, text)
		}
	}
	expect("a push to a missing namespace",
		g.request("PUT", "/v1/models/mine?namespace=lost", "bytes", g.managementToken()), 400, `nonexistent namespace "lost"`)
	for _, route := range []string{"", "/uploads", "/uploads/digest", "/folder"} {
		expect("a push at another's expense", g.request("PUT", "/v1/models/mine"+route+"?namespace=other", "{}", owner),
			403, `Permission denied: a new model needs submit-job in namespace "other"`)
	}
	expect("the first push", g.request("PUT", "/v1/models/mine?namespace=own", "bytes", owner), 200, `"Model":"mine"`)
	expect("a push by another tenant", g.request("PUT", "/v1/models/mine?namespace=other", "more bytes", other),
		200, `"Version":2`)
	job := servingJob("thief", "mine")
	job.Namespace = ptr("other")
	text := pretty(t, map[string]any{"Job": job})
	const why = `model "mine" belongs to namespace "own", and jobs of namespace "other" may not serve it`
	for _, path := range []string{"/v1/jobs", "/v1/job/thief", "/v1/job/thief/plan", "/v1/jobs/what-if"} {
		expect(path, g.request("PUT", path, text, other), 500, why)
	}
	const share = "/v1/models/mine/namespaces"
	expect("another tenant grants itself access",
		g.request("PUT", share, `{"Allowed":["other"]}`, other), 403, "Permission denied")
	expect("another tenant takes ownership",
		g.request("PUT", share, `{"Namespace":"other"}`, other), 403, "Permission denied")
	expect("transfer to a namespace that the owner cannot access",
		g.request("PUT", share, `{"Namespace":"other"}`, owner), 403, "Permission denied")
	expect("the owner allows a missing namespace",
		g.request("PUT", share, `{"Allowed":["lost"]}`, owner), 400, `nonexistent namespace "lost"`)
	expect("the owner shares the model",
		g.request("PUT", share, `{"Allowed":["other"]}`, owner), 200, `"AllowedNamespaces":["other"]`)
	expect("serving the shared model", g.request("PUT", "/v1/jobs", text, other), 200, "EvalID")
	expect("readers see the owner", g.request("GET", "/v1/models/mine", "", other), 200, `"Namespace":"own"`)
}

// TestAliasFollowersAreHidden checks that permission to change an alias does not reveal the jobs that follow it.
func TestAliasFollowersAreHidden(t *testing.T) {
	g := newACLServer(t)
	g.registerServer("s", state.CurrentRules)
	const alias = "/v1/models/fashion/alias/production"
	mover := g.token(`model "fashion" { policy = "write" }`)
	if r := g.request("PUT", alias, `{"Version":1}`, mover); r.status != 200 {
		t.Fatalf("setting the alias: got %d %s, want 200", r.status, r.body)
	}
	g.register(servingJob("discreet", "fashion@production"), g.managementToken())
	g.expect("without permission to read jobs", g.request("DELETE", alias, "", mover), 409,
		`alias "production" of model "fashion" is followed by a job that your token may not read: `+
			`ask its owner to stop or update the job first`)
	r := g.request("DELETE", alias, "", g.managementToken())
	if r.status != 409 || !strings.Contains(r.body, `job "discreet"`) {
		t.Errorf("with a management token: %d %s", r.status, r.body)
	}
}

// TestOwnServerPermissions checks that a task which runs the job's own code needs the right to read the model's files.
func TestOwnServerPermissions(t *testing.T) {
	g := newACLServer(t)
	g.registerServer("s", state.CurrentRules)
	for _, c := range []struct{ source, capabilities, want string }{
		{"", `"read"`, `serves model "fashion", which needs model:serve`},
		{"", `"serve"`, `gets the files of model "fashion", which needs model:read`},
		{"hf://a/b", `"read", "serve"`, `defines a version, and registering it as model "fashion" needs model:push`},
		{"hf://a/b", `"read", "serve", "push"`, `has pushed weights: remove this key to serve them`},
		{"", `"read", "serve"`, "EvalID"},
	} {
		j := sleeper("own")
		meta := map[string]string{"rx_model": "fashion", "rx_model_protocol": "oip"}
		if c.source != "" {
			meta["rx_model_source"] = c.source
		}
		j.TaskGroups[0].Tasks[0].Meta = meta
		token := g.token(`namespace "default" { policy = "write" }
			model "fashion" { capabilities = [` + c.capabilities + `] }`)
		if r := g.request("PUT", "/v1/jobs", pretty(t, map[string]any{"Job": j}), token); !strings.Contains(r.body, c.want) {
			t.Errorf("with %s: got %d %s, want %q", c.capabilities, r.status, r.body, c.want)
		}
	}
}

func TestStepsNeedPermission(t *testing.T) {
	g := newACLServer(t)
	g.registerServer("s", state.CurrentRules)
	g.apply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "other"}}})
	for step, owner := range map[string]string{"near": "default", "far": "other"} {
		digest := blob.Sum([]byte(step)).String()
		g.apply(&state.CreateModelVersion{Namespace: owner, Version: &cluster.ModelVersion{Model: step, Digest: digest}})
		manifest := &cluster.ModelManifest{Models: []*cluster.ModelRef{{Name: step, Version: 1, Digest: digest}}}
		for _, v := range []*cluster.ModelVersion{{Digest: digest, Manifest: manifest}, {Digest: blob.Sum(nil).String()}} {
			v.Model = "wraps-" + step
			g.apply(&state.CreateModelVersion{Namespace: "default", Version: v})
		}
	}

	for _, c := range []struct {
		name, model, steps string
		mounts             bool
		want               int
	}{
		{"files of a closed step", "wraps-near:1", `"serve"`, true, 403},
		{"files of a step in a version that may become the latest", "wraps-near", `"serve"`, true, 403},
		{"files of a version without steps", "wraps-near:2", `"infer"`, true, 200},
		{"files of a readable step", "wraps-far:1", `"read"`, true, 200},
		{"worker with a step of the same owner", "wraps-near:1", `"infer"`, false, 200},
		{"worker with a closed step of another owner", "wraps-far:1", `"infer"`, false, 403},
		{"worker with a readable step of another owner", "wraps-far:1", `"read"`, false, 200},
	} {
		t.Run(c.name, func(t *testing.T) {
			j := servingJob("j", c.model)
			if c.mounts {
				j = sleeper("own")
				j.TaskGroups[0].Tasks[0].Meta = map[string]string{"rx_model": c.model, "rx_model_protocol": "oip"}
			}
			token := g.token(`namespace "default" { policy = "write" } model "wraps-*" { policy = "write" }
				model "*" { capabilities = [` + c.steps + `] }`)
			if r := g.request("PUT", "/v1/jobs", pretty(t, map[string]any{"Job": j}), token); r.status != c.want {
				t.Errorf("got %d %s, want %d", r.status, r.body, c.want)
			}
		})
	}
}

func TestPushesAreChargedToWriters(t *testing.T) {
	g := newACLServer(t)
	g.registerServer("s", state.CurrentRules)
	g.apply(&state.UpsertNamespaces{Namespaces: []*cluster.Namespace{{Name: "own"}, {Name: "other"}}})
	tenant := g.token(`namespace "own" { policy = "write" } namespace "other" { policy = "read" }
		model "mine*" { policy = "write" }`)
	for _, c := range []struct {
		path string
		want int
	}{
		{"mine?namespace=other", 403},
		{"mine?namespace=default", 403},
		{"mine?namespace=own", 200},
		{"mine?namespace=other", 200}, // its owner is charged
		{"mine?namespace=other&job=train", 403},
	} {
		if r := g.request("PUT", "/v1/models/"+c.path, "bytes", tenant); r.status != c.want {
			t.Errorf("%s: got %d %s, want %d", c.path, r.status, r.body, c.want)
		}
	}
}
