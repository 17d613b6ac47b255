package vision

import (
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// ultralytics returns the metadata that Ultralytics 8.4.8 writes for a detector with 11 classes. The class names are
// not in numeric order.
func ultralytics(replace ...string) oip.ModelMetadata {
	m := oip.ModelMetadata{
		Inputs:  []oip.TensorMetadata{{Name: "images", Datatype: oip.FP32, Shape: []int64{1, 3, 1024, 1024}}},
		Outputs: []oip.TensorMetadata{{Name: "output0", Datatype: oip.FP32, Shape: []int64{1, 15, 21504}}},
		Properties: map[string]string{
			"task": "detect", "stride": "32", "batch": "1", "imgsz": "[1024, 1024]", "channels": "3", "end2end": "False",
			"names": `{0: 'Caption', 1: 'Footnote', 10: 'Title', 2: 'Formula', 3: 'List-item', 4: 'Page-footer', 5: ` +
				`"Page's \"header\"", 6: 'Picture', 7: 'Section-header', 8: 'Table', 9: 'Text'}`,
		},
	}
	for i := 0; i < len(replace); i += 2 {
		m.Properties[replace[i]] = replace[i+1]
	}
	return m
}

func TestExporterMetadata(t *testing.T) {
	r, err := Parse(ultralytics(KeyPreprocess, `{"preset":"photo","fill":0}`))
	if err != nil {
		t.Fatal(err)
	}
	if got, want := strings.Join(r.Labels, ","), `Caption,Footnote,Formula,List-item,Page-footer,Page's "header",`+
		"Picture,Section-header,Table,Text,Title"; got != want {
		t.Errorf("got labels %s, want %s", got, want)
	}
	if p := r.Preprocess; p.Fill != 0 || p.Resize != "pad" || p.Scale != 1.0/255 {
		t.Errorf("got %+v, want the settings of Ultralytics with another fill", p)
	}
	for want, m := range map[string]oip.ModelMetadata{
		`the Ultralytics task "obb" is not supported`: ultralytics("task", "obb"),
		"cannot read the class names":                 ultralytics("names", "{0: 'a', 2: 'b'}"),
		"expected a model input of FP32, FP16 or UINT8": {
			Properties: ultralytics().Properties, Inputs: []oip.TensorMetadata{{Name: "x", Datatype: oip.INT64}},
			Outputs: ultralytics().Outputs,
		},
	} {
		r, err := Resolve(&m, nil, nil) // no error, so that the model is still served
		if got := m.Properties[KeyRefusal]; r != nil || err != nil || !strings.Contains(got, want) {
			t.Errorf("got %+v, %v and refusal %q, want %s", r, err, got, want)
		}
	}
}

func TestParseNames(t *testing.T) {
	for text, want := range map[string]string{
		`{0: 'person', 1: "kid's", 2: 'a, b: {c}', 3: 'it\'s "x"', 4: ''}`: `person|kid's|a, b: {c}|it's "x"|4`,
		`[ 'a','b' ]`: "a|b", `{0:"caf\u00e9",}`: "café",
		``: "", `{}`: "", `{`: "", `{1: 'a'}`: "", `{0: 'a' 1: 'b'}`: "", `{0: 'a}`: "", `{0: a}`: "", `{-1: 'a'}`: "",
		`{999999999: 'a'}`: "", `['a']]`: "", `{0: 'a']`: "",
	} {
		if got, ok := parseNames(text); strings.Join(got, "|") != want || ok != (want != "") {
			t.Errorf("%s: got %q, %t", text, got, ok)
		}
	}
}

// TestSettingsFromModelInput checks that missing settings are inferred from the model's input.
func TestSettingsFromModelInput(t *testing.T) {
	for _, tc := range []struct {
		datatype    oip.Datatype
		input, want []int64 // want is nil if Parse must fail
		settings    string
	}{
		{oip.FP32, []int64{-1, 2, 4, 3}, []int64{1, 2, 4, 3}, `{}`},
		{oip.FP16, []int64{1, 3, 2, 4}, []int64{1, 3, 2, 4}, `{"preset":"photo"}`},
		{oip.UINT8, []int64{1, -1, -1, 3}, []int64{1, 2, 4, 3}, `{"width":4,"height":2}`},
		{oip.FP32, []int64{-1, 1, 2, 4}, []int64{1, 1, 2, 4}, `{}`},
		{oip.FP32, []int64{-1, 3, -1, -1}, []int64{1, 3, 5, 5}, `{"resize":"fit","shorter":5}`},
		{oip.FP32, []int64{-1, 3, 5, 5}, nil, `{"resize":"fit","shorter":5}`},
		{oip.FP32, []int64{-1, 3, -1, -1}, nil, `{}`},
		{oip.FP32, []int64{-1, 3, 2, 4}, nil, `{"layout":"NHWC"}`},
		{oip.INT64, []int64{-1, 3, 2, 4}, nil, `{}`},
	} {
		r, err := Parse(oip.ModelMetadata{
			Inputs:     []oip.TensorMetadata{{Name: "x", Datatype: tc.datatype, Shape: tc.input}},
			Outputs:    []oip.TensorMetadata{{Name: "y", Datatype: oip.FP32, Shape: []int64{-1, 5}}},
			Properties: map[string]string{KeyPreprocess: tc.settings},
		})
		if (err != nil) != (tc.want == nil) {
			t.Errorf("%v with %s: got error %v, want shape %v", tc.input, tc.settings, err, tc.want)
		}
		if err != nil {
			continue
		}
		if got := r.WarmUp()[0]; got.Check() != nil || !slices.Equal(got.Shape, tc.want) || got.Datatype != tc.datatype {
			t.Errorf("%v with %s: got %s of shape %v, want %v", tc.input, tc.settings, got.Datatype, got.Shape, tc.want)
		}
	}
}
