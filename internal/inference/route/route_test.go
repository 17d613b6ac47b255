package route

import (
	"strings"
	"testing"
)

func TestFind(t *testing.T) {
	for path, want := range map[string]string{
		"/":                                  "live",
		"/v2/":                               "server",
		"/v2/models/m/infer":                 "infer m",
		"/v2/models/m/versions/prod/infer":   "infer m prod",
		"/v2/models/stats":                   "all_statistics",
		"/v2/models/stats/stats":             "statistics stats",
		"/v2/models/m/":                      "metadata m",
		"/v1/models/m:predict":               "predict m",
		"/v1/models/m/versions/2:predict":    "predict m 2",
		"/v1/models/m/versions/2/detect":     "classify m 2 detect",
		"/v1/models/m":                       "model_ready m",
		"/v1/features/p/get-online-features": "features p",
		"/get-online-features":               "features",

		"":                             "",
		"/v1/models/m:explain":         "",
		"/v1/models/m/paint":           "",
		"/v2/models//infer":            "",
		"/v2/models/m/versions//infer": "",
		"/v2/models/m/infer/":          "",
	} {
		got := ""
		if m, found := Find(path); found {
			got = strings.Join(strings.Fields(m.Name+" "+m.Model+" "+m.Version+" "+m.Part), " ")
		}
		if got != want {
			t.Errorf("%q: got %q, want %q", path, got, want)
		}
	}
}

// TestEveryRouteIsReachable guards against a row that an earlier one hides.
func TestEveryRouteIsReachable(t *testing.T) {
	parts := strings.NewReplacer("{model}", "m", "{version}", "1", "{task}", "embed", "{name}", "n", "{path...}", "a/b")
	for _, r := range Table {
		for _, pattern := range expand(r.Pattern) {
			if m, _ := Find(parts.Replace(pattern)); m.Route != r {
				t.Errorf("%s: got the route %+v, want %s", pattern, m.Route, r.Name)
			}
		}
	}
}

func TestFindDoesNotAllocate(t *testing.T) {
	if n := testing.AllocsPerRun(10, func() { Find("/get-online-features") }); n > 0 {
		t.Errorf("got %v allocations, want none", n)
	}
}

func TestServicePaths(t *testing.T) {
	paths, err := ParseServicePaths("POST /predict/, GET  /items/*")
	if err != nil {
		t.Fatal(err)
	}
	for request, want := range map[string]bool{
		"POST /predict/": true, "GET /items/a/b": true, "HEAD /items/a": true,
		"GET /predict/": false, "POST /predict/more": false, "GET /items": false, "GET /itemsets": false,
		"GET /items/../docs": false, "GET /items//a": false,
	} {
		method, path, _ := strings.Cut(request, " ")
		if got := paths.Allow(method, path); got != want {
			t.Errorf("%s: got %v, want %v", request, got, want)
		}
	}

	for _, list := range []string{"", "/predict", "TRACE /a", "GET a", "GET /a*", "GET /*/a", "GET /a,"} {
		if _, err := ParseServicePaths(list); err == nil {
			t.Errorf("%q was accepted", list)
		}
	}
}
