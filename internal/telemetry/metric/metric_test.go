package metric

import (
	"flag"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
)

var update = flag.Bool("update", false, "add new metrics to testdata/names.txt")

// suffixes lists how the name of a metric with a unit ends, before any _total.
var suffixes = map[Unit]string{
	Ratio: "_ratio", Seconds: "_seconds", Timestamp: "_timestamp_seconds", Bytes: "_bytes", Celsius: "_celsius",
	Watts: "_watts",
}

func TestDeclarations(t *testing.T) {
	validName := regexp.MustCompile(`^(rxvision|nv)(_[a-z0-9]+)+$`).MatchString
	seen := map[string]bool{}
	for _, m := range All() {
		if !validName(m.Name) || seen[m.Name] {
			t.Errorf("%s: the name is invalid or declared twice", m.Name)
		}
		seen[m.Name] = true
		if len(m.Help) < 10 || !strings.HasSuffix(m.Help, ".") || m.Unit == "" {
			t.Errorf("%s needs a unit, and a help text that ends with a period", m.Name)
		}
		if strings.HasPrefix(m.Name, "nv_") {
			continue // Triton chose these names
		}
		base, total := strings.CutSuffix(m.Name, "_total")
		if total != (m.Type == "counter") {
			t.Errorf("%s is a %s: all counters, and only they, end in _total", m.Name, m.Type)
		}
		if !strings.HasSuffix(base, suffixes[m.Unit]) {
			t.Errorf("%s has the unit %q, so its name must end in %s", m.Name, m.Unit, suffixes[m.Unit])
		}
	}
}

// maxValues limits the product of the sizes of a metric's fixed labels.
const maxValues = 100

func TestLabelsAreBounded(t *testing.T) {
	// Each of these names an object or a constant. Before you add one, make sure that no client can invent values, and
	// that series disappear with their object.
	reviewed := strings.Fields(`alloc code database device gpu_uuid group job method model namespace node node_id
		node_pool peer provider quota reason resource route task version
		address dir name feature project view client`)
	for _, m := range All() {
		combinations := 1
		for _, l := range m.Labels {
			combinations *= max(1, len(l.Values))
			if len(l.Values) == 0 && (l.Limit == "" || !slices.Contains(reviewed, l.Name)) {
				t.Errorf("%s: label %s is unbounded: list its values with oneOf, or use a label from label.go", m.Name, l.Name)
			}
		}
		if combinations > maxValues {
			t.Errorf("%s has %d combinations of fixed labels, want at most %d", m.Name, combinations, maxValues)
		}
		if _, ok := m.Label("alloc"); ok && m.Source != Agent && m.Source != Worker {
			t.Errorf("%s: only agents and workers may have series for each allocation", m.Name)
		}
	}
}

// TestNamesAreStable fails if a metric is renamed or removed, or changes its type, unit or labels. Operators' alerts
// and dashboards depend on all of these.
func TestNamesAreStable(t *testing.T) {
	const name = "testdata/names.txt"
	raw, err := os.ReadFile(name)
	if err != nil {
		t.Fatal(err)
	}
	header, body, _ := strings.Cut(string(raw), "\n\n")
	known := slices.Collect(strings.Lines(body))
	var current []string
	for _, m := range All() {
		line := m.Name + "{" + strings.Join(m.LabelNames(), ",") + "} " + m.Type + ", " + string(m.Unit) + "\n"
		current = append(current, line)
		if !slices.Contains(known, line) && !*update {
			t.Errorf("%s is not in %s: run `make docs`", m.Name, name)
		}
	}
	for _, line := range known {
		if !slices.Contains(current, line) {
			t.Fatalf("this metric has changed or is gone: %sIf you intend that, remove the line from %s and "+
				"explain the change in CHANGELOG.md.", line, name)
		}
	}
	if *update {
		if err := os.WriteFile(name, []byte(header+"\n\n"+strings.Join(current, "")), 0o644); err != nil {
			t.Fatal(err)
		}
	}
}

// TestOnlyDeclaredMetricsExist checks that no other package describes a metric, and that each declaration is used.
func TestOnlyDeclaredMetricsExist(t *testing.T) {
	describes := regexp.MustCompile(
		`\b(prometheus|promauto)\.(New\w*Desc|(Counter|Gauge|Histogram|Summary|Untyped)?Opts)\b`)
	uses := regexp.MustCompile(`\bmetric\.(\w+)`)
	used := map[string]bool{}
	err := filepath.WalkDir("../../..", func(name string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if d.IsDir() && slices.Contains([]string{".git", "metric", "out", "tools"}, d.Name()) {
			return fs.SkipDir
		}
		if !strings.HasSuffix(name, ".go") || strings.HasSuffix(name, "_test.go") {
			return nil
		}
		source, err := os.ReadFile(name)
		if found := describes.Find(source); found != nil {
			t.Errorf("%s uses %s: declare the metric in package metric, so that it is documented", name, found)
		}
		for _, m := range uses.FindAllSubmatch(source, -1) {
			used[string(m[1])] = true
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	variables := declaredVariables(t)
	if len(variables) != len(registry) {
		t.Errorf("found %d variables for %d metrics: declare each as `Name = gauge(…)`", len(variables), len(registry))
	}
	for _, v := range variables {
		if !used[v] {
			t.Errorf("metric.%s is documented, but no package exposes it", v)
		}
	}
}

// declaredVariables returns the names of the variables that hold declarations.
func declaredVariables(t *testing.T) (names []string) {
	files, _ := filepath.Glob("*.go") // the pattern is valid
	for _, name := range files {
		f, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		for n := range ast.Preorder(f) {
			spec, ok := n.(*ast.ValueSpec)
			if !ok || len(spec.Values) != 1 {
				continue
			}
			if call, ok := spec.Values[0].(*ast.CallExpr); ok {
				if fn, ok := call.Fun.(*ast.Ident); ok && slices.Contains([]string{"counter", "gauge", "histogram"}, fn.Name) {
					names = append(names, spec.Names[0].Name)
				}
			}
		}
	}
	return names
}

func TestCheck(t *testing.T) {
	check := func(collectors ...prometheus.Collector) error {
		reg := prometheus.NewPedanticRegistry()
		reg.MustRegister(collectors...)
		families, err := reg.Gather()
		if err != nil {
			t.Fatal(err)
		}
		return Check(families)
	}
	reloads := TLSReloads.Vec("https")
	reloads.WithLabelValues("done").Inc()
	one := func() float64 { return 1 }
	if err := check(reloads, RaftLeader.Func(one), GPUHealthy.New("GPU-1"), RaftAppendSeconds.New(nil)); err != nil {
		t.Errorf("declared metrics: %v", err)
	}

	err := check(
		SchedulerEvaluations.New("stuck"),
		prometheus.NewGauge(prometheus.GaugeOpts{Name: "rxvision_new"}),
		prometheus.NewCounter(prometheus.CounterOpts{Name: GPUHealthy.Name, ConstLabels: prometheus.Labels{"path": "/"}}),
	)
	const want = `metric rxvision_gpu_healthy: label device is missing
metric rxvision_gpu_healthy: label path is not declared
metric rxvision_gpu_healthy: type counter, but declared as gauge
metric rxvision_new: not declared: add it to package metric
metric rxvision_scheduler_evaluations: label state is "stuck", but must be one of ["ready" "waiting" "blocked"]`
	if err == nil || err.Error() != want {
		t.Errorf("got\n%v\nwant\n%s", err, want)
	}
}

func TestSampleRepairsLabels(t *testing.T) {
	reg := prometheus.NewPedanticRegistry()
	reg.MustRegister(prometheus.CollectorFunc(func(out chan<- prometheus.Metric) { out <- GPUHealthy.Sample(1, "a\xff") }))
	families, err := reg.Gather()
	if err != nil {
		t.Fatal(err)
	}
	if got := families[0].Metric[0].Label[0].GetValue(); got != "a\uFFFD" {
		t.Errorf("got the label %q", got)
	}
}
