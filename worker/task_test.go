package worker

import (
	"encoding/json"
	"math"
	"net/http"
	"net/http/httptrace"
	"net/textproto"
	"os"
	"runtime"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/route"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

func TestEveryRouteIsServed(t *testing.T) {
	for _, r := range route.Table {
		if r.On&route.Worker == 0 {
			continue
		}
		if !r.Infers() && describers[r.Name] == nil {
			t.Errorf("the route %s has no describer", r.Name)
		}
		if r.NamesModelInBody() && task.Named(task.Texts, r.Name) == nil {
			t.Errorf("the route %s has no task", r.Name)
		}
	}
	for _, name := range task.Names(task.Texts) {
		route.Named(name) // panics without one
	}
}

// scorer starts a worker whose model returns the sum of a table's rows for its tokens. The rows are those of "?",
// "a", "b" and "c", and tokens of type 1 use four more.
func scorer(t *testing.T, table []float32, config string) *testWorker {
	width := int64(len(table) / 8)
	path := onnxtest.Model{
		Nodes: []onnxtest.Node{
			{Op: "Mul", Inputs: []string{"token_type_ids", "four"}, Outputs: []string{"offset"}},
			{Op: "Add", Inputs: []string{idsInput, "offset"}, Outputs: []string{"row"}},
			{Op: "Gather", Inputs: []string{"table", "row"}, Outputs: []string{"v"}},
			{
				Op: "ReduceSum", Inputs: []string{"v", "axes"}, Outputs: []string{"logits"},
				Ints: map[string]int64{"keepdims": 0},
			},
		},
		Initializers: []onnxtest.Tensor{
			{Name: "table", Elem: onnxtest.Float, Dims: []int64{8, width}, Raw: raw(table)},
			{Name: "four", Elem: onnxtest.Int64, Dims: []int64{1}, Raw: raw(int64(4))},
			{Name: "axes", Elem: onnxtest.Int64, Dims: []int64{1}, Raw: raw(int64(1))},
		},
		Inputs: []onnxtest.Value{
			{Name: idsInput, Elem: onnxtest.Int64, Dims: []int64{-1, -1}},
			{Name: "token_type_ids", Elem: onnxtest.Int64, Dims: []int64{-1, -1}},
		},
		Outputs: []onnxtest.Value{{Name: "logits", Elem: onnxtest.Float, Dims: []int64{-1, width}}},
	}.Write(t)
	writeBeside(t, path, with(framed, "config.json", `{"max_position_embeddings":8`+config+`}`))
	return start(t, path, nil)
}

func TestRerank(t *testing.T) {
	table := []float32{0, 0, 0, 0, 0, 1, 2, -1} // only the document counts
	logits := scorer(t, table, `,"sbert_ce_default_activation_function":"torch.nn.modules.linear.Identity"`)
	for _, tc := range []struct {
		name         string
		worker       *testWorker
		fields, want string
	}{
		{
			"order and usage", logits, `"query":"b","documents":["a","b a"]`,
			`{"object":"list","model":"m:3","results":[{"index":1,"relevance_score":3},{"index":0,"relevance_score":1}],` +
				`"usage":{"prompt_tokens":11,"total_tokens":11}}`,
		},
		{
			"options", logits, `"query":"b","documents":["c",{"text":"a"}],"top_n":1,"return_documents":true`,
			`[{"index":1,"relevance_score":1,"document":{"text":"a"}}]`,
		},
		{"truncation", logits, `"query":"b","documents":["a a a a a a"]`, `"relevance_score":4}`},
		{"sigmoid", scorer(t, table, ""), `"query":"b","documents":["a"]`, `"relevance_score":0.731`},
		{"no query", logits, `"documents":["a"]`, "query: expected a text"},
		{"other field", logits, `"query":"b","documents":["a"],"rank_fields":["x"]`, "rank_fields is not supported"},
		{"other model", letters(t, "Identity", nil), `"query":"b"`, `does not rerank documents: it was not made for that`},
	} {
		t.Run(tc.name, func(t *testing.T) {
			_, header, got := send(t, tc.worker.Client, "POST", "/v1/rerank", `{"model":"m:3",`+tc.fields+`}`)
			if !strings.Contains(got, tc.want) {
				t.Errorf("got %s, want %s", got, tc.want)
			}
			if version := header.Get(oip.HeaderModelVersion); version != "3" {
				t.Errorf("got the version %q, want 3", version)
			}
		})
	}
}

func TestProgressOfTexts(t *testing.T) {
	w := letters(t, "Softmax", nil) // each text is a run
	for asked, want := range map[string]bool{"1": true, "": false} {
		got := false
		ctx := httptrace.WithClientTrace(t.Context(), &httptrace.ClientTrace{
			Got1xxResponse: func(status int, _ textproto.MIMEHeader) error {
				got = status == http.StatusProcessing
				return nil
			},
		})
		body := strings.NewReader(`{"model":"m","input":["a","b","c"]}`)
		request, _ := http.NewRequestWithContext(ctx, http.MethodPost, w.BaseURL+embeddingsPath, body)
		request.Header.Set(oip.HeaderProgress, asked)
		response, err := w.HTTP.Do(request)
		rxtest.Must(t, err)
		response.Body.Close()
		if got != want || response.StatusCode != http.StatusOK {
			t.Errorf("with header %q: got %s after progress %t, want 200 after %t", asked, response.Status, got, want)
		}
	}
}

func TestLargeTextRequestsTakeLittleMemory(t *testing.T) {
	const size = 4 << 20
	for name, w := range map[string]*testWorker{
		"tensors": start(t, onnxtest.Identity(onnxtest.Float, []int64{-1}).Write(t), nil),
		"texts":   letters(t, "Identity", nil),
	} {
		for _, item := range []string{`1,`, `"",`} {
			body := `{"model":"m","input":[` + strings.Repeat(item, size/len(item)) + `1]}`
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			status, _, _ := send(t, w.Client, "POST", embeddingsPath, body)
			runtime.ReadMemStats(&after)
			if got := after.TotalAlloc - before.TotalAlloc; status != http.StatusBadRequest || got > 6*size {
				t.Errorf("%s, %s: got status %d after %d bytes, want 400 after at most %d", name, item, status, got, 6*size)
			}
		}
	}
}

// published starts a worker with a model of tools/models/embeddings/reference.py, and reads what its library computes.
func published(t *testing.T, name string, expected any) *testWorker {
	rxtest.Require(t, rxtest.Part("embeddings"))
	dir := rxtest.Path("out/embeddings/tasks/" + name)
	text, err := os.ReadFile(dir + "/expected.json")
	rxtest.Must(t, err)
	rxtest.Must(t, json.Unmarshal(text, expected))
	return start(t, dir+"/onnx/model.onnx", nil)
}

// ask sends a question to a task, and decodes the response.
func (w *testWorker) ask(t *testing.T, name string, q task.Question, into any) {
	q.Model = "m"
	request, _ := json.Marshal(task.Named(task.Texts, name).Ask(q))
	response, err := w.Call(t.Context(), route.Named(name).Pattern, request)
	rxtest.Must(t, err)
	rxtest.Must(t, json.Unmarshal(response, into))
}

func TestPublishedReranker(t *testing.T) {
	var want struct {
		Queries []struct {
			Query     string
			Documents []string
			Scores    []float64
		}
	}
	w := published(t, "rerank", &want)
	worst := 0.0
	for _, q := range want.Queries {
		var got struct {
			Results []struct {
				Index int
				Score float64 `json:"relevance_score"`
			}
		}
		w.ask(t, "rerank", task.Question{Query: q.Query, Texts: q.Documents}, &got)
		if len(got.Results) != len(q.Scores) {
			t.Fatalf("got %d scores, want %d", len(got.Results), len(q.Scores))
		}
		for _, r := range got.Results {
			worst = max(worst, math.Abs(r.Score-q.Scores[r.Index]))
		}
	}
	t.Logf("the largest difference to CrossEncoder is %.2g", worst)
	if worst > 1e-3 {
		t.Error("want at most 0.001")
	}
}
