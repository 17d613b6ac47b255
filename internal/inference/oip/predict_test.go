package oip

import (
	"bytes"
	"encoding/json"
	"reflect"
	"strings"
	"testing"
)

// TestPredict decodes KServe V1 requests and encodes their tensors as V1 responses.
func TestPredict(t *testing.T) {
	one := []TensorMetadata{{Name: "x", Datatype: FP32}}
	text := []TensorMetadata{{Name: "s", Datatype: BYTES}}
	two := []TensorMetadata{{Name: "a", Datatype: INT64}, {Name: "b", Datatype: BYTES}}
	for _, c := range []struct {
		inputs   []TensorMetadata
		body     string
		shapes   [][]int64
		response string // the predictions, or part of the error if shapes is nil
	}{
		{
			one, `{"instances": [[6.5, 2, 1], [4, 5, 6]], "signature_name": "serving_default"}`,
			[][]int64{{2, 3}},
			`[6.5,2,1],[4,5,6]`,
		},
		{one, `{"inputs": [[[1, 2], [3, 4], [5, 6]]]}`, [][]int64{{1, 3, 2}}, `[[1,2],[3,4],[5,6]]`},
		{one, `{"instances": [1, 2, 3, 4]}`, [][]int64{{4}}, `1,2,3,4`},
		{one, `{"instances": [{"x": [1]}, {"x": [2]}]}`, [][]int64{{2, 1}}, `[1],[2]`},
		{one, `{"instances": [[], []]}`, [][]int64{{2, 0}}, `[],[]`},
		{text, `{"instances": ["é", {"b64": "YWI="}, {"s": {"b64": ""}}]}`, [][]int64{{3}}, `"é","ab",""`},
		{text, `{"instances": [[{"b64": "YWI="}, "c"]]}`, [][]int64{{1, 2}}, `["ab","c"]`},
		{
			two, `{"instances": [{"a": 1, "b": ["x", "y"]}, {"b": ["", "z"], "a": -2}]}`,
			[][]int64{{2}, {2, 2}},
			`{"a":1,"b":["x","y"]},{"a":-2,"b":["","z"]}`,
		},

		{one, `{"instances": []}`, nil, `"instances" is missing or empty`},
		{one, `{}`, nil, `"instances" is missing or empty`},
		{one, `{"instances": [1], "inputs": [1]}`, nil, `expected exactly one "instances" or "inputs" field`},
		{
			one, `{"instances": [[1, 2], [3]]}`, nil,
			`instances[1]: input "x": expected arrays of equal length: one has 2 elements, another 1`,
		},
		{one, `{"instances": [[1, [2]]]}`, nil, `expected arrays of equal depth`},
		{one, `{"instances": [[[1]], [2]]}`, nil, `expected arrays of equal depth`},
		{one, `{"instances": [[], 2]}`, nil, `expected arrays of equal depth`},
		{one, `{"instances": ["a"]}`, nil, `input "x"`},
		{one, `{"instances": [{"b64": "YWI="}]}`, nil, `expected FP32, got bytes in base64`},
		{one, `{"instances": [{"y": 1}]}`, nil, `unknown input "y": the model's inputs are "x"`},
		{one, `{"instances": ` + strings.Repeat("[", 100), nil, `expected arrays of equal depth, at most 31`},
		{one, `{"instances": [1]`, nil, `expected`},
		{text, `{"instances": [{"b64": "?"}]}`, nil, `b64: illegal base64`},
		{text, `{"instances": [[{"b65": "YQ=="}]]}`, nil, `expected {"b64": "…"}`},
		{text, `{"instances": [[{}]]}`, nil, `expected {"b64": "…"}`},
		{two, `{"instances": [[1, 2]]}`, nil, `expected an object with the model's inputs "a", "b"`},
		{two, `{"instances": [{"a": 1}]}`, nil, `instances[0]: input "b" is missing: the model's inputs are "a", "b"`},
		{two, `{"instances": [{"a": 1, "a": 2, "b": "c"}]}`, nil, `input "a" is given twice`},
	} {
		r, err := DecodePredict([]byte(c.body), c.inputs)
		if c.shapes == nil {
			if StatusOf(err) != 400 || !strings.Contains(err.Error(), c.response) {
				t.Errorf("%.80s: got %v, want %s", c.body, err, c.response)
			}
			continue
		}
		if err != nil {
			t.Errorf("%s: %v", c.body, err)
			continue
		}
		var shapes [][]int64
		for _, in := range r.Inputs {
			shapes = append(shapes, in.Shape)
		}
		response, err := (&Response{Outputs: r.Inputs}).EncodePredictions()
		want := `{"predictions":[` + c.response + `]}`
		if err != nil || string(response) != want || !reflect.DeepEqual(shapes, c.shapes) {
			t.Errorf("%s: shapes %v and %s, %v, want %v and %s", c.body, shapes, response, err, c.shapes, want)
		}
	}
	_, err := (&Response{
		ModelName: "m", Outputs: []Tensor{
			FromFloat32("y", []int64{2}, []float32{1, 2}), FromFloat32("z", nil, []float32{1}),
		},
	}).EncodePredictions()
	if err == nil || err.Error() != `output "z" of shape [] does not have one row per instance: use /v2/models/m/infer` {
		t.Errorf("an output without rows: %v", err)
	}
}

func FuzzPredict(f *testing.F) {
	f.Add([]byte(`{"instances":[{"a":[1,2],"b":"x"},{"a":[3,4],"b":{"b64":"YQ=="}}]}`))
	f.Add([]byte(`{"inputs":[{"a":[[]],"b":[]}]}`))
	inputs := []TensorMetadata{{Name: "a", Datatype: INT32}, {Name: "b", Datatype: BYTES}}
	f.Fuzz(func(t *testing.T, body []byte) {
		r, err := DecodePredict(body, inputs)
		if err != nil {
			if StatusOf(err) != 400 {
				t.Fatalf("got %v, want status 400", err)
			}
			return
		}
		if !json.Valid(strictJSON(body)) {
			t.Fatalf("accepted invalid JSON: %q", body)
		}
		response, err := (&Response{Outputs: r.Inputs}).EncodePredictions()
		if err != nil {
			if !strings.Contains(err.Error(), "UTF-8") { // base64 input can decode to invalid UTF-8
				t.Fatal(err)
			}
			return
		}
		again, err := DecodePredict(bytes.Replace(response, []byte("predictions"), []byte("instances"), 1), inputs)
		if err != nil {
			t.Fatalf("%s: %v", response, err)
		}
		for i, in := range r.Inputs {
			if got := again.Inputs[i]; !bytes.Equal(got.Data, in.Data) {
				t.Fatalf("%s became %s", body, response)
			}
		}
	})
}

func TestEmptyRowsAreBounded(t *testing.T) {
	r := &Response{ModelName: "m", Outputs: []Tensor{{Name: "y", Datatype: FP32, Shape: []int64{2, 0}}}}
	if got, err := r.EncodePredictions(); string(got) != `{"predictions":[[],[]]}` {
		t.Errorf("got %s, %v; want two empty rows", got, err)
	}

	r.Outputs[0].Shape[0] = maxPredictionsOverhead / 2
	const want = "the outputs have too many rows for this protocol: use /v2/models/m/infer"
	if _, err := r.EncodePredictions(); err == nil || err.Error() != want {
		t.Errorf("got the error %v, want %s", err, want)
	}
}
