package e2e

import (
	"encoding/json"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/internal/telemetry/tracing/otlptest"
)

// TestSearchLogs uses `rxvision logs` on the lines that the real collector ships from a dev platform.
func TestSearchLogs(t *testing.T) {
	rxtest.Require(t, rxtest.Part("platform"))
	t.Parallel()
	spans := otlptest.Start(t)
	p := newPlatform(t)
	l := newLogPipeline(p, "otlp")
	p.env = append(p.env, "RXVISION_LOG_STORE="+l.url, "OTEL_EXPORTER_OTLP_ENDPOINT="+spans.URL,
		"OTEL_BSP_SCHEDULE_DELAY=100")
	l.start()
	p.start()
	checkFollow(t, l)
	checkTenants(t, l)
	checkSharedIDs(t, p, spans)
	for _, line := range searchLogs(p, `component=~"^(server|agent|gateway|worker)$" stream=stderr level=""`) {
		t.Errorf("a line of the platform has no level: %+v", line)
	}
}

// searchLogs returns the lines that match a query.
func searchLogs(p *platform, query string) (lines []apitype.LogLine) {
	p.t.Helper()
	for text := range strings.Lines(p.rxvision(0, "logs", "--json", query).text) {
		var line apitype.LogLine
		if json.Unmarshal([]byte(text), &line) == nil { // the others are notices
			lines = append(lines, line)
		}
	}
	return lines
}

// checkFollow follows the errors of a training job, which writes one before the command starts and one afterwards.
func checkFollow(t *testing.T, l *logPipeline) {
	p := l.p
	gate := filepath.Join(t.TempDir(), "gate")
	l.runScript("other", 1, "", `echo 'level=error msg=unrelated'`)
	l.runScript("train", 1, "", `echo 'level=info msg=started'; echo '{"level":"ERROR","msg":"loss is NaN","step":7}'
		until [ -e `+gate+` ]; do sleep 0.1; done; echo '{"level":"error","msg":"disk\u001b[2J full"}'`)
	l.await(2, "level:=error component:=task")

	var out output
	cmd := exec.CommandContext(t.Context(), binary, "logs", "job=train level=error", "--since", "1h", "--follow")
	cmd.Env = append(os.Environ(), "NOMAD_ADDR="+p.http())
	cmd.Stdout = &out
	cmd.Stderr = &out
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	p.await("the past error is printed", func() bool { return out.String() != "" })
	if err := os.WriteFile(gate, nil, 0o644); err != nil {
		t.Fatal(err)
	}
	p.await("the new error is printed", func() bool { return strings.Contains(out.String(), "full") })
	_ = cmd.Process.Signal(os.Interrupt)
	if err := cmd.Wait(); err != nil {
		t.Errorf("after an interrupt: %v", err)
	}
	const prefix = `\S+Z ERROR train/main\[\w{8}\] `
	result{text: out.String()}.matches(t, `\A`+prefix+`loss is NaN step=7\n`+prefix+`disk\\x1b\[2J full\n\z`)
	p.rxvision(0, "logs", "jobs=train").has(t, "no matching lines", `did you mean "job"?`)
}

// checkTenants searches the same store through a server with ACLs, which a dev platform lacks.
func checkTenants(t *testing.T, l *logPipeline) {
	r := newRegionOn(t, newProxies(t, 1, regionRaft), binary, nil, 1, 1, "--log-store", l.url)
	r.start()
	r.bootstrapACL()
	// as runs `rxvision logs` with a new token that may read the logs of one namespace.
	as := func(namespace string, args ...string) string {
		r.nomad(0, 0, "namespace", "apply", namespace)
		r.nomad(0, 0, "acl", "policy", "apply", namespace,
			write(t, "policy.hcl", `namespace "`+namespace+`" { capabilities = ["read-logs"] }`))
		var token struct{ SecretID string }
		_, body, err := r.call(http.MethodPut, 0, "/v1/acl/token",
			map[string]any{"Type": "client", "Policies": []string{namespace}})
		if err != nil || json.Unmarshal(body, &token) != nil {
			t.Fatalf("create a token: %s %v", body, err)
		}
		cmd := exec.CommandContext(t.Context(), binary, append([]string{"logs"}, args...)...)
		cmd.Env = slices.Concat(os.Environ(), r.clientEnv(0), []string{"NOMAD_TOKEN=" + token.SecretID})
		out, _ := cmd.CombinedOutput() // the callers check the output
		return string(out)
	}
	result{text: as("default", "job=train")}.has(t, "loss is NaN")
	result{text: as("rival", "job=train")}.matches(t, `\Arxvision: Permission denied: this needs read-logs .*\n\z`)
	result{text: as("rival", "--namespace", "*")}.matches(t, `\Ano matching lines.*\n\z`)
}

// checkSharedIDs sends an inference that the worker rejects, and finds it by the ID in the response.
func checkSharedIDs(t *testing.T, p *platform, spans *otlptest.Collector) {
	p.serveFashion()
	res, err := http.Post(p.gateway()+"/v2/models/fashion/infer", "application/json",
		strings.NewReader(`{"inputs":[{"name":"wrong","datatype":"FP32","shape":[1],"data":[1]}]}`))
	if err != nil {
		t.Fatal(err)
	}
	res.Body.Close()
	id := res.Header.Get("X-Request-Id")
	var lines []apitype.LogLine
	p.await("two lines have the request ID "+id, func() bool {
		lines = searchLogs(p, "request_id="+id)
		return len(lines) >= 2
	})
	trace := lines[0].Fields["trace_id"]
	var found []string
	for _, line := range searchLogs(p, `model=fashion status=400 error=~wrong trace_id="`+trace+`"`) {
		found = append(found, line.Fields["component"]+" "+line.Fields["request_id"])
	}
	if slices.Sort(found); !slices.Equal(found, []string{"gateway " + id, "worker " + id}) {
		t.Errorf("the trace ID finds %q; the request ID finds %+v", found, lines)
	}
	for _, service := range []string{"rxvision-gateway", "rxvision-worker"} {
		p.await("a span of "+service+" has both IDs", func() bool {
			return slices.ContainsFunc(spans.Spans(), func(s otlptest.Span) bool {
				return s.Service == service && s.Trace == trace && s.Attributes["request_id"] == id
			})
		})
	}
}

// checkLogSearch searches through HAProxy and a server, which reaches the store with TLS and the password from Vault.
func (p *platformJobs) checkLogSearch() {
	p.await("rxvision logs to find the worker's start", func() error {
		_, err := p.try("source " + p.dir + `/region/env
			"$NOMAD_VAR_rxvision" logs 'job=fashion "worker is ready"' | grep 'INFO  fashion/'`)
		return err
	})
}
