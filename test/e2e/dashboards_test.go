package e2e

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	dto "github.com/prometheus/client_model/go"
	"google.golang.org/protobuf/encoding/protodelim"

	"github.com/rxvision/rxvision/gateway/feast/feasttest"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/telemetry/metric"
)

// configureForDashboards turns on what the dashboards show and the region lacks by default.
func (m *monitoredRegion) configureForDashboards() {
	archives := "file://" + m.t.TempDir()
	for _, s := range m.servers {
		s.flags = append(s.flags, "--archive-url", archives)
	}

	// Features, with a handwritten report in the skew job's format.
	redis, _ := feasttest.Redis(m.t)
	store := feasttest.Repository(m.t, fmt.Sprintf("{type: redis, connection_string: %q}", redis.Addr))
	records := m.t.TempDir()
	rxtest.Must(m.t, os.Mkdir(filepath.Join(records, "skew"), 0o700))
	rxtest.Must(m.t, os.WriteFile(filepath.Join(records, "skew/shop.json"), fmt.Appendf(nil,
		`{"project": "shop", "time": %q, "features": {"stats:rate": {"compared": 1000, "different": 1}}}`,
		time.Now().Format(time.RFC3339)), 0o600))
	m.gateway.flags = append(m.gateway.flags, "--feature-store", store, "--record-to", "file://"+records)
}

// checkDashboards runs every query of every dashboard. It leaves the region unhealthy, so it must come last.
func (m *monitoredRegion) checkDashboards() {
	t := m.t
	node := m.giveEveryPanelData()
	one := map[string]string{"model": "fashion", "namespace": "default", "node_pool": "default", "node": node}

	var pending, impossible []panelQuery // the latter select something that does not exist
	for _, d := range readDashboards(t) {
		pending = append(pending, d.queries(t, nil)...)
		for _, v := range d.Templating.List[1:] { // the first is the data source
			for _, q := range d.queries(t, map[string]string{v.Name: "no.such-value"}) {
				if q.variable == "" && !q.allModels {
					impossible = append(impossible, q)
				}
			}
		}
		if len(d.Templating.List) > 1 {
			pending = append(pending, d.queries(t, one)...)
		}
	}

	total := len(pending)
	for deadline := time.Now().Add(monitoredTimeout); ; time.Sleep(3 * time.Second) {
		pending = slices.DeleteFunc(pending, m.returnsData)
		if len(pending) == 0 || time.Now().After(deadline) {
			break
		}
	}
	for _, q := range pending {
		t.Errorf("%s returns no data: %s", q.name, q.expr)
	}
	for _, q := range impossible {
		if m.returnsData(q) {
			t.Errorf("%s ignores a variable: %s", q.name, q.expr)
		}
	}
	fmt.Printf("MEASURED dashboards: %d of %d queries return data\n", total-len(pending), total)
}

// giveEveryPanelData causes the events that panels show only after they have happened. It returns the name of a node
// that serves the model and has a broken GPU.
func (m *monitoredRegion) giveEveryPanelData() (node string) {
	t := m.t
	silent := m.newAgent("silent", "--node-pool", "silent")
	m.join(silent)
	m.prometheus.removeTarget(t, silent.role, silent.address)
	silent.stop(syscall.SIGKILL)

	// A quota, a job that fits on no node, a task that fails, and a canary that waits for its promotion.
	m.submit("/v1/quota", json.RawMessage(`{"Name": "dashboards", "Limits": [{"Region": "global",
		"RegionLimit": {"Devices": [{"Name": "nvidia/gpu", "Count": 100}]}}]}`))
	m.submit("/v1/namespace/default", map[string]string{"Name": "default", "Quota": "dashboards"})
	m.submit("/v1/jobs", map[string]any{"Job": deviceJob("too-large", "batch", 1, 8, "")})
	m.submit("/v1/jobs", json.RawMessage(`{"Job": {"ID": "failing", "TaskGroups": [{"Name": "g",
		"Tasks": [{"Name": "t", "Driver": "raw_exec", "Config": {"command": "/bin/false"}}]}]}}`))
	m.run("job", "run", "--detach", m.modelJob("dashboards"))

	// Features, of which one has expired and one is missing.
	reads := &platformLoad{done: make(chan struct{})}
	t.Cleanup(func() { reads.stop() })
	reads.every(t, time.Second, func() {
		status, body, err := send(http.MethodPost, "http://"+m.gateway.address+"/get-online-features",
			map[string]string{"X-Nomad-Token": m.token},
			strings.NewReader(`{"features": ["stats:rate"], "entities": `+feasttest.Entities+`}`))
		if err != nil || status != http.StatusOK {
			t.Errorf("read features: status %d, %s, %v", status, body, err)
		}
	})

	// A dump and a drill.
	database, _ := offsite{t: t}.startDatabase(m.region)
	env := slices.Concat(database.env, m.clientEnv(m.leader()))
	bucket := *m.backup
	bucket.t = t
	bucket.run(binary, env, 0, "recovery", "database", "save", "jobs")
	bucket.run(binary, env, 0, "recovery", "drill", "--skip", "keys,certificates,models,databases")

	var agent *monitoredProcess
	m.await("one of the first agents serves the model", func() bool {
		for _, p := range m.agents {
			if len(m.query(fmt.Sprintf(`rxvision_agent_model_ready{instance=%q, model="fashion"} == 1`, p.address))) > 0 {
				agent = p
			}
		}
		return agent != nil
	})
	if err := os.Rename(write(t, "gpus", readGuideFile(t, agent.gpuFile)+"1.lost 1\n"), agent.gpuFile); err != nil {
		t.Fatal(err)
	}
	return agent.name
}

// A grafanaDashboard holds the parts of a dashboard that cause queries.
type grafanaDashboard struct {
	UID        string
	Templating struct {
		List []struct{ Name, Query, AllValue string }
	}
	Panels []struct {
		Title, Type string
		Targets     []struct {
			RefID, Expr, LegendFormat string
			Instant                   bool
		}
		Transformations []struct {
			Options struct{ IndexByName map[string]int }
		}
	}
}

func readDashboards(t *testing.T) (all []grafanaDashboard) {
	names, _ := filepath.Glob(filepath.Join(root, "monitoring/dashboards/*.json"))
	if len(names) == 0 {
		t.Fatal("there are no dashboards")
	}
	for _, name := range names {
		var d grafanaDashboard
		if err := json.Unmarshal([]byte(readGuideFile(t, name)), &d); err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		all = append(all, d)
	}
	return all
}

// A panelQuery is a query of a panel or a variable, as Grafana sends it.
type panelQuery struct {
	name, expr string
	instant    bool
	legend     string
	columns    []string // of a table
	variable   string   // the label whose values a variable lists
	selected   string   // a value that this list must have
	allModels  bool     // its row's title says that the selected model does not apply
}

var (
	labelValuesCall = regexp.MustCompile(`^label_values\((.+), (\w+)\)$`)
	legendLabel     = regexp.MustCompile(`\{\{(\w+)\}\}`)
)

// queries returns the dashboard's queries for the last hour. Variables without a selected value are set to "All".
func (d grafanaDashboard) queries(t *testing.T, selected map[string]string) (all []panelQuery) {
	values := map[string]string{"__rate_interval": "40s", "__range": "3600s"}
	for _, v := range d.Templating.List[1:] {
		values[v.Name] = v.AllValue
		if value, ok := selected[v.Name]; ok {
			values[v.Name] = strings.ReplaceAll(regexp.QuoteMeta(value), `\`, `\\`)
		}
	}
	expand := func(expr string) string {
		return os.Expand(expr, func(name string) string {
			if values[name] == "" {
				t.Fatalf("%s: the variable %s has no value in %s", d.UID, name, expr)
			}
			return values[name]
		})
	}
	for _, v := range d.Templating.List[1:] {
		call := labelValuesCall.FindStringSubmatch(v.Query)
		if call == nil {
			t.Fatalf("%s: variable %s has the query %s, want label_values(SERIES, LABEL)", d.UID, v.Name, v.Query)
		}
		all = append(all, panelQuery{
			name: d.UID + ", variable " + v.Name, expr: expand(call[1]), variable: call[2], selected: selected[v.Name],
		})
	}
	allModels := false
	for _, p := range d.Panels {
		if p.Type == "row" {
			allModels = strings.HasSuffix(p.Title, "(all models)")
		}
		var columns []string
		for _, step := range p.Transformations {
			columns = slices.AppendSeq(columns, maps.Keys(step.Options.IndexByName))
		}
		for _, target := range p.Targets {
			all = append(all, panelQuery{
				name: fmt.Sprintf("%s, %s, query %s", d.UID, p.Title, target.RefID), expr: expand(target.Expr),
				instant: target.Instant, legend: target.LegendFormat, columns: columns, allModels: allModels,
			})
		}
	}
	return all
}

// returnsData reports whether a query returns a number, or a variable its values. It fails the test if Prometheus
// rejects the query, or if the result's labels do not fit the panel.
func (m *monitoredRegion) returnsData(q panelQuery) bool {
	get := func(path string, parameters url.Values, data any) {
		now := time.Now().Unix()
		parameters.Set("start", fmt.Sprint(now-3600))
		parameters.Set("end", fmt.Sprint(now))
		if err := m.prometheus.get("/api/v1/"+path+"?"+parameters.Encode(), data); err != nil {
			m.t.Fatalf("%s: %v\n%s", q.name, err, q.expr)
		}
	}
	if q.variable != "" {
		var values []string
		get("label/"+q.variable+"/values", url.Values{"match[]": {q.expr}}, &values)
		return len(values) > 0 && (q.selected == "" || slices.Contains(values, q.selected))
	}

	var data struct {
		Result []struct {
			Metric map[string]string
			Value  [2]any
			Values [][2]any
		}
	}
	path := "query_range"
	if q.instant {
		path = "query"
	}
	get(path, url.Values{"query": {q.expr}, "step": {"10"}}, &data)
	found := false
	for _, series := range data.Result {
		for _, label := range legendLabel.FindAllStringSubmatch(q.legend, -1) {
			if series.Metric[label[1]] == "" {
				m.t.Errorf("%s: the legend has the label %s, but the series is %v", q.name, label[1], series.Metric)
			}
		}
		for label := range series.Metric {
			if q.instant && !slices.Contains(q.columns, label) { // a stat has no columns, and must be one number
				m.t.Errorf("%s: the result has the label %s, for which the panel has no column", q.name, label)
			}
		}
		for _, sample := range append(series.Values, series.Value) {
			text, ok := sample[1].(string)
			found = found || ok && text != "NaN" && !strings.HasSuffix(text, "Inf")
		}
	}
	return found
}

// checkDeclarations scrapes every process that is up, and compares the result with package metric.
func (m *monitoredRegion) checkDeclarations() {
	var scraped struct {
		ActiveTargets []struct{ ScrapeURL, ScrapePool, Health string }
	}
	if err := m.prometheus.get("/api/v1/targets", &scraped); err != nil {
		m.t.Fatal(err)
	}
	unchecked := map[string]bool{"rxvision-server": true, "rxvision-agent": true, "rxvision-gateway": true}
	for _, target := range scraped.ActiveTargets {
		if target.Health != "up" {
			continue
		}
		delete(unchecked, target.ScrapePool)
		families, err := scrapeFamilies(m.http, target.ScrapeURL, m.token)
		if err := errors.Join(err, metric.Check(families)); err != nil {
			m.t.Errorf("%s: %v", target.ScrapeURL, err)
		}
	}
	if len(unchecked) > 0 {
		m.t.Errorf("no target of %v is up", slices.Sorted(maps.Keys(unchecked)))
	}
}

func scrapeFamilies(client *http.Client, address, token string) (families []*dto.MetricFamily, err error) {
	req, err := http.NewRequest(http.MethodGet, address, nil)
	if err != nil {
		return nil, err
	}
	req.Header.Set("X-Nomad-Token", token)
	req.Header.Set("Accept", "application/vnd.google.protobuf;proto=io.prometheus.client.MetricFamily;encoding=delimited")
	resp, err := client.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	for body := bufio.NewReader(resp.Body); ; {
		family := &dto.MetricFamily{}
		if err := protodelim.UnmarshalFrom(body, family); errors.Is(err, io.EOF) && len(families) > 0 {
			return families, nil
		} else if err != nil {
			return nil, fmt.Errorf("status %s: %w", resp.Status, err)
		}
		families = append(families, family)
	}
}
