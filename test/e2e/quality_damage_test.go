package e2e

import (
	"encoding/json"
	"fmt"
	"maps"
	"math"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
)

// damaged returns a path in what tools/models/vision/damage.py has written.
func damaged(name string) string { return rxtest.Path("out/models/damage/" + name) }

// startForDamages returns a new platform, and the scores of the Python libraries by task, model and metric.
func startForDamages(t *testing.T) (p *platform, f *folder, scores map[string]map[string]map[string]float64) {
	rxtest.Require(t, rxtest.Part("quality"))
	text, err := os.ReadFile(damaged("scores.json"))
	rxtest.Must(t, err)
	rxtest.Must(t, json.Unmarshal(text, &scores))

	p = newPlatform(t)
	p.start()
	return p, newFolder(t, []string{"NOMAD_ADDR=" + p.http()}), scores
}

// wantScores checks the last result of a version.
func wantScores(t *testing.T, p *platform, model string, version int, want map[string]float64) {
	t.Helper()
	var v struct {
		Evaluations []struct {
			Result struct{ Metrics map[string]float64 }
		}
	}
	p.get(fmt.Sprintf("/v1/models/%s/versions/%d", model, version), &v)
	result := v.Evaluations[len(v.Evaluations)-1].Result
	for metric, value := range want {
		if got, ok := result.Metrics[metric]; !ok || math.Abs(got/1e6-value) > 0.002 {
			t.Errorf("got the metrics %v, want a %s of %.4f", result.Metrics, metric, value)
		}
	}
}

// TestQualityRefusesDamages promotes damaged and good versions past a requirement with default settings.
func TestQualityRefusesDamages(t *testing.T) {
	p, f, scores := startForDamages(t)
	for task, models := range scores {
		f.run(0, "model push", task, damaged(task+"-original.onnx"))
		f.run(0, "model promote "+task+" production 1")
		f.run(0, "model require "+task+" production", damaged(task)).has(t, "no lost class", "no job follows")
		wantScores(t, p, task, 1, models["original"])
		delete(models, "original")

		for i, name := range slices.Sorted(maps.Keys(models)) {
			f.run(0, "model push", task, damaged(task+"-"+name+".onnx"))
			t.Run(task+"/"+name, func(t *testing.T) {
				f := f.with(binary)
				f.t = t
				version := i + 2
				promote := fmt.Sprintf("model promote --force %s production %d", task, version) // also with another shape
				if strings.HasPrefix(name, "good-") {
					f.run(0, promote)
					f.run(0, "model rollback", task, "production")
				} else {
					t.Log(f.run(1, promote).find(t, `but version \d+ has .* of version 1`))
				}
				wantScores(t, p, task, version, models[name])
			})
		}
	}
}

// TestQualityKeepsPredictions has two workers predict once, for several results.
func TestQualityKeepsPredictions(t *testing.T) {
	p, f, scores := startForDamages(t)
	const reused = "200 of 200 different inputs already have a prediction"
	data := damaged("detect")
	f.run(0, "model push m", damaged("detect-original.onnx"))
	f.run(0, "model promote m production 1")
	f.run(0, "model evaluate m --workers 2 --cpu 200 --memory 1024", data).has(t, "100 computed", reused)
	wantScores(t, p, "m", 1, scores["detect"]["original"])
	f.run(0, "model require m production --cpu 200", data).lacks(t, "computed")

	f.run(0, "model push m", damaged("detect-low-confidence.onnx"))
	f.run(0, "model evaluate m --threshold 0.05 --cpu 200", data).has(t, "200 computed", "at threshold 0.05")
	wantScores(t, p, "m", 2, scores["detect"]["original"])
	refusal := f.run(1, "model promote m production 2")
	refusal.has(t, "has a recall of 0 against")
	f.run(0, "job logs", refusal.find(t, `evaluate-m-2-\w+`)).has(t, reused)
}
