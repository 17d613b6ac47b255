package api_test

import (
	"bytes"
	"cmp"
	"encoding/json"
	"os"
	"path"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/raftstore/recovery"
	"github.com/rxvision/rxvision/scheduler/capacity"
	"github.com/rxvision/rxvision/server/api"
	"github.com/rxvision/rxvision/server/console"
)

const openAPIFile = "../../docs/reference/openapi.json"

type object = map[string]any

// An operation describes one of rxvision's own routes. A body is nil, a value of its Go type, or one of these.
type operation struct {
	query             string // names of the parameters
	request, response any
}

type (
	binary struct{}           // a file
	lines  struct{ each any } // a JSON value on each line
	schema object             // for JSON that no Go type describes
)

const (
	listQuery   = "seen q state offset limit"
	folderQuery = "namespace description job alloc"
	pushQuery   = "namespace description format job alloc"
)

type nodeChange struct {
	EvalIDs                                 []string
	EvalCreateIndex, NodeModifyIndex, Index uint64
}

// operations has a row for each route that the route table marks as an extension.
var operations = map[string]operation{
	"PUT /v1/jobs/what-if":     {"namespace", struct{ Job object }{}, apitype.WhatIf{}},
	"PUT /v1/jobs/stop-mine":   {"namespace", nil, []string{}},
	"PUT /v1/job/*job/adjust":  {"namespace", apitype.JobAdjustment{}, apitype.JobAdjustment{}},
	"GET /v1/job/*job/explain": {"namespace", nil, cluster.Explanation{}},
	"GET /v1/job/*job/items":   {"namespace metrics", nil, apitype.JobItems{}},
	"GET /v1/logs":             {"namespace query since until limit follow", nil, lines{apitype.LogEvent{}}},
	"GET /v1/costs":            {"namespace month format", nil, apitype.CostReport{}},

	"GET /v1/runs":             {"namespace q offset limit metrics recent", nil, apitype.Runs{}},
	"GET /v1/runs/curves/*job": {"namespace q offset limit", nil, apitype.RunCurves{}},
	"GET /v1/runs/usage/*job":  {"namespace offset limit", nil, []apitype.ItemUsage{}},
	"GET /v1/runs/files/*job":  {"namespace item path", nil, apitype.RunFolder{}},
	"GET /v1/runs/file/*job":   {"namespace item path limit stored", nil, binary{}},

	"GET /v1/teams":             {"", nil, []apitype.Team{}},
	"PUT /v1/teams/:name":       {"", apitype.TeamRequest{}, apitype.Team{}},
	"DELETE /v1/teams/:name":    {"", nil, nil},
	"GET /v1/people":            {"", nil, []apitype.Person{}},
	"PUT /v1/people/:name":      {"", apitype.PersonRequest{}, apitype.PersonAdded{}},
	"DELETE /v1/people/:name":   {"team keys_to", nil, apitype.PersonRemoved{}},
	"GET /v1/keys":              {"", nil, []apitype.Key{}},
	"PUT /v1/keys":              {"", apitype.KeyRequest{}, apitype.Key{}},
	"DELETE /v1/keys/:accessor": {},

	"PUT /v1/planner/check":  {"namespace", apitype.JobRequest{}, apitype.JobPlan{}},
	"PUT /v1/planner/print":  {"namespace", apitype.JobRequest{}, apitype.JobPlan{}},
	"PUT /v1/planner/submit": {"namespace", apitype.JobRequest{}, apitype.JobPlan{}},

	"GET /v1/node/:id/devices":          {"", nil, []apitype.Device{}},
	"PUT /v1/node/:id/devices":          {"", apitype.DeviceOrder{}, nodeChange{}},
	"PUT /v1/node/:id/interrupt":        {"", apitype.NodeInterruption{}, nodeChange{}},
	"GET /v1/operator/recovery":         {"", nil, recovery.Status{}},
	"PUT /v1/operator/recovery/promote": {"", apitype.PromoteRequest{}, recovery.Promotion{}},
	"GET /v1/queue":                     {"namespace", nil, cluster.Queue{}},
	"PUT /v1/queue/policy":              {"", nil, nil},
	"GET /v1/operator/demand":           {"", nil, capacity.Demand{}},
	"GET /v1/operator/metrics":          {"server_id node_id gateway", nil, binary{}},
	"GET /v1/operator/metrics/targets":  {"", nil, []api.ScrapeTarget{}},
	"GET /v1/operator/hold":             {"", nil, apitype.Hold{}},
	"DELETE /v1/operator/hold":          {},
	"GET /v1/operator/blobs/owner":      {"", nil, apitype.BlobOwner{}},
	"PUT /v1/operator/blobs/owner":      {},
	"GET /v1/status/region":             {"", nil, apitype.Region{}},
	"GET /v1/models/:model/deploy":      {"namespace version alias gpu replicas memory print", nil, apitype.DeployPlan{}},
	"GET /v1/intro-tokens":              {"", nil, []apitype.IntroToken{}},
	"PUT /v1/intro-tokens":              {"", apitype.IntroRequest{}, apitype.IntroToken{}},
	"DELETE /v1/intro-token/:id":        {},
	"GET /v1/enrollments":               {"prefix", nil, []cluster.Enrollment{}},
	"DELETE /v1/enrollment/:role/:name": {},

	"GET /v1/checkpoints":                   {"namespace job location", nil, []apitype.Checkpoint{}},
	"DELETE /v1/checkpoint/:id":             {"namespace", nil, nil},
	"GET /v1/checkpoint/:id/object/:object": {"namespace", nil, binary{}},

	"GET /v1/checkpoint/:id/archive":      {"namespace", nil, binary{}},
	"GET /v1/folder/:name":                {"namespace metadata sample", nil, apitype.Checkpoint{}},
	"PUT /v1/folder/:name":                {"namespace", apitype.FolderVersion{}, apitype.FolderRef{}},
	"PUT /v1/folder/:name/object/:object": {"namespace", binary{}, nil},

	"GET /v1/history":             {"namespace", nil, []apitype.JobResult{}},
	"GET /v1/history/job/*job":    {"namespace run", nil, apitype.JobHistory{}},
	"DELETE /v1/history/job/*job": {"namespace", nil, nil},
	"GET /v1/history/logs/*job":   {"namespace alloc task type offset", nil, binary{}},

	"GET /v1/models":                             {"prefix", nil, []cluster.Model{}},
	"GET /v1/models/:model":                      {"", nil, apitype.ModelInfo{}},
	"PUT /v1/models/:model":                      {pushQuery, binary{}, cluster.ModelVersion{}},
	"PUT /v1/models/:model/uploads":              {"namespace job alloc", apitype.Folder{}, []string{}},
	"PUT /v1/models/:model/uploads/:digest":      {"", binary{}, struct{}{}},
	"PUT /v1/models/:model/stored":               {folderQuery, apitype.StoredModel{}, cluster.ModelVersion{}},
	"PUT /v1/models/:model/folder":               {folderQuery, apitype.Folder{}, cluster.ModelVersion{}},
	"DELETE /v1/models/:model":                   {"", nil, struct{}{}},
	"GET /v1/models/:model/versions/:version":    {"", nil, cluster.ModelVersion{}},
	"DELETE /v1/models/:model/versions/:version": {"", nil, struct{}{}},
	"PUT /v1/models/:model/namespaces":           {"", apitype.ModelNamespaces{}, cluster.Model{}},
	"PUT /v1/models/:model/alias/:alias":         {"", apitype.AliasRequest{}, apitype.AliasResponse{}},
	"DELETE /v1/models/:model/alias/:alias":      {"", nil, apitype.AliasResponse{}},
	"GET /v1/models/:model/history":              {"", nil, []cluster.AliasMove{}},
	"PUT /v1/models/:model/retention":            {"", cluster.ModelRetention{}, struct{}{}},
	"GET /v1/models/:model/link":                 {"", nil, cluster.ModelLink{}},
	"PUT /v1/models/:model/link":                 {"namespace", struct{ Name string }{}, cluster.ModelLink{}},
	"DELETE /v1/models/:model/link":              {},
	"GET /v1/artifacts/:digest":                  {"", nil, binary{}},

	"PUT /v1/models/:model/versions/:version/urls": {"", apitype.SignRequest{}, []apitype.SignedFile{}},

	"PUT /v1/models/:model/versions/:version/evaluations":     {"", apitype.EvaluationRequest{}, apitype.EvaluationJob{}},
	"GET /v1/models/:model/versions/:version/evaluations/:id": {"", nil, apitype.EvaluationDetails{}},

	"PUT /v1/models/:model/alias/:alias/requirement":    {"", apitype.RequirementRequest{}, apitype.RequirementResponse{}},
	"DELETE /v1/models/:model/alias/:alias/requirement": {},

	"GET /v1/files/:digest": {"model version expires key signature", nil, binary{}},

	"GET /v1/console/session":          {"", nil, api.Session{}},
	"GET /v1/console/stream":           {"", nil, lines{console.Changes{}}},
	"GET /v1/console/overview":         {"seen", nil, console.Overview{}},
	"GET /v1/console/search":           {"q", nil, []console.Note{}},
	"GET /v1/console/traffic":          {"model period", nil, console.Traffic{}},
	"GET /v1/console/tenants":          {"q offset limit", nil, console.Page[console.Tenant]{}},
	"GET /v1/console/jobs":             {listQuery, nil, console.Page[console.JobRow]{}},
	"GET /v1/console/job/*job":         {"namespace offset limit", nil, console.Job{}},
	"GET /v1/console/gpus":             {"seen", nil, []console.NodeGPUs{}},
	"GET /v1/console/nodes":            {listQuery, nil, console.Page[console.NodeRow]{}},
	"GET /v1/console/node/:id":         {"", nil, console.Node{}},
	"GET /v1/console/models":           {listQuery, nil, console.Page[console.ModelRow]{}},
	"GET /v1/console/model/:model":     {"", nil, console.Model{}},
	"PUT /v1/console/model/:model/try": {"task version labels", binary{}, object{}},
}

func readText(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// schemas holds the JSON schemas of named structs.
type schemas map[string]object

var packagePath = regexp.MustCompile(`[\w./]+\.|[\[\]]`)

// of returns the schema of what encoding/json writes for a type. Elements of lists and maps are never nil.
func (all schemas) of(t reflect.Type, nullable bool) object {
	kind := func(name string) any {
		if nullable {
			return []string{name, "null"}
		}
		return name
	}
	switch t {
	case reflect.TypeFor[cluster.Time]():
		return object{"type": []string{"string", "null"}, "format": "date-time"}
	case reflect.TypeFor[time.Time]():
		return object{"type": "string", "format": "date-time"}
	case reflect.TypeFor[time.Duration]():
		return object{"type": "integer", "description": "nanoseconds"}
	case reflect.TypeFor[json.RawMessage](), reflect.TypeFor[any]():
		return object{}
	case reflect.TypeFor[oip.Datatype]():
		return object{"type": "string"}
	case reflect.TypeFor[[]byte]():
		return object{"type": kind("string"), "contentEncoding": "base64"}
	}
	switch t.Kind() {
	case reflect.String:
		return object{"type": "string"}
	case reflect.Bool:
		return object{"type": "boolean"}
	case reflect.Float32, reflect.Float64:
		return object{"type": "number"}
	case reflect.Slice:
		return object{"type": kind("array"), "items": all.of(t.Elem(), t.Elem() == reflect.TypeFor[*float64]())}
	case reflect.Map:
		return object{"type": kind("object"), "additionalProperties": all.of(t.Elem(), false)}
	case reflect.Pointer:
		if nullable {
			return object{"anyOf": []object{all.of(t.Elem(), false), {"type": "null"}}}
		}
		return all.of(t.Elem(), false)
	case reflect.Struct:
		if t.Name() == "" {
			return all.fields(t)
		}
		name := path.Base(t.PkgPath()) + "." + packagePath.ReplaceAllString(t.Name(), "")
		if all[name] == nil {
			all[name] = object{} // ends a recursion
			all[name] = all.fields(t)
		}
		return object{"$ref": "#/components/schemas/" + name}
	}
	return object{"type": "integer"}
}

func (all schemas) fields(t reflect.Type) object {
	properties := object{}
	required := []string{}
	for _, f := range reflect.VisibleFields(t) {
		name, options, _ := strings.Cut(f.Tag.Get("json"), ",")
		if f.Anonymous || !f.IsExported() || name == "-" {
			continue
		}
		name = cmp.Or(name, f.Name)
		optional := strings.Contains(options, "omit")
		properties[name] = all.of(f.Type, !optional)
		if !optional {
			required = append(required, name)
		}
	}
	return object{"type": "object", "properties": properties, "required": required}
}

func (all schemas) content(body any) object {
	switch body := body.(type) {
	case nil:
		return object{}
	case schema:
		return object{"application/json": object{"schema": body}}
	case binary:
		return object{"application/octet-stream": object{}}
	case lines:
		return object{"application/x-ndjson": object{"schema": all.of(reflect.TypeOf(body.each), false)}}
	}
	t := reflect.TypeOf(body)
	return object{"application/json": object{"schema": all.of(t, t.Kind() == reflect.Slice)}}
}

var pathParameter = regexp.MustCompile(`[:*](\w+)`)

func (all schemas) operation(r api.Route, op operation, summary string) object {
	text := object{"type": "string"}
	parameters := []object{}
	for _, m := range pathParameter.FindAllStringSubmatch(r.Pattern, -1) {
		parameters = append(parameters, object{"name": m[1], "in": "path", "required": true, "schema": text})
	}
	for name := range strings.FieldsSeq(op.query) {
		parameters = append(parameters, object{"name": name, "in": "query", "schema": text})
	}
	out := object{"summary": summary, "parameters": parameters, "responses": object{
		"200":     object{"description": "Success", "content": all.content(op.response)},
		"default": object{"$ref": "#/components/responses/Error"},
	}}
	if len(r.AnyOf) > 0 {
		out["x-capabilities"] = r.AnyOf
	}
	if op.request != nil {
		out["requestBody"] = object{"required": true, "content": all.content(op.request)}
	}
	return out
}

// TestOpenAPI checks the published description against the route table and the Go types. `make docs` rewrites it.
func TestOpenAPI(t *testing.T) {
	var own []string
	for _, r := range api.Routes() {
		if r.Extension {
			own = append(own, r.Method+" "+r.Pattern)
		}
	}
	for name := range operations {
		if !slices.Contains(own, name) {
			t.Errorf("operations describes %s, which is not an extension in the route table", name)
		}
	}
	_, summaries, _ := strings.Cut(readText(t, "../../cmd/rxvision/testdata/reference.txtar"), "\nGET /ui |")

	all := schemas{}
	paths := map[string]object{}
	for _, r := range api.Routes() {
		name := r.Method + " " + r.Pattern
		if !slices.Contains(own, name) {
			continue
		}
		op, ok := operations[name]
		if !ok {
			t.Errorf("route %s has no row in operations: add one, and run make docs and make console", name)
		}
		_, summary, _ := strings.Cut(summaries, "\n"+name+" | ")
		summary, _, _ = strings.Cut(summary, "\n")
		template := pathParameter.ReplaceAllString(r.Pattern, "{$1}")
		if paths[template] == nil {
			paths[template] = object{}
		}
		paths[template][strings.ToLower(r.Method)] = all.operation(r, op, summary)
	}

	all.addInference(t, paths)

	got, err := json.MarshalIndent(object{
		"openapi": "3.1.0",
		"info": object{
			"title": "rxvision", "version": "1",
			"description": "The routes that rxvision adds to Nomad's API, and with the tag inference, those of a gateway. " +
				"Those in /v1/console may change in any release. A request may omit any field, which then has its zero value.",
		},
		"security": []object{{"token": []string{}}},
		"paths":    paths,
		"components": object{
			"schemas": all,
			"securitySchemes": object{
				"token":  object{"type": "apiKey", "in": "header", "name": "X-Nomad-Token"},
				"bearer": object{"type": "http", "scheme": "bearer"},
			},
			"responses": object{"Error": object{
				"description": "What failed", "content": object{"text/plain": object{"schema": object{"type": "string"}}},
			}},
		},
	}, "", " ")
	if err != nil {
		t.Fatal(err)
	}
	if got = append(got, '\n'); *update {
		if err := os.WriteFile(openAPIFile, got, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if string(got) != readText(t, openAPIFile) {
		t.Error("docs/reference/openapi.json is out of date: run make docs and make console")
	}
}

// TestOpenAPITypes checks that the handlers of reads respond with the types that operations declares.
func TestOpenAPITypes(t *testing.T) {
	g := newACLServer(t)
	token := g.managementToken()
	checked := 0
	for _, r := range api.Routes() {
		want := operations[r.Method+" "+r.Pattern].response
		_, streams := want.(lines)
		if _, isFile := want.(binary); r.Method != "GET" || want == nil || streams || isFile {
			continue
		}
		method, target, body := g.example(r)
		res := g.request(method, target, body, token)
		if res.status != 200 {
			continue // the test's server lacks the part
		}
		checked++
		decoder := json.NewDecoder(bytes.NewBufferString(res.body))
		decoder.DisallowUnknownFields()
		if err := decoder.Decode(reflect.New(reflect.TypeOf(want)).Interface()); err != nil {
			t.Errorf("%s: got %s, want a %T: %v", target, res.body, want, err)
		}
	}
	if checked < 20 {
		t.Errorf("only %d routes responded, want at least 20", checked)
	}
}
