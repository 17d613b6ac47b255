package worker

import (
	"math"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/task"
)

func TestClassifyTexts(t *testing.T) {
	table := append([]float32{0, 0, 1, 0, 0, 1, 0, 0}, make([]float32, 8)...) // counts "a" and "b"
	const labels = `,"id2label":{"0":"x","1":"y"}`
	for name, tc := range map[string]struct{ config, want string }{
		"regression": {
			labels + `,"problem_type":"regression"`,
			`{"object":"list","model":"m","data":[{"index":0,"label":"y","probs":[1,2],"num_classes":2}],` +
				`"labels":["x","y"],"usage":{"prompt_tokens":5,"total_tokens":5}}`,
		},
		"softmax":         {"", `"label":"LABEL_1","probs":[0.268`},
		"several labels":  {labels + `,"problem_type":"multi_label_classification"`, `"probs":[0.731`},
		"a label too few": {`,"id2label":{"0":"x"}`, "does not classify texts: config.json: id2label has 1 entries"},
		"another head":    {`,"architectures":["BertForMultipleChoice"]`, "its architecture is BertForMultipleChoice"},
	} {
		t.Run(name, func(t *testing.T) {
			_, _, got := send(t, scorer(t, table, tc.config).Client, "POST", "/v1/classify", `{"model":"m","input":"a b b"}`)
			if !strings.Contains(got, tc.want) {
				t.Errorf("got %s, want %s", got, tc.want)
			}
		})
	}
}

func TestPublishedClassifier(t *testing.T) {
	var want struct {
		Texts   []string
		Classes [][]struct {
			Label string
			Score float64
		}
	}
	var got struct {
		Data   []struct{ Probs []float64 }
		Labels []string
	}
	w := published(t, "classify", &want)
	w.ask(t, "classify_text", task.Question{Texts: want.Texts}, &got)
	worst := 0.0
	for i, classes := range want.Classes {
		for _, c := range classes {
			worst = max(worst, math.Abs(c.Score-got.Data[i].Probs[slices.Index(got.Labels, c.Label)]))
		}
	}
	t.Logf("the largest difference to the pipeline is %.2g", worst)
	if worst > 1e-3 {
		t.Error("want at most 0.001")
	}
}
