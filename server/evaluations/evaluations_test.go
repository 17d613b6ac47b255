package evaluations

import (
	"fmt"
	"log/slog"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cluster/state"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/server/checkpoints/checkpointtest"
	"github.com/rxvision/rxvision/server/jobspec"
)

var digest = fmt.Sprintf("sha256:%064x", 1)

func parse(hcl string) (*cluster.Job, error) {
	parsed, _, err := jobspec.Parse("job.hcl", []byte(hcl), jobspec.ParseOptions{})
	if err != nil {
		return nil, err
	}
	j, _, err := jobspec.FromAPI(parsed, jobspec.Options{Drivers: jobspec.Drivers()})
	return j, err
}

func TestPromotionStartsOneEvaluation(t *testing.T) {
	r := checkpointtest.New(t, 1)
	s := &Service{Store: r, Trees: r.Service, Parse: parse, Logger: slog.Default()}
	r.MustApply(&state.CreateModelVersion{Version: &cluster.ModelVersion{Model: "m", Digest: digest}})
	r.MustApply(&state.SetAliasRequirement{Model: "m", Alias: "prod", Requirement: &cluster.AliasRequirement{
		Spec: cluster.EvaluationSpec{Data: "s3://bucket/data"}, Metric: "accuracy", Min: new(cluster.PerfectScore),
	}})
	all := func() []*cluster.ModelEvaluation { return r.State().Snapshot().ModelVersion(nil, "m", 1).Evaluations }
	await := func(retry bool, code cluster.Code, text string, evaluations int) {
		t.Helper()
		err := s.Await(t.Context(), "m", "prod", 1, retry)
		if cluster.CodeOf(err) != code || !strings.Contains(err.Error(), text) {
			t.Fatalf("got %v, want %s with %q", err, code, text)
		}
		if got := len(all()); got != evaluations {
			t.Fatalf("got %d evaluations, want %d", got, evaluations)
		}
	}

	await(false, cluster.CodePending, "version 1 in job evaluate-m-1-", 1)
	s.Collect(t.Context())
	await(true, cluster.CodePending, all()[0].JobID, 1)

	snap := r.State().Snapshot()
	key, code, err := snap.Input("default", snap.Job(nil, all()[0].JobKey()).TaskGroups[0].Workspace.Code)
	rxtest.Must(t, err)
	program, err := r.Service.ReadFile(t.Context(), key, code, "evaluate.py", 1<<20)
	if err != nil || !strings.Contains(string(program), "def main") {
		t.Errorf("the job's program is %.50q (%v)", program, err)
	}
	_, err = r.Service.ReadFile(t.Context(), key, code, "evaluate.py", 10)
	if cluster.CodeOf(err) != cluster.CodeTooLarge {
		t.Errorf("reading beyond a limit: got %v", err)
	}

	r.MustApply(&state.DeregisterJob{Namespace: "default", JobID: all()[0].JobID})
	s.Collect(t.Context())
	await(false, cluster.CodeInvalid, "its job was stopped or changed", 1)
	await(true, cluster.CodePending, "waits for the evaluation", 2)
}

func TestParseResult(t *testing.T) {
	result := func(metrics string) []byte {
		return fmt.Appendf(nil, `{"DataDigest": %q, "Inputs": 3, "Main": "map", "Metrics": {%s}}`, digest, metrics)
	}
	got, err := parseResult(result(`"map": 0.6666667`))
	if err != nil || got.Metrics["map"] != 666667 {
		t.Errorf("got %+v (%v), want a map of 666667", got, err)
	}
	for _, metrics := range []string{``, `"map": -1`, `"map": 1.5`, `"map": NaN`, `"map": 1, "<b>": 1`} {
		if _, err := parseResult(result(metrics)); err == nil {
			t.Errorf("accepted %s", metrics)
		}
	}
}
