package vision

import (
	"bytes"
	"encoding/json"
	"mime/multipart"
	"reflect"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/oip/oiptest"
	"github.com/rxvision/rxvision/internal/inference/task"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestErrorMessagesAreCovered(t *testing.T) { oiptest.ErrorMessagesAreCovered(t) }

// form returns a multipart form with the given names and values. Names that end with ".jpg" are files.
func form(t *testing.T, fields ...string) (contentType string, body []byte) {
	var b bytes.Buffer
	w := multipart.NewWriter(&b)
	for i := 0; i < len(fields); i += 2 {
		if !strings.HasSuffix(fields[i], ".jpg") {
			rxtest.Must(t, w.WriteField(fields[i], fields[i+1]))
			continue
		}
		part, err := w.CreateFormFile("upload", fields[i])
		rxtest.Must(t, err)
		_, _ = part.Write([]byte(fields[i+1]))
	}
	rxtest.Must(t, w.Close())
	return w.FormDataContentType(), b.Bytes()
}

func TestNewRequest(t *testing.T) {
	file := strings.Repeat("0123456789\r\n--", 5000)
	formType, formBody := form(t, "note", "ignored", "a.jpg", file, "top_k", "3")
	for name, tc := range map[string]struct {
		query, contentType string
		body               []byte
	}{
		"file": {"top_k=3&threshold=0.5", "image/jpeg", []byte(file)},
		"form": {"threshold=0.5", formType, formBody},
	} {
		t.Run(name, func(t *testing.T) {
			r, err := NewRequest("detect", tc.query, tc.contentType, &tc.body)
			rxtest.Must(t, err)
			if files, err := r.Inputs[0].ByteStrings(); err != nil || string(files[0]) != file {
				t.Errorf("got another file than was sent, %v", err)
			}
			want := task.Query{Task: "detect", TopK: 3, Threshold: 0.5}
			if got, err := ParseQuery(r.Parameters); err != nil || got != want {
				t.Errorf("got %+v, %v", got, err)
			}
		})
	}
}

func TestNewRequestErrors(t *testing.T) {
	check := func(query, contentType string, body []byte, want string) {
		t.Helper()
		if _, err := NewRequest(TaskClassify, query, contentType, &body); oip.StatusOf(err) != 400 || err.Error() != want {
			t.Errorf("got %v, want status 400 and %s", err, want)
		}
	}
	check("%zz", "", nil, `invalid query string: invalid URL escape "%zz"`)
	check("top_k=0", "", nil, `top_k is "0"; want a positive integer`)
	check("threshold=NaN", "", nil, `threshold is "NaN"; want a probability from 0 to 1`)
	check("", "", nil, "the body is empty: send an image file, such as a JPEG or PNG")
	contentType, body := form(t, "note", "x")
	check("", contentType, body, "invalid multipart form: it has no file")
	contentType, body = form(t, "a.jpg", "x", "b.jpg", "y")
	check("", contentType, body, "invalid multipart form: it has several files: send one image per request")
	contentType, body = form(t, "a.jpg", strings.Repeat("x", 500))
	check("", contentType, body[:400], "invalid multipart form: unexpected EOF")
}

func TestResponseRoundTrip(t *testing.T) {
	for _, tc := range []struct {
		task   string
		result Result
		json   string
	}{
		{
			TaskClassify,
			Result{Classes: []Class{{Label: "a", Probability: 0.5, Index: 7}}},
			`"classes":[{"label":"a","probability":0.5,"index":7}]`,
		},
		{
			"detect",
			Result{Classes: []Class{{Label: "a", Probability: 1, Box: []int{-1, 2, 3, 4}}}},
			`"classes":[{"label":"a","probability":1,"index":0,"box":[-1,2,3,4]}]`,
		},
		{"detect", Result{Classes: []Class{}}, `"classes":[]`},
		{"embed", Result{Embedding: []float32{0.1, -2}}, `"embedding":[0.1,-2]`},
	} {
		got, err := NewResponse(&oip.Response{ModelName: "m", ModelVersion: "2", Outputs: tc.result.Tensors(tc.task)})
		rxtest.Must(t, err)
		text, _ := json.Marshal(got)
		want := `{"model":"m","version":2,` + tc.json + "}"
		if string(text) != want || !reflect.DeepEqual(got.Result, tc.result) {
			t.Errorf("got %s, want %s", text, want)
		}
	}
	const want = "the replica's response has neither classes nor an embedding"
	partial := (&Result{Classes: make([]Class, 2)}).Tensors(TaskClassify)[:2]
	for _, outputs := range [][]oip.Tensor{nil, partial} {
		if _, err := NewResponse(&oip.Response{Outputs: outputs}); oip.StatusOf(err) != 502 || err.Error() != want {
			t.Errorf("got %v, want status 502 and %s", err, want)
		}
	}
}
