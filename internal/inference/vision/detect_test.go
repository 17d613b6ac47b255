package vision

import (
	"errors"
	"fmt"
	"maps"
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
		`the Ultralytics task "track" is not supported`: ultralytics("task", "track"),
		"cannot read the class names":                   ultralytics("names", "{0: 'a', 2: 'b'}"),
		"expected a model input of FP32, FP16 or UINT8": {
			Properties: ultralytics().Properties, Inputs: []oip.TensorMetadata{{Name: "x", Datatype: oip.INT64}},
			Outputs: ultralytics().Outputs,
		},
	} {
		r, err := Resolve(&m, nil, nil)
		if got := m.Properties[KeyRefusal]; !errors.Is(err, ErrNoImages) || !strings.Contains(got, want) {
			t.Errorf("got %+v, %v and refusal %q, want %s", r, err, got, want)
		}
	}
}

// TestLayoutComesFromMetadata uses models with two classes, for which several layouts have the shape [N, boxes, 6].
func TestLayoutComesFromMetadata(t *testing.T) {
	const nms, noNMS = "{'batch': 4, 'nms': True}", "{'data': 'rtdetr/nms', 'nms': False}"
	rows, columns := []int64{1, 300, 6}, []int64{1, 6, 8400}
	for name, tc := range map[string]struct {
		properties, flags texts
		shape             []int64
		want              string // the layout, or a part of the error
	}{
		"raw":                    {texts{"head": "Detect", "end2end": "False"}, nil, columns, "yolo,"},
		"raw, with few anchors":  {texts{"head": "Detect", "end2end": "False"}, nil, []int64{1, 6, 6}, "yolo,"},
		"end to end":             {texts{"end2end": "True"}, nil, []int64{1, 2000, 6}, "yolo-end2end,"},
		"with NMS":               {texts{"args": nms, "batch": "4"}, nil, rows, "yolo-end2end, 4 rows"},
		"RT-DETR":                {texts{"head": "RTDETRDecoder", "end2end": "False"}, nil, rows, "rtdetr,"},
		"RT-DETR of 8.4.60":      {texts{"end2end": "False", "args": noNMS, "version": "8.4.60"}, nil, rows, "rtdetr,"},
		"RT-DETR of 8.4.46":      {texts{"end2end": "False", "version": "8.4.46"}, nil, rows, "rtdetr-scores,"},
		"RT-DETR of any version": {texts{"end2end": "False"}, nil, rows, "set --detector to rtdetr or rtdetr-scores"},
		"negative keypoints":     {texts{"kpt_shape": "[-1, 3]"}, nil, columns, "expected numbers from 1 to"},
		"another task":           {nil, texts{KeyPostprocess: `{"task":"depth"}`}, columns, "for the task detect, not depth"},
		"a long label": {
			texts{"names": "['a', '" + strings.Repeat("b", 513) + "']"}, nil, columns, "label 1 has more than 512 bytes",
		},
		"raw of 8.3":             {texts{"args": noNMS, "description": "rtdetr"}, nil, columns, "yolo,"},
		"raw of 8.3, dynamic":    {texts{"args": noNMS}, nil, []int64{-1, 6, -1}, "yolo,"},
		"YOLOv10 or RT-DETR":     {nil, nil, rows, "set --detector to yolo-end2end or rtdetr-scores"},
		"the flag decides":       {nil, texts{KeyPostprocess: `{"detector":"rtdetr-scores"}`}, rows, "rtdetr-scores,"},
		"the flag does not fit":  {nil, texts{KeyPostprocess: `{"detector":"yolov5"}`}, rows, "not fit the layout yolov5"},
		"YOLOv5":                 {texts{"task": ""}, nil, []int64{1, 25200, 7}, "yolov5,"},
		"a classifier of YOLOv5": {texts{"task": ""}, nil, []int64{1, 2}, "for YOLOv5, set --mean"},
		"a label too few":        {texts{"end2end": "True"}, texts{KeyLabels: `["x"]`}, rows, "has 2 classes, got 1 labels"},
		"an option without effect": {
			texts{"end2end": "True"}, texts{KeyPostprocess: `{"iou":0.5}`}, rows, "option iou does not apply",
		},
	} {
		t.Run(name, func(t *testing.T) {
			m := oip.ModelMetadata{
				Inputs: ultralytics().Inputs, Outputs: []oip.TensorMetadata{output("output0", tc.shape...)},
				Properties: texts{"names": "['a', 'b']", "stride": "32", "task": "detect"},
			}
			maps.Copy(m.Properties, tc.properties)
			maps.DeleteFunc(m.Properties, func(_, value string) bool { return value == "" })
			r, err := Resolve(&m, nil, tc.flags)
			got := fmt.Sprint(err, m.Properties[KeyRefusal])
			if r != nil {
				got = fmt.Sprintf("%s, %d rows", r.Postprocess.Detector, r.MaxRows)
			}
			if !strings.Contains(got, tc.want) {
				t.Errorf("got %s, want %s", got, tc.want)
			}
		})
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
