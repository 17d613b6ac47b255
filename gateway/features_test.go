package gateway

import (
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/gateway/auth"
	"github.com/rxvision/rxvision/gateway/feast"
	"github.com/rxvision/rxvision/gateway/feast/feasttest"
	"github.com/rxvision/rxvision/internal/acl"
	"github.com/rxvision/rxvision/internal/fleet/pb"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/telemetry/tracing"
	"github.com/rxvision/rxvision/internal/telemetry/tracing/otlptest"
)

// withShop configures the project of package feasttest, whose values come from a stand-in for a Feast server.
func withShop(t *testing.T, c *Config, feastServer http.HandlerFunc) {
	server := httptest.NewServer(feastServer)
	t.Cleanup(server.Close)
	var err error
	c.Features, err = feast.Open(feast.Config{
		Files: []string{feasttest.Repository(t, "sqlite")}, Servers: []string{server.URL}, Timeout: time.Minute,
		Logger: c.Logger,
	})
	rxtest.Must(t, err)
}

func featureRequest(ref string) string {
	return `{"features": ["` + ref + `"], "entities": {"id": [0,1,2,3,4], "amount": [2,2,2,2,2]}}`
}

// askFeatures sends a request with headers in pairs, and returns the status and the body. Without a body, it is a GET.
func askFeatures(t *testing.T, url, body string, headers ...string) string {
	t.Helper()
	method := http.MethodPost
	if body == "" {
		method = http.MethodGet
	}
	request, err := http.NewRequest(method, url, strings.NewReader(body))
	rxtest.Must(t, err)
	for i := 0; i < len(headers); i += 2 {
		request.Header.Set(headers[i], headers[i+1])
	}
	response, err := http.DefaultClient.Do(request)
	rxtest.Must(t, err)
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	rxtest.Must(t, err)
	return response.Status[:4] + strings.ReplaceAll(string(text), `\"`, `"`)
}

func checkHas(t *testing.T, got string, want ...string) {
	t.Helper()
	for _, part := range want {
		if !strings.Contains(got, part) {
			t.Errorf("got %.2000s\nwant %s", got, part)
		}
	}
}

func TestOnlineFeatures(t *testing.T) {
	collector := otlptest.Start(t)
	t.Setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector.URL)
	tracer, err := tracing.Open(t.Context(), "gateway", "1", slog.New(slog.DiscardHandler))
	rxtest.Must(t, err)
	g, srv := startGateway(t, startRegion(t), func(c *Config) {
		withShop(t, c, feasttest.Server(t))
		c.Tracer = tracer
	})
	rate := featureRequest("stats:rate")
	const epoch = `"1970-01-01T00:00:00Z"`
	want := `200 {"results":[{"values":[0,1,2,3,4],"statuses":["PRESENT","PRESENT","PRESENT","PRESENT","PRESENT"],` +
		`"event_timestamps":[` + strings.Repeat(epoch+",", 4) + epoch + `]},{"values":[0.5,1.5,2.5,null,null],` +
		`"statuses":["PRESENT","PRESENT","PRESENT","OUTSIDE_MAX_AGE","NOT_FOUND"],"event_timestamps":[` +
		`"2026-01-01T00:00:00Z","2026-01-01T00:00:01.001Z","2026-01-01T00:00:02.000001Z","1971-01-01T00:00:03Z",` + epoch +
		`]}],"metadata":{"feature_names":["id","rate"]}}`

	const inShop = "/v1/features/shop" + feast.Path
	for _, tc := range []struct {
		path, body string
		headers    []string
		want       string
	}{
		{feast.Path, rate, []string{"traceparent", "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}, want},
		{feast.Path, rate, []string{feast.ProjectHeader, "shop"}, want},
		{inShop, rate, nil, want},
		{feast.Path, "", nil, "405 "},
		{
			feast.Path, rate,
			[]string{feast.ProjectHeader, "x"},
			`404 {"error":"unknown Feast project "x": no --feature-store of this gateway has it"}`,
		},
		{
			inShop, rate,
			[]string{feast.ProjectHeader, "x"},
			`400 {"error":"the path selects the project "shop", but the header Feast-Project selects "x""}`,
		},
		{
			feast.Path, rate,
			[]string{"Rxvision-Forwarded", "1"},
			`508 {"error":"a gateway was given another gateway as its Feast server"}`,
		},
	} {
		checkHas(t, askFeatures(t, srv.URL+tc.path, tc.body, tc.headers...), tc.want)
	}

	// A client's own deadline does not count as a failure of the store.
	checkHas(t, askFeatures(t, srv.URL+feast.Path, rate, "Grpc-Timeout", "1n"), "503 ")
	checkHas(t, askFeatures(t, srv.URL+"/metrics", ""),
		`rxvision_gateway_feature_values_total{project="shop",status="present",view="stats"} 9`,
		`rxvision_gateway_feature_values_total{project="shop",status="outside_max_age",view="stats"} 3`,
		`rxvision_gateway_feature_values_total{project="shop",status="not_found",view="stats"} 3`,
		`rxvision_gateway_feature_age_seconds_count{project="shop",view="stats"} 12`,
		`rxvision_gateway_feature_materialized_timestamp_seconds{project="shop",view="stats"} 1.767312e+09`,
		`rxvision_gateway_feature_ttl_seconds{project="shop",view="stats"} 1.5768e+09`,
		`rxvision_gateway_feature_reads_total{project="shop",result="ok"} 3`,
		`rxvision_gateway_feature_reads_total{project="shop",result="failed"} 0`,
		`rxvision_gateway_feature_registry_up{project="shop"} 1`,
		`rxvision_gateway_requests_total{call="features",code="200",model=""} 3`)

	srv.stop()
	tracer.Close()
	if n := g.capacity.MemoryUsed(); n != 0 {
		t.Errorf("%d bytes are still reserved", n)
	}
	var names []string
	for _, s := range collector.Spans() {
		if s.Trace == "0af7651916cd43dd8448eb211c80319c" {
			names = append(names, s.Name)
		}
	}
	if got := strings.Join(names, ", "); got != "read features, features" {
		t.Errorf("the client's trace has the spans %q", got)
	}
}

func TestFeatureLimits(t *testing.T) {
	for want, change := range map[string]func(*Config){
		`404 {"error":"this gateway has no feature store: start it with --feature-store and the path of a ` +
			`feature_store.yaml"}`: func(c *Config) { c.Features = nil },
		`413 {"error":"the features exceed the limit of 200 bytes for a response: split the request, or raise ` +
			`--max-body-bytes on the gateway"}`: func(c *Config) { c.MaxBody = 200 },
		`(the gateway's --client-rate)`: func(c *Config) { c.ClientRate = 1e-6 },
	} {
		_, srv := startGateway(t, startRegion(t), func(c *Config) {
			withShop(t, c, feasttest.Server(t))
			change(c)
		})
		askFeatures(t, srv.URL+feast.Path, featureRequest("stats:rate"))
		checkHas(t, askFeatures(t, srv.URL+feast.Path, featureRequest("stats:rate")), want[:4])
		checkHas(t, askFeatures(t, srv.URL+feast.Path, featureRequest("stats:rate")), want[4:])
	}
}

func TestFeaturesLeaveMemoryToModels(t *testing.T) {
	_, srv := startGateway(t, startRegion(t), func(c *Config) {
		withShop(t, c, feasttest.Server(t))
		c.MaxBodies = 16 << 20
	})
	body := `{"feature_service": "types", "entities": {"id": [` + strings.Repeat("1,", 2000) + `1]}}` // needs 10 MiB
	checkHas(t, askFeatures(t, srv.URL+feast.Path, body),
		`429 {"error":"gateway memory limit of 8 MiB for features reached; retry later, or with fewer entities"}`)
}

// TestSlowFeaturesLeaveModelsAlone calls a model while a read of features hangs, on a gateway with one slot.
func TestSlowFeaturesLeaveModelsAlone(t *testing.T) {
	r := startRegion(t)
	arrived, release := make(chan struct{}), make(chan struct{})
	g, srv := startGateway(t, r, func(c *Config) {
		c.MaxInFlight = 1
		withShop(t, c, func(w http.ResponseWriter, r *http.Request) {
			close(arrived)
			<-release
			feasttest.Server(t)(w, r)
		})
	})
	addr, _ := fakeWorker(t, echo)
	r.send(routesFor(nil, addr))
	awaitRoutes(t, g, ready(1))
	answer := make(chan string, 1)
	go func() { answer <- askFeatures(t, srv.URL+feast.Path, featureRequest("stats:rate")) }()
	<-arrived
	checkHas(t, askFeatures(t, srv.URL+"/v2/models/m/infer", "hello"), "200 ")
	close(release)
	checkHas(t, <-answer, "200 ")
}

func TestFeatureAccess(t *testing.T) {
	r := startRegion(t)
	r.tokens = map[string]*pb.ResolveTokenReply{"": {Found: true}}
	for token, rules := range map[string]string{
		"models":    `model "*" { policy = "write" }`,
		"elsewhere": `feature_view "other/*" { policy = "read" }`,
		"stats":     `feature_view "shop/stats" { policy = "read" }`,
		"not-stats": `feature_view "shop/*" { policy = "read" }` + "\n" + `feature_view "shop/stats" { policy = "deny" }`,
		"all":       `feature_view "*" { policy = "read" }`,
	} {
		r.tokens[acl.HashSecret(token)] = &pb.ResolveTokenReply{Found: true, Rules: []string{rules}}
	}
	g, srv := startGateway(t, r, func(c *Config) {
		c.Authorizer = auth.NewTokenCache(auth.FleetTokens(c.Servers), c.Registry)
		withShop(t, c, func(w http.ResponseWriter, r *http.Request) {
			if token := r.Header.Get("Authorization"); token != "" {
				t.Errorf("the Feast server got the caller's token %s", token)
			}
			feasttest.Server(t)(w, r)
		})
	})
	r.send(routesFor(nil))
	awaitRoutes(t, g, ready(0))
	ask := func(token, path, body string) string {
		return askFeatures(t, srv.URL+path, body, "Authorization", "Bearer "+token)
	}

	const (
		noRule    = `403 {"error":"Permission denied: the token needs a feature_view rule"}`
		noProject = `403 {"error":"Permission denied: the token may read no feature view of project "shop""}`
		noStats   = `403 {"error":"Permission denied: for feature view "shop/stats" the token needs feature_view:read"}`
		noScalars = `403 {"error":"Permission denied: for feature view "shop/scalars" the token needs feature_view:read"}`
	)
	service := func(name string) string { return `{"feature_service": "` + name + `", "entities": {}}` }
	for _, tc := range []struct{ token, body, want string }{
		{"", featureRequest("stats:rate"), noRule},
		{"models", featureRequest("stats:rate"), noRule},
		{"unknown", featureRequest("stats:rate"), `403 {"error":"ACL token not found"}`},
		{"elsewhere", featureRequest("stats:rate"), noProject},
		{"elsewhere", service("keys"), noProject},
		{"elsewhere", service("unknown"), noProject},
		{"stats", featureRequest("stats:rate"), "200 "},
		{"stats", featureRequest("scalars:bool"), "403 "},
		{"stats", featureRequest("scalars:unknown"), "403 "},
		{"stats", featureRequest("unknown:x"), "403 "},
		{"stats", service("keys"), "403 "},
		{"not-stats", featureRequest("scalars:bool"), "200 "},
		{"not-stats", featureRequest("stats:rate"), noStats}, // although its plan is cached
		{"not-stats", featureRequest("stats@latest:rate"), noStats},
		{"not-stats", featureRequest("fees:fee"), noStats}, // it is computed from stats
		{"not-stats", service("transfer"), noStats},        // under aliases
		{"all", featureRequest("fees:fee"), "200 "},

		// A later reference must not reveal whether a forbidden feature exists.
		{"not-stats", featureRequest(`stats:rate", "scalars:unknown`), noStats},
		{"not-stats", featureRequest(`stats:unknown", "scalars:unknown`), noStats},
		{"stats", featureRequest(`scalars:bool", "forever:rate`), noScalars},
		{"stats", featureRequest(`scalars:unknown", "forever:rate`), noScalars},
	} {
		if got := ask(tc.token, feast.Path, tc.body); !strings.HasPrefix(got, tc.want) {
			t.Errorf("token %q, %s: got %.200s, want %s", tc.token, tc.body, got, tc.want)
		}
	}
	checkHas(t, ask("elsewhere", "/v1/features/unknown"+feast.Path, "{}"), `403 `)

	checkHas(t, ask("models", feast.CatalogPath, ""), noRule)
	checkHas(t, ask("elsewhere", feast.CatalogPath, ""), `200 {"projects":[]}`)
	for token, hidden := range map[string][]string{
		"stats": {"scalars", "keys", "fees"}, "not-stats": {"stats", "transfer"},
	} {
		catalog := ask(token, feast.CatalogPath, "")
		checkHas(t, catalog, `200 {"projects":[{"name":"shop"`)
		for _, name := range hidden {
			if strings.Contains(catalog, `"`+name+`"`) {
				t.Errorf("token %q sees %s: %s", token, name, catalog)
			}
		}
	}
	if metrics := ask("all", "/metrics", ""); strings.Contains(metrics, "shop") {
		t.Error("the metrics name a project without operator:read")
	}
}
