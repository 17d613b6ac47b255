package oip

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"math"
	"math/rand/v2"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/rxvision/rxvision/internal/rxtest"
)

func raw(t *testing.T, v any) []byte {
	t.Helper()
	var b bytes.Buffer
	if err := binary.Write(&b, binary.LittleEndian, v); err != nil {
		t.Fatal(err)
	}
	return b.Bytes()
}

// samples returns tensors with the boundary values of every datatype, along with their data as JSON. The JSON is
// empty for datatypes that have no JSON form.
func samples(t *testing.T) []struct {
	Tensor
	json string
} {
	s := func(d Datatype, shape []int64, v any, json string) struct {
		Tensor
		json string
	} {
		return struct {
			Tensor
			json string
		}{Tensor{Name: "x-" + string(d), Datatype: d, Shape: shape, Data: raw(t, v)}, json}
	}
	return []struct {
		Tensor
		json string
	}{
		s(BOOL, []int64{2}, []bool{true, false}, "true,false"),
		s(UINT8, []int64{2}, []uint8{0, 255}, "0,255"),
		s(UINT16, []int64{2}, []uint16{0, 65535}, "0,65535"),
		s(UINT32, []int64{2}, []uint32{0, math.MaxUint32}, "0,4294967295"),
		s(UINT64, []int64{2}, []uint64{0, math.MaxUint64}, "0,18446744073709551615"),
		s(INT8, []int64{2}, []int8{-128, 127}, "-128,127"),
		s(INT16, []int64{2}, []int16{-32768, 32767}, "-32768,32767"),
		s(INT32, []int64{2}, []int32{math.MinInt32, math.MaxInt32}, "-2147483648,2147483647"),
		s(INT64, []int64{2}, []int64{math.MinInt64, math.MaxInt64}, "-9223372036854775808,9223372036854775807"),
		s(FP16, []int64{2}, []uint16{0xbe00, 0x7bff}, "-1.5,65504"),
		s(BF16, []int64{2}, []uint16{0x3f80, 0x7f7f}, "1,3.3895314e+38"),
		s(FP32, []int64{3, 1}, []float32{-1.5, math.MaxFloat32, math.SmallestNonzeroFloat32}, "-1.5,3.4028235e+38,1e-45"),
		s(FP64, []int64{1, 3}, []float64{0.1, math.MaxFloat64, math.SmallestNonzeroFloat64},
			"0.1,1.7976931348623157e+308,5e-324"),
		{FromStrings("x-BYTES", []int64{3}, "", "a\"\\\n\u00e9\U0001f600", "b"), `"","a\"\\\u000aé😀","b"`},
		{FromFloat32("x-scalar", []int64{}, []float32{7}), "7"},
		{FromFloat32("x-empty", []int64{0, 4}, nil), ""},
	}
}

func join(head []byte, tail [][]byte) []byte {
	return append(slices.Clone(head), bytes.Join(tail, nil)...)
}

func TestDatatypesRoundTrip(t *testing.T) {
	for _, tc := range samples(t) {
		want := []Tensor{tc.Tensor}
		req := &Request{
			ID: "42", Inputs: want, Parameters: map[string]any{"a": "b", "n": int64(3), "f": 1.5, "t": true},
			Outputs: []Output{{Name: "y", Binary: true, Classes: 3}, {Name: "z"}}, BinaryOutput: true,
		}
		head, tail, err := req.Encode([]byte("before"), true)
		if err != nil {
			t.Fatalf("%s: %v", tc.Datatype, err)
		}
		head = head[len("before"):]
		if len(head)%alignment != 0 {
			t.Errorf("%s: head of %d bytes is not aligned", tc.Datatype, len(head))
		}
		got, err := DecodeRequest(join(head, tail), len(head))
		if err != nil || !reflect.DeepEqual(got, req) {
			t.Errorf("%s: binary request: got %+v, %v; want %+v", tc.Datatype, got, err, req)
		}
		resp := &Response{ModelName: "m", ModelVersion: "1", ID: "42", Outputs: want}
		head, tail, err = resp.Encode(nil, &Request{BinaryOutput: true})
		if err != nil {
			t.Fatal(err)
		}
		gotR, err := DecodeResponse(join(head, tail), len(head))
		if err != nil || !reflect.DeepEqual(gotR, resp) {
			t.Errorf("%s: binary response: got %+v, %v; want %+v", tc.Datatype, gotR, err, resp)
		}

		head, tail, err = resp.Encode(nil, &Request{})
		if err != nil || tail != nil {
			t.Fatalf("%s: %v, tail %v", tc.Datatype, err, tail)
		}
		if !json.Valid(head) {
			t.Errorf("%s: not JSON: %s", tc.Datatype, head)
		}
		if want := `"data":[` + tc.json + `]}]}`; !strings.HasSuffix(string(head), want) {
			t.Errorf("%s: got %s, want it to end in %s", tc.Datatype, head, want)
		}
		gotR, err = DecodeResponse(head, -1)
		if err != nil || !reflect.DeepEqual(gotR, resp) {
			t.Errorf("%s: JSON response: got %+v, %v; want %+v", tc.Datatype, gotR, err, resp)
		}
	}
}

func TestManyBinaryInputsKeepTheirOrder(t *testing.T) {
	req := &Request{}
	for _, s := range samples(t) {
		req.Inputs = append(req.Inputs, s.Tensor)
	}
	head, tail, err := req.Encode(nil, true)
	if err != nil {
		t.Fatal(err)
	}
	got, err := DecodeRequest(join(head, tail), len(head))
	if err != nil || !reflect.DeepEqual(got, req) {
		t.Errorf("got %+v, %v", got, err)
	}
}

// TestAcceptedForms checks that equivalent spellings of a request decode to the same tensor.
func TestAcceptedForms(t *testing.T) {
	want := FromFloat32("x", []int64{2, 3}, []float32{1, 2, 3, 4, 5, 6})
	for _, body := range []string{
		`{"inputs":[{"name":"x","shape":[2,3],"datatype":"FP32","data":[1,2,3,4,5,6]}]}`,
		`{"inputs":[{"name":"x","shape":[2,3],"datatype":"FP32","data":[[1,2,3],[4,5,6]]}]}`,
		`{"inputs":[{"data":[[1,2,3],[4,5,6]],"datatype":"FP32","shape":[2,3],"name":"x"}]}`,
		` { "other" : [ { "a" : null , "b": [true,false,-1.5e3,"\u00e9"] } ] , "inputs" : [ { "name" : "x" , "shape" : ` +
			`[ 2 , 3 ] , "datatype" : "FP32" , "unknown":{}, "data" : [ 1.0 , 2e0 , 0.3E+1 , 40e-1 , 5 , 6 ] } ] } ` + "\r\n",
	} {
		r, err := DecodeRequest([]byte(body), -1)
		if err != nil || !reflect.DeepEqual(r.Inputs, []Tensor{want}) {
			t.Errorf("%s: got %+v, %v", body, r, err)
		}
	}
}

func TestRequestedOutputs(t *testing.T) {
	r, err := DecodeRequest([]byte(`{"outputs":[{"name":"a"},{"name":"b","parameters":{"binary_data":false}}],`+
		`"parameters":{"binary_data_output":true},"inputs":[]}`), -1)
	if err != nil {
		t.Fatal(err)
	}
	if !r.Binary("a") || r.Binary("b") || !r.Binary("c") {
		t.Errorf("got %+v", r)
	}
}

func TestRequestParameters(t *testing.T) {
	r, err := DecodeRequest([]byte(`{"parameters":{"priority":2,"timeout":1500,"sequence_id":18446744073709551615,`+
		`"sequence_start":true,"content_type":"np"},`+
		`"inputs":[{"name":"x","shape":[1],"datatype":"INT8","parameters":{"content_type":"np"},"data":[1]}],`+
		`"outputs":[{"name":"y","parameters":{"classification":3}}]}`), -1)
	if err != nil {
		t.Fatal(err)
	}
	id, start, end := r.Sequence()
	if r.Priority() != 2 || r.Timeout() != 1500*time.Microsecond ||
		id != "18446744073709551615" || !start || end {
		t.Errorf("got priority %d, timeout %v, sequence %q %t %t", r.Priority(), r.Timeout(), id, start, end)
	}
	if r.Parameters["content_type"] != "np" || r.Inputs[0].Parameters["content_type"] != "np" ||
		r.Outputs[0].Classes != 3 {
		t.Errorf("got %+v", r)
	}
	r.Parameters = map[string]any{"sequence_id": "a", "timeout": uint64(math.MaxUint64)}
	if id, _, _ := r.Sequence(); id != "a" || r.Timeout() < 1<<62 {
		t.Errorf("got %q, %v", id, r.Timeout())
	}
	if id, _, _ := (&Request{}).Sequence(); id != "" {
		t.Errorf("got %q", id)
	}
	for n, fits := range map[int]bool{MaxName: true, MaxName + 1: false} {
		r.Parameters = map[string]any{"sequence_id": strings.Repeat("a", n)}
		if err := r.checkParameters(); (err == nil) != fits {
			t.Errorf("a sequence_id of %d bytes: %v", n, err)
		}
	}
}

func TestClassify(t *testing.T) {
	nan := float32(math.NaN())
	inf := float32(math.Inf(1))
	for _, tc := range []struct {
		Tensor
		k       int
		batched bool
		shape   []int64
		want    string
	}{
		{
			FromFloat32("y", []int64{2, 3}, []float32{0.1, 0.7, 0.2, nan, -1, -1}), 2, true,
			[]int64{2, 2},
			"0.7:1:cat 0.2:2 -1:1:cat -1:2",
		},
		{FromFloat32("y", []int64{2, 2}, []float32{1, 2, 3, 4}), 9, false, []int64{4}, "4:3 3:2 2:1:cat 1:0:dog"},
		{
			FromFloat32("y", []int64{2, 4}, []float32{-inf, nan, inf, 3, nan, nan, nan, nan}), 4, true,
			[]int64{2, 4},
			"Infinity:2 3:3 -Infinity:0:dog NaN:1:cat NaN:0:dog NaN:1:cat NaN:2 NaN:3",
		},
		{
			Tensor{Datatype: FP64, Shape: []int64{2}, Data: raw(t, []float64{math.NaN(), 1})},
			1, false,
			[]int64{1},
			"1:1:cat",
		},
		{
			Tensor{Datatype: BF16, Shape: []int64{2}, Data: []byte{0xc0, 0x7f, 0x80, 0xff}},
			1, false,
			[]int64{1},
			"-Infinity:1:cat",
		},
		{
			Tensor{Datatype: INT64, Shape: []int64{3}, Data: raw(t, []int64{-1, 1 << 62, 1<<62 + 1})},
			3, false,
			[]int64{3},
			"4611686018427387905:2 4611686018427387904:1:cat -1:0:dog",
		},
		{
			Tensor{Datatype: UINT64, Shape: []int64{2}, Data: raw(t, []uint64{1<<64 - 2, 1<<64 - 1})},
			1, false,
			[]int64{1},
			"18446744073709551615:1:cat",
		},
		{Tensor{Datatype: INT8, Shape: []int64{2}, Data: []byte{0xff, 1}}, 1, false, []int64{1}, "1:1:cat"},
		{Tensor{Datatype: FP16, Shape: []int64{1}, Data: []byte{0x55, 0x35}}, 1, false, []int64{1}, "0.33325195:0:dog"},
		{Tensor{Datatype: FP32, Shape: []int64{0, 3}}, 2, true, []int64{0, 0}, ""},
	} {
		got, err := Classify(tc.Tensor, tc.k, []string{"dog", "cat"}, tc.batched)
		if err != nil {
			t.Error(err)
			continue
		}
		all, err := got.ByteStrings()
		text := string(bytes.Join(all, []byte(" ")))
		if err != nil || text != tc.want || !slices.Equal(got.Shape, tc.shape) {
			t.Errorf("got %s of shape %v, %v; want %s of shape %v", text, got.Shape, err, tc.want, tc.shape)
		}
	}
	_, err := Classify(FromStrings("y", []int64{1}, "a"), 1, nil, false)
	if err == nil || err.Error() != `classify "y": expected numbers, got BYTES` {
		t.Error(err)
	}
}

// TestDecodeRequestErrors checks the exact error message for each invalid request.
func TestDecodeRequestErrors(t *testing.T) {
	in := func(rest string) string { return `{"inputs":[{"name":"x",` + rest + `}]}` }
	f32 := func(shape, data string) string { return in(`"shape":` + shape + `,"datatype":"FP32","data":` + data) }
	typed := func(d, data string) string { return in(`"shape":[1],"datatype":"` + d + `","data":[` + data + `]`) }
	bin := func(d, shape string, size int) string {
		return in(fmt.Sprintf(`"shape":%s,"datatype":"%s","parameters":{"binary_data_size":%d}`, shape, d, size))
	}
	for _, tc := range []struct{ body, tail, want string }{
		{``, "", `expected an inference request (a JSON object), got the end of the JSON at byte 0`},
		{`[]`, "", `expected an inference request (a JSON object), got "[" at byte 0`},
		{`{}`, "", `"inputs" is missing: expected an array of objects with name, datatype, shape and data`},
		{`{"inputs":[]} x`, "", `expected the end of the JSON, got "x" at byte 14`},
		{`{"inputs":[]}` + "\x00", "", `expected the end of the JSON, got "\x00" at byte 13`},
		{`{"inputs":[],"inputs":[]}`, "", `"inputs" is given twice`},
		{`{"inputs":[{}]}`, "", `inputs[0]: "name" is missing`},
		{in(`"shape":[1],"data":[1]`), "", `input "x": "datatype" is missing`},
		{in(`"datatype":"FP32","data":[1]`), "", `input "x": "shape" is missing`},
		{in(`"datatype":"FP32","shape":[1]`), "", `input "x": has neither data nor binary_data_size`},
		{
			in(`"datatype":"FP32","shape":[1],"data":[1],"parameters":{"binary_data_size":4}`), "",
			`input "x": has both data and binary_data_size`,
		},
		{
			in(`"datatype":"FLOAT","shape":[1],"data":[1]`), "",
			`input "x": unknown datatype "FLOAT": use BOOL, UINT8, UINT16, UINT32, UINT64, INT8, INT16, INT32, INT64, ` +
				`FP16, BF16, FP32, FP64 or BYTES`,
		},
		{in(`"shape":[1],"shape":[1]`), "", `input "x": "shape" is given twice`},
		{
			`{"inputs":[{"name":"x","shape":[1],"datatype":"INT8","data":[1]},{"name":"x","shape":[1],"datatype":"INT8",` +
				`"data":[1]}]}`, "", `input "x" is given twice`,
		},
		{f32(`[-1]`, `[]`), "", `input "x": shape: expected a non-negative integer, got -1`},
		{f32(`[1.5]`, `[]`), "", `input "x": shape: expected a non-negative integer, got 1.5`},
		{
			f32(`[4294967296,4294967296]`, `[]`), "",
			`input "x": shape [4294967296 4294967296]: the number of elements overflows 63 bits`,
		},
		{f32(`[1000000000]`, `[1]`), "", `input "x": shape [1000000000]: expected 1000000000 elements, got 1`},
		{f32(`[`+strings.Repeat("1,", 32)+`1]`, `[1]`), "", `input "x": shape has more than 32 dimensions`},
		{f32(`[2]`, `[1]`), "", `input "x": data: expected 2 elements, got 1`},
		{f32(`[2]`, `[1,2,3]`), "", `input "x": data: expected 2 elements, got 3`},
		{f32(`[2,2]`, `[[1,2],[3]]`), "", `input "x": data: expected 2 elements, got 1`},
		{f32(`[2,2]`, `[[1,2]]`), "", `input "x": data: expected 2 arrays for a dimension, got 1`},
		{f32(`[2,2]`, `[[1,2],[3,4],[5,6]]`), "", `input "x": data: expected 2 arrays for a dimension, got 3`},
		{f32(`[2]`, `[[1,2]]`), "", `input "x": expected a number, got "[" at byte 61`},
		{f32(`[1]`, `1`), "", `input "x": expected data (a JSON array), got "1" at byte 60`},
		{f32(`[1]`, `["1"]`), "", `input "x": expected a number, got "\"1\"" at byte 61`},
		{f32(`[1]`, `[nan]`), "", `input "x": expected a number, got "nan" at byte 61`},
		{f32(`[1]`, `[null]`), "", `input "x": expected a number, got "null" at byte 61`},
		{f32(`[1]`, `[+Infinity]`), "", `input "x": expected a number, got "+Infinity" at byte 61`},
		//nolint:misspell // deliberately truncated
		{f32(`[1]`, `[Infinit]`), "", `input "x": expected "," or "]", got "init" at byte 64`},
		{typed("INT32", "NaN"), "", `input "x": data: NaN is not a valid INT32 at element 0`},
		{typed("UINT8", "-Infinity"), "", `input "x": data: -Infinity is not a valid UINT8 at element 0`},
		{typed("BOOL", "NaN"), "", `input "x": expected true or false, got "NaN" at byte 61`},
		{f32(`[NaN]`, `[]`), "", `input "x": shape: expected a non-negative integer, got NaN`},
		{`{"inputs":[],"parameters":{"priority":NaN}}`, "", `priority: expected a non-negative integer, got NaN`},
		{f32(`[1]`, `[01]`), "", `input "x": expected a number, got "01" at byte 61`},
		{f32(`[1]`, `[1.]`), "", `input "x": expected a number, got "1." at byte 61`},
		{f32(`[2]`, `[0,1e39]`), "", `input "x": data: 1e39 is not a valid FP32 at element 1`},
		{f32(`[1]`, `[1`), "", `input "x": expected "," or "]", got "}" at byte 62`},
		{typed("FP64", "1e309"), "", `input "x": data: 1e309 is not a valid FP64 at element 0`},
		{typed("UINT8", "256"), "", `input "x": data: 256 is not a valid UINT8 at element 0`},
		{typed("UINT8", "-1"), "", `input "x": data: -1 is not a valid UINT8 at element 0`},
		{typed("INT8", "128"), "", `input "x": data: 128 is not a valid INT8 at element 0`},
		{typed("INT32", "1.0"), "", `input "x": data: 1.0 is not a valid INT32 at element 0`},
		{
			typed("INT64", "9223372036854775808"), "",
			`input "x": data: 9223372036854775808 is not a valid INT64 at element 0`,
		},
		{
			typed("UINT64", "18446744073709551616"), "",
			`input "x": data: 18446744073709551616 is not a valid UINT64 at element 0`,
		},
		{typed("BOOL", "1"), "", `input "x": expected true or false, got "1" at byte 61`},
		{typed("FP16", "65520"), "", `input "x": data: 65520 is not a valid FP16 at element 0`},
		{typed("BF16", "-3.4e38"), "", `input "x": data: -3.4e38 is not a valid BF16 at element 0`},
		{typed("BYTES", "1"), "", `input "x": expected a BYTES element (a string), got "1" at byte 62`},
		{typed("BYTES", "\"\xff\""), "", `input "x": the string at byte 63 is not UTF-8`},
		{typed("BYTES", `"\ud800"`), "", `input "x": unpaired surrogate at byte 69`},
		{typed("BYTES", `"\x"`), "", `input "x": unknown escape "\\x" at byte 64`},
		{bin("FP32", "[2]", 8), "1234567", `input "x": binary_data_size is 8, but only 7 bytes remain in the body`},
		{bin("FP32", "[2]", 8), "123456789", `the body has 1 extra bytes after the JSON and binary tensors`},
		{bin("FP32", "[3]", 8), "12345678", `input "x": FP32 of shape [3]: expected 3 elements of 4 bytes, got 8 bytes`},
		{
			bin("FP32", "[9223372036854775807]", 4), "1234",
			`input "x": FP32 of shape [9223372036854775807]: expected 9223372036854775807 elements of 4 bytes, got 4 bytes`,
		},
		{bin("BOOL", "[1]", 1), "\x02", `input "x": a BOOL must be 0 or 1, got 2 at element 0`},
		{
			bin("BYTES", "[1]", 5), "\x02\x00\x00\x00a",
			`input "x": BYTES of shape [1]: element 0 declares 2 bytes, but only 1 remain`,
		},
		{bin("BYTES", "[2]", 8), "\x04\x00\x00\x00abcd", `input "x": BYTES of shape [2]: expected 2 elements, got 1`},
		{
			bin("BYTES", "[1]", 6), "\x01\x00\x00\x00ab",
			`input "x": BYTES of shape [1]: 1 bytes are left over after 1 elements`,
		},
		{
			bin("BYTES", "[9]", 4), "\x00\x00\x00\x00",
			`input "x": BYTES of shape [9]: expected 9 elements, got 4 bytes, too few for the length prefixes`,
		},
		{
			in(`"shape":[1],"datatype":"INT8","parameters":{"binary_data_size":-1}`), "",
			`input "x": binary_data_size: expected a number of bytes, got -1`,
		},
		{`{"inputs":[],"parameters":{"binary_data_output":1}}`, "", `binary_data_output: expected true or false, got 1`},
		{`{"inputs":[],"parameters":{"a":[]}}`, "", `expected a string, a number or a boolean, got "[" at byte 31`},
		{`{"inputs":[],"outputs":[{"name":"y"},{"name":"y"}]}`, "", `output "y" is requested twice`},
		{`{"inputs":[],"outputs":[{}]}`, "", `outputs[0]: "name" is missing`},
		{
			`{"inputs":[],"outputs":[{"name":"y","parameters":{"classification":0}}]}`, "",
			`outputs[0]: classification: expected a positive number of classes, got 0`,
		},
		{
			`{"inputs":[],"outputs":[{"name":"y","parameters":{"shared_memory_region":"r"}}]}`, "",
			`outputs[0]: shared memory is not supported: send the data in the message`,
		},
		{
			in(`"datatype":"FP32","shape":[1],"parameters":{"shared_memory_region":"r","shared_memory_byte_size":4}`), "",
			`input "x": shared memory is not supported: send the data in the message`,
		},
		{`{"inputs":[],"parameters":{"priority":-1}}`, "", `priority: expected a non-negative integer, got -1`},
		{
			`{"inputs":[],"parameters":{"sequence_id":true}}`, "",
			`sequence_id: expected a string or a non-negative integer, got true`,
		},
		{`{"inputs":[],"parameters":{"sequence_end":1}}`, "", `sequence_end: expected true or false, got 1`},
		{`{"inputs":[],"bomb":` + strings.Repeat("[", 100_000), "", `JSON nested deeper than 64`},
		{f32(`[1,1]`, strings.Repeat("[", 100_000)), "", `input "x": expected a number, got "[" at byte 64`},
		{`{"inputs":[` + strings.Repeat(`{"name":"x"},`, 10) + `{}]}`, "", `input "x": "datatype" is missing`},
	} {
		_, err := DecodeRequest([]byte(tc.body+tc.tail), len(tc.body))
		if err == nil || err.Error() != tc.want || StatusOf(err) != 400 {
			t.Errorf("%.120s: got %v\nwant %s", tc.body, err, tc.want)
		}
	}
	_, err := DecodeRequest([]byte("{}"), 3)
	if err == nil || err.Error() != "Inference-Header-Content-Length is 3, but the body has 2 bytes" {
		t.Error(err)
	}
}

// TestHalfPrecisionJSON checks rounding, and that every FP16 and BF16 number survives a round trip.
func TestHalfPrecisionJSON(t *testing.T) {
	for _, tc := range []struct {
		datatype Datatype
		text     string
		want     []uint16
	}{
		{FP16, "0.1,2049,2051,65519,1e-9,-Infinity", []uint16{0x2e66, 0x6800, 0x6802, 0x7bff, 0, 0xfc00}},
		{BF16, "0.1,257,259,257.0000001,1e-40,-Infinity", []uint16{0x3dcd, 0x4380, 0x4382, 0x4381, 1, 0xff80}},
	} {
		t.Run(string(tc.datatype), func(t *testing.T) {
			r, err := DecodePredict([]byte(`{"instances":[`+tc.text+`]}`), []TensorMetadata{{Name: "x", Datatype: tc.datatype}})
			if err != nil || !reflect.DeepEqual(r.Inputs[0].Data, raw(t, tc.want)) {
				t.Fatalf("got %+v, %v; want %x", r, err, tc.want)
			}

			all := make([]uint16, 1<<16)
			for i := range all {
				all[i] = uint16(i)
			}
			sent := Tensor{Name: "x", Datatype: tc.datatype, Shape: []int64{1 << 16}, Data: raw(t, all)}
			text, _, err := (&Request{Inputs: []Tensor{sent}}).Encode(nil, false)
			if err != nil {
				t.Fatal(err)
			}
			if r, err = DecodeRequest(text, -1); err != nil {
				t.Fatal(err)
			}
			for i := range all {
				if got, want := r.Inputs[0].ElementText(i), sent.ElementText(i); got != want {
					t.Fatalf("%#x: got %s, want %s", i, got, want)
				}
			}
		})
	}
}

func TestOutputsWithoutJSONForm(t *testing.T) {
	for _, tc := range []struct {
		Tensor
		want string
	}{
		{
			FromStrings("y", []int64{1}, "\xff"),
			`output "y": element 0 is not UTF-8, which JSON requires: request it as binary data`,
		},
	} {
		r := Response{Outputs: []Tensor{tc.Tensor}}
		if _, _, err := r.Encode(nil, &Request{}); err == nil || err.Error() != tc.want {
			t.Errorf("got %v, want %s", err, tc.want)
		}
	}
}

// TestNonFinite checks that NaN and infinities use Triton's spelling wherever a number may appear.
func TestNonFinite(t *testing.T) {
	nan := math.NaN()
	inf := math.Inf(1)
	values := []float64{nan, 0.5, inf, -inf, 2, inf, nan}
	const text = "NaN,0.5,Infinity,-Infinity,2,Infinity,NaN"
	var narrow []float32
	for _, v := range values {
		narrow = append(narrow, float32(v))
	}
	for _, y := range []Tensor{
		FromFloat32("y", []int64{7}, narrow),
		{Name: "y", Datatype: FP64, Shape: []int64{7}, Data: raw(t, values)},
	} {
		parameters := map[string]any{"a": nan, "b": inf, "c": -inf, "d": "e"}
		for _, capacity := range []int{0, 30, 1000} { // capacity of the destination buffer
			head, _, err := (&Response{Outputs: []Tensor{y}, Parameters: parameters}).Encode(make([]byte, 0, capacity),
				&Request{})
			if err != nil || !strings.Contains(string(head), "["+text+"]") ||
				!strings.Contains(string(head), `{"a":NaN,"b":Infinity,"c":-Infinity,"d":"e"}`) {
				t.Fatalf("%s: %s, %v", y.Datatype, head, err)
			}
			back, err := DecodeResponse(head, -1)
			if err != nil {
				t.Fatal(err)
			}
			got, _ := back.Outputs[0].Floats()
			if fmt.Sprint(got) != fmt.Sprint(values) || fmt.Sprint(back.Parameters) != fmt.Sprint(parameters) {
				t.Errorf("%s: round trip returned values %v and parameters %v", y.Datatype, got, back.Parameters)
			}
		}
		predictions, err := (&Response{Outputs: []Tensor{y}}).EncodePredictions()
		if want := `{"predictions":[` + text + `]}`; err != nil || string(predictions) != want {
			t.Errorf("%s: %s, %v, want %s", y.Datatype, predictions, err, want)
		}
		filler := strings.Repeat(", 1", 50) // long enough to trigger the fast path
		for _, body := range []string{
			`{"inputs":[{"name":"x","datatype":"%s","shape":[57],"data":[%s]}]}`,
			`{"inputs":[{"data":[%[2]s],"name":"x","datatype":"%[1]s","shape":[57]}]}`,
		} {
			r, err := DecodeRequest(fmt.Appendf(nil, body, y.Datatype, "-NaN, 0.5, Inf,-Inf,2 ,Infinity, NaN"+filler), -1)
			if err != nil {
				t.Fatal(err)
			}
			if got, _ := r.Inputs[0].Floats(); fmt.Sprint(got[:7]) != fmt.Sprint(values) {
				t.Errorf("%s: got %v, want %v", y.Datatype, got[:7], values)
			}
		}
		r, err := DecodePredict([]byte(`{"instances":[[NaN, 0.5], [-Infinity, 1]]}`),
			[]TensorMetadata{{Name: "x", Datatype: y.Datatype}})
		if err != nil {
			t.Fatal(err)
		}
		if got, _ := r.Inputs[0].Floats(); fmt.Sprint(got) != "[NaN 0.5 -Inf 1]" {
			t.Errorf("V1, %s: got %v", y.Datatype, got)
		}
	}
}

// strictJSON replaces NaN and infinities in body with 0.
func strictJSON(body []byte) []byte { return nonFinitePattern.ReplaceAll(body, []byte("0")) }

var nonFinitePattern = regexp.MustCompile(`-?(NaN|Infinity|Inf)`)

// TestNumbersAgreeWithStrconv compares the number scanner with strconv on edge cases and random numbers.
func TestNumbersAgreeWithStrconv(t *testing.T) {
	rnd := rand.New(rand.NewPCG(1, 2))
	texts := []string{
		"0", "-0", "0.0", "-0.0e5", "16777217", "16777217.0000000001", "33554433", "1.00000005960464477540", "5e-324",
		"1e-46", "1.1754944e-38", "1.1754943508222874e-38", "3.4028235677973366e38", "3.4028235e38", "9007199254740993",
		"1e22", "1e23", "123456789012345678901234567890e-20", "0.000000000000000000000000000001e30", "1e400", "1e-400",
		"1e99999999999", "0e99999999999",
	}
	for range rxtest.ByTier(20_000, 200_000, 200_000) {
		f := math.Float64frombits(rnd.Uint64())
		if math.IsNaN(f) || math.IsInf(f, 0) {
			continue
		}
		texts = append(texts, strconv.FormatFloat(f, 'g', -1, 64), strconv.FormatFloat(float64(float32(rnd.NormFloat64())),
			'g', -1, 64), strconv.FormatFloat(rnd.NormFloat64(), 'f', rnd.IntN(20), 64))
		half := math.Float32frombits(rnd.Uint32() & 0x7f7fffff)
		texts = append(texts, strconv.FormatFloat((float64(half)+float64(math.Nextafter32(half, math.MaxFloat32)))/2, 'g',
			-1, 64))
	}
	for _, text := range texts {
		s := scanner{b: []byte(text)}
		n := s.number()
		s.end()
		if s.err != nil {
			t.Fatalf("%s: %v", text, s.err)
		}
		got64, ok64 := n.float64()
		want64, err64 := strconv.ParseFloat(text, 64)
		if ok64 != (err64 == nil) || ok64 && math.Float64bits(got64) != math.Float64bits(want64) {
			t.Errorf("%s: FP64 got %v %t, want %v %v", text, got64, ok64, want64, err64)
		}
		got32, ok32 := n.float32()
		want32, err32 := strconv.ParseFloat(text, 32)
		if ok32 != (err32 == nil) || ok32 && math.Float32bits(got32) != math.Float32bits(float32(want32)) {
			t.Errorf("%s: FP32 got %v %t, want %v %v", text, got32, ok32, want32, err32)
		}
	}
}

// TestElementsAgreeWithStrconv parses numbers as array elements, so that most take the fast path. It varies the white
// space around the commas.
func TestElementsAgreeWithStrconv(t *testing.T) {
	rnd := rand.New(rand.NewPCG(3, 4))
	texts := []string{
		"0", "-0", "0.0", "-0.0e5", "0e0", "0.5", "12345678", "123456789", "1234567890123456789",
		"0.12345678901234567890123", "16777217", "16777219", "1e38", "3.4028235e38", "1e-38", "1e-45",
		"0.00000000000000000000000000000000000000000000000000000000000000000001", "1e-7", "1E+5", "4.9e-324",
		"1.00000005960464477540", "100000000.5", "0.1000000000000000055", "9223372036854775807e-18",
		"0.000012345678901234567",
	}
	for range 100_000 {
		half := math.Float32frombits(rnd.Uint32() & 0x7f7fffff)
		small := float32(rnd.NormFloat64())
		texts = append(texts,
			strconv.FormatFloat(float64(half), 'g', -1, 32), strconv.FormatFloat(float64(half), 'g', -1, 64),
			strconv.FormatFloat(float64(small), 'g', -1, 32), strconv.FormatFloat(float64(small), 'f', -1, 64),
			strconv.FormatFloat((float64(small)+float64(math.Nextafter32(small, 9)))/2, 'g', -1, 64),
			strconv.FormatFloat(rnd.Float64(), 'f', rnd.IntN(25), 64), strconv.FormatInt(rnd.Int64()>>rnd.IntN(64), 10))
	}
	for _, bits := range []int{32, 64} {
		var accepted []string
		var want []byte
		for _, text := range texts {
			f, err := strconv.ParseFloat(text, bits)
			switch {
			case err != nil:
				continue
			case bits == 32:
				want = binary.LittleEndian.AppendUint32(want, math.Float32bits(float32(f)))
			default:
				want = binary.LittleEndian.AppendUint64(want, math.Float64bits(f))
			}
			accepted = append(accepted, text)
		}
		for _, comma := range []string{",", ", ", " ,"} {
			r, err := DecodeRequest(fmt.Appendf(nil, `{"inputs":[{"name":"x","shape":[%d],"datatype":"FP%d","data":[%s]}]}`,
				len(accepted), bits, strings.Join(accepted, comma)), -1)
			if err != nil {
				t.Fatal(err)
			}
			for i, text := range accepted {
				size := bits / 8
				if got, want := r.Inputs[0].Data[i*size:][:size], want[i*size:][:size]; !bytes.Equal(got, want) {
					t.Errorf("%s as FP%d: got %x, want %x", text, bits, got, want)
				}
			}
		}
	}
}

// TestIntegerElements checks that an integer parses the same way at the start of an array (fast path) and at the end
// (slow path).
func TestIntegerElements(t *testing.T) {
	filler := strings.Repeat(",1", 50)
	for _, d := range []Datatype{INT8, INT16, INT32, INT64, UINT8, UINT16, UINT32, UINT64} {
		for _, text := range []string{
			"0", "-0", "-1", "01", "1.5", "1e1", "1e0", "1.0", "1.0e1", "-", "", "127", "128", "-128", "-129", "255", "256",
			"32767", "32768", "-32768", "-32769", "65535", "65536",
			"2147483647", "2147483648", "-2147483648", "-2147483649", "4294967295", "4294967296", "9223372036854775807",
			"9223372036854775808", "-9223372036854775808", "-9223372036854775809", "18446744073709551615",
			"18446744073709551616",
		} {
			last, lastErr := DecodeRequest(fmt.Appendf(nil,
				`{"inputs":[{"name":"x","shape":[1],"datatype":"%s","data":[%s]}]}`, d, text), -1)
			first, firstErr := DecodeRequest(fmt.Appendf(nil,
				`{"inputs":[{"name":"x","shape":[51],"datatype":"%s","data":[%s%s]}]}`, d, text, filler), -1)
			if text == "" {
				lastErr = firstErr // an empty array is a shape error, not a parse error
			}
			if (firstErr == nil) != (lastErr == nil) ||
				firstErr == nil && !bytes.Equal(first.Inputs[0].Data[:d.Size()], last.Inputs[0].Data) {
				t.Errorf("%q as %s: result depends on position: error %v as the first element, %v as the last",
					text, d, firstErr, lastErr)
			}
		}
	}
}

// TestFloat32Text compares putFloat32 with strconv on the extreme mantissas of every exponent and on millions of
// random values. The two may differ only for a value exactly halfway between two shortest representations.
func TestFloat32Text(t *testing.T) {
	memory := make([]byte, floatBufSize)
	check := func(f uint32) {
		got := memory[:putFloat32(memory, f)]
		want := strconv.FormatFloat(float64(math.Float32frombits(f)), 'g', -1, 32)
		if string(got) == want {
			return
		}
		back, err := strconv.ParseFloat(string(got), 32)
		exact := strconv.FormatFloat(float64(math.Float32frombits(f)), 'e', -1, 64)
		if err != nil || math.Float32bits(float32(back)) != f ||
			len(got) != len(want) || !strings.Contains(exact, "5e") {
			t.Fatalf("%#08x: got %s, want %s", f, got, want)
		}
	}
	for exp := range uint32(255) {
		for i := range uint32(1000) {
			check(exp<<23 | i)
			check(exp<<23 | (1<<23 - 1 - i))
		}
	}
	rnd := rand.New(rand.NewPCG(5, 6))
	for range 1_000_000 {
		check(rnd.Uint32() &^ (1 << 30))
		check(math.Float32bits(float32(rnd.IntN(1_000_000)) / 1000))
	}
}

// TestHalf checks that every half-precision value round-trips and that ties round to even.
func TestHalf(t *testing.T) {
	for h := range 0x7c01 {
		if got := Half(halfToFloat(uint16(h))); got != uint16(h) {
			t.Fatalf("%#04x became %#04x", h, got)
		}
		if h == 0x7c00 {
			break
		}
		next := halfToFloat(uint16(h + 1))
		if h+1 == 0x7c00 {
			next = 65536
		}
		middle := (halfToFloat(uint16(h)) + next) / 2
		even := uint16(h + h&1)
		if got := Half(-middle); got != even|0x8000 {
			t.Fatalf("%g became %#04x, want %#04x", -middle, got, even|0x8000)
		}
	}
	if got := Half(math.NaN()); !math.IsNaN(halfToFloat(got)) {
		t.Errorf("NaN became %#04x", got)
	}
}

func TestFloats(t *testing.T) {
	for _, tc := range []struct {
		Tensor
		want []float64
	}{
		{
			Tensor{Datatype: FP16, Shape: []int64{5}, Data: raw(t, []uint16{0x3c00, 0xc000, 0x0001, 0x7c00, 0x3555})},
			[]float64{1, -2, 0x1p-24, math.Inf(1), 0.333251953125},
		},
		{Tensor{Datatype: BF16, Shape: []int64{2}, Data: raw(t, []uint16{0x3f80, 0xc040})}, []float64{1, -3}},
		{Tensor{Datatype: FP64, Shape: []int64{1}, Data: raw(t, []float64{0.1})}, []float64{0.1}},
		{FromFloat32("", []int64{1}, []float32{0.5}), []float64{0.5}},
	} {
		if got, err := tc.Floats(); err != nil || !slices.Equal(got, tc.want) {
			t.Errorf("%s: got %v, %v, want %v", tc.Datatype, got, err, tc.want)
		}
	}
	bad := Tensor{Name: "n", Datatype: INT8}
	if _, err := bad.Floats(); err == nil || err.Error() != `tensor "n": expected floating-point numbers, got INT8` {
		t.Error(err)
	}
	bad.Datatype = BYTES
	if _, err := bad.Float32s(); err == nil || err.Error() != `tensor "n": expected numbers, got BYTES` {
		t.Error(err)
	}
}

// FuzzDecodeRequest checks that decoding never panics, that accepted input is valid JSON apart from non-finite
// numbers, and that decoded requests round-trip.
func FuzzDecodeRequest(f *testing.F) {
	f.Add([]byte(`{"inputs":[{"name":"x","shape":[2,3],"datatype":"FP32","data":[[1,2,3],[4,5,6]]}]}`), -1)
	f.Add([]byte(`{"id":"a","parameters":{"binary_data_output":true,"p":1},"inputs":[{"name":"x","shape":[2],`+
		`"datatype":"BYTES","data":["a","\u00e9"]}],"outputs":[{"name":"y","parameters":{"binary_data":false}}]}`), -1)
	f.Add([]byte(`{"inputs":[{"name":"x","shape":[1],"datatype":"UINT8","parameters":{"binary_data_size":1}}]}a`), 92)
	f.Add([]byte(
		`{"parameters":{"a":NaN,"b":-Infinity},"inputs":[{"name":"x","shape":[2],"datatype":"FP64","data":[NaN,Inf]}]}`),
		-1)
	f.Add([]byte(`{"inputs":[{"name":"x","shape":[3],"datatype":"INT64","data":[1,-2,3]},{"name":"y","shape":[],`+
		`"datatype":"BOOL","data":[true]}]}`), -1)
	f.Fuzz(func(t *testing.T, body []byte, headerLen int) {
		r, err := DecodeRequest(body, headerLen)
		if err != nil {
			if StatusOf(err) != 400 {
				t.Fatalf("got %v, want status 400", err)
			}
			return
		}
		if headerLen < 0 {
			headerLen = len(body)
		}
		if !json.Valid(strictJSON(body[:headerLen])) {
			t.Fatalf("accepted invalid JSON: %q", body[:headerLen])
		}
		for i := range r.Inputs {
			if err := r.Inputs[i].Check(); err != nil {
				t.Fatalf("accepted %+v: %v", r.Inputs[i], err)
			}
		}
		head, tail, err := r.Encode(nil, true)
		if err != nil {
			t.Fatal(err)
		}
		again, err := DecodeRequest(join(head, tail), len(head))
		if err != nil {
			t.Fatalf("decode %q: %v", head, err)
		}
		normalize(r)
		normalize(again)
		if !reflect.DeepEqual(r, again) && fmt.Sprint(r) != fmt.Sprint(again) { // NaN != NaN
			t.Fatalf("got %+v, want %+v", again, r)
		}
	})
}

// normalize removes differences that encoding does not preserve: empty versus nil slices, and 1.0 versus 1.
func normalize(r *Request) {
	for i := range r.Inputs {
		r.Inputs[i].Data = append([]byte{}, r.Inputs[i].Data...)
	}
	toFloats := func(params map[string]any) {
		for k, v := range params {
			switch n := v.(type) {
			case int64:
				params[k] = float64(n)
			case uint64:
				params[k] = float64(n)
			}
		}
	}
	toFloats(r.Parameters)
	for i := range r.Inputs {
		toFloats(r.Inputs[i].Parameters)
	}
}

func FuzzDecodeResponse(f *testing.F) {
	f.Add([]byte(`{"model_name":"m","model_version":"1","outputs":[{"name":"y","shape":[1,2],"datatype":"FP32",`+
		`"data":[0.5,1e-3]}]}`), -1)
	f.Fuzz(func(t *testing.T, body []byte, headerLen int) {
		r, err := DecodeResponse(body, headerLen)
		if err != nil {
			return
		}
		for i := range r.Outputs {
			if err := r.Outputs[i].Check(); err != nil {
				t.Fatalf("accepted %+v: %v", r.Outputs[i], err)
			}
		}
	})
}

// imageRequest returns a request with one input image for the OCR classifier. The bits argument sets the precision of
// the numbers. Python clients print FP32 values with 64-bit precision, while other clients use 32 bits.
func imageRequest(bits int) []byte {
	rnd := rand.New(rand.NewPCG(1, 2))
	b := []byte(`{"inputs":[{"name":"x","shape":[1,3,48,192],"datatype":"FP32","data":[`)
	for i := range pixels {
		if i > 0 {
			b = append(b, ", "...)
		}
		b = strconv.AppendFloat(b, float64(float32(rnd.NormFloat64())), 'g', -1, bits)
	}
	return append(b, "]}]}"...)
}

const pixels = 3 * 48 * 192

// reportPerNumber reports the time per number, given n numbers per iteration.
func reportPerNumber(b *testing.B, n int) {
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/float64(n), "ns/number")
}

func BenchmarkDecodeJSON(b *testing.B) {
	repeated := func(datatype, numbers string) []byte {
		all := strings.Repeat(numbers, pixels/strings.Count(numbers, ","))
		return fmt.Appendf(nil, `{"inputs":[{"name":"x","shape":[%d],"datatype":"%s","data":[%s]}]}`, pixels, datatype,
			strings.TrimSuffix(all, ","))
	}
	for _, tc := range []struct {
		name string
		body []byte
	}{
		{"digits=17", imageRequest(64)},
		{"digits=8", imageRequest(32)},
		{"digits=1", repeated("FP32", "0.5,0,1,")},
		{"UINT8", repeated("UINT8", "25,101,")},
	} {
		b.Run(tc.name, func(b *testing.B) {
			b.SetBytes(int64(len(tc.body)))
			b.ReportAllocs()
			for b.Loop() {
				if _, err := DecodeRequest(tc.body, -1); err != nil {
					b.Fatal(err)
				}
			}
			reportPerNumber(b, pixels)
		})
	}
}

func BenchmarkDecodeEncodingJSON(b *testing.B) {
	body := imageRequest(32)
	b.SetBytes(int64(len(body)))
	b.ReportAllocs()
	for b.Loop() {
		var r struct {
			Inputs []struct {
				Name, Datatype string
				Shape          []int64
				Data           []float32
			}
		}
		if err := json.Unmarshal(body, &r); err != nil {
			b.Fatal(err)
		}
	}
	reportPerNumber(b, pixels)
}

// scores returns a tensor that resembles the OCR recognizer's output, a softmax over its characters.
func scores() Tensor {
	rnd := rand.New(rand.NewPCG(1, 2))
	values := make([]float32, 40*6625)
	for i := range values {
		values[i] = float32(math.Exp(3*rnd.NormFloat64() - 12))
	}
	return FromFloat32("y", []int64{1, 40, 6625}, values)
}

func BenchmarkEncodeJSON(b *testing.B) {
	resp := Response{ModelName: "m", Outputs: []Tensor{scores()}}
	var buf []byte
	b.ReportAllocs()
	for b.Loop() {
		var err error
		if buf, _, err = resp.Encode(buf[:0], &Request{}); err != nil {
			b.Fatal(err)
		}
	}
	b.SetBytes(int64(len(buf)))
	reportPerNumber(b, 40*6625)
}

func BenchmarkEncodeEncodingJSON(b *testing.B) {
	y := scores()
	wide, err := y.Floats()
	if err != nil {
		b.Fatal(err)
	}
	values := make([]float32, len(wide))
	for i, v := range wide {
		values[i] = float32(v)
	}
	for b.Loop() {
		if _, err := json.Marshal(values); err != nil {
			b.Fatal(err)
		}
	}
	reportPerNumber(b, len(values))
}
