package vision

import (
	"errors"
	"reflect"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/task"
)

// model returns the metadata of a valid image model. The arguments are key-value pairs that override properties; an
// empty value deletes the property.
func model(replace ...string) oip.ModelMetadata {
	m := oip.ModelMetadata{
		Inputs:  []oip.TensorMetadata{{Name: "images", Datatype: oip.FP32, Shape: []int64{-1, 1, 28, 28}}},
		Outputs: []oip.TensorMetadata{{Name: "logits", Datatype: oip.FP32, Shape: []int64{-1, 3}}},
		Properties: map[string]string{
			KeyLabels: `["a","b","c"]`,
			KeyPreprocess: `{"input":"images","width":28,"height":28,"channels":1,"layout":"NCHW","scale":0.00392156862745098,
				"mean":[0.2860],"std":[0.3530],"resize":"stretch","filter":"bilinear"}`,
			KeyPostprocess: `{"output":"logits","activation":"softmax"}`,
			"other":        "is left alone",
		},
	}
	for i := 0; i < len(replace); i += 2 {
		m.Properties[replace[i]] = replace[i+1]
		if replace[i+1] == "" {
			delete(m.Properties, replace[i])
		}
	}
	return m
}

func TestParse(t *testing.T) {
	r, err := Parse(model())
	want := &Record{
		Labels: []string{"a", "b", "c"},
		Preprocess: Preprocess{
			Input: "images", Width: 28, Height: 28, Channels: 1, Order: "RGB", Layout: "NCHW", Scale: 1.0 / 255,
			Mean: []float64{0.286}, Std: []float64{0.353}, Resize: "stretch", CropPct: 1, Rounding: "pillow",
			Filter: "bilinear", Decode: "full", Gray16: "clip", Datatype: oip.FP32,
		},
		Postprocess: task.Postprocess{Task: "classify", Output: "logits", Activation: "softmax"},
	}
	if err != nil || !reflect.DeepEqual(r, want) {
		t.Errorf("got %+v, %v", r, err)
	}
	r, err = Parse(model(KeyPreprocess, `{}`, KeyLabels, "", KeyPostprocess, ""))
	want.Labels = nil
	want.Preprocess.Scale = 1
	want.Preprocess.Mean, want.Preprocess.Std = []float64{0}, []float64{1}
	if err != nil || !reflect.DeepEqual(r, want) {
		t.Errorf("defaults: got %+v, %v", r, err)
	}
	r, err = Parse(oip.ModelMetadata{Properties: map[string]string{"author": "x"}})
	if !errors.Is(err, ErrNoImages) {
		t.Errorf("not an image model: got %+v, %v", r, err)
	}
}

func TestParseReportsEveryError(t *testing.T) {
	for _, tc := range []struct {
		m    oip.ModelMetadata
		want []string
	}{
		{
			model(KeyPreprocess, ""), []string{
				"rxvision.preprocess: required when other image keys are set: add the --mean and --std that were used in " +
					"training",
			},
		},
		{model(KeyPreprocess, "[]", KeyPostprocess, "x", KeyLabels, `[1]`), []string{
			"rxvision.labels: expected a JSON array of strings",
			"rxvision.postprocess: expected a JSON object",
			"rxvision.preprocess: expected a JSON object",
		}},
		{model(KeyLabels, `["a",""]`, KeyPreprocess, `{"input":1,"width":"28","height":2.5,"hue":1,"mean":0.5}`), []string{
			"rxvision.labels: label 1 is empty",
			`rxvision.postprocess: output "logits": the model has 3 classes, got 2 labels`,
			"rxvision.preprocess: height: expected an integer, got 2.5",
			"rxvision.preprocess: hue: unknown field, expected one of channels, crop_pct, decode, fill, " +
				"filter, gray16, height, input, layout, longest, mean, multiple, order, preset, resize, rounding, scale, " +
				"shorter, std, width",
			"rxvision.preprocess: input: expected a string, got 1",
			"rxvision.preprocess: mean: expected an array of numbers, got 0.5",
			`rxvision.preprocess: width: expected an integer, got "28"`,
		}},
		{
			model(KeyPreprocess,
				`{"input":"x","width":-1,"height":99999,"crop_pct":0,"fill":256,"channels":3,"layout":"HWC","scale":0,`+
					`"mean":[1],"std":[1,0],"resize":"fill","filter":"blur"}`,
				KeyPostprocess, `{"output":"y","activation":"relu"}`), []string{
				`rxvision.postprocess: activation: expected softmax, sigmoid, none or auto, got "relu"`,
				`rxvision.postprocess: cannot tell which output holds the result of task "classify": the model has ` +
					`"logits" [-1 3]; set --task (classify, detect, segment, pose, obb, ` +
					`semantic, depth, zero-shot, embed) and --output`,
				"rxvision.preprocess: width: expected 1 to 8192 pixels, got -1",
				"rxvision.preprocess: height: expected 1 to 8192 pixels, got 99999",
				`rxvision.preprocess: layout: expected NCHW, NHWC or CHW, got "HWC"`,
				`rxvision.preprocess: resize: expected stretch, crop, squash, pad, fit, scale or none, got "fill"`,
				"rxvision.preprocess: filter: expected nearest, lanczos, bilinear, bicubic, box, hamming or " +
					`opencv, got "blur"`,
				"rxvision.preprocess: scale: expected a number other than 0",
				"rxvision.preprocess: crop_pct: expected a number from 0.01 to 1, got 0",
				"rxvision.preprocess: fill: expected a gray level from 0 to 255, got 256",
				"rxvision.preprocess: std: expected 1 or 3 values, got 2",
				"rxvision.preprocess: std: expected numbers above 0, got [1 0]",
				`rxvision.preprocess: unknown input "x": use "images"`,
			},
		},
		{model(KeyPreprocess, `{"input":"images","width":32,"height":28,"channels":1}`), []string{
			"rxvision.preprocess: the model's input has shape [-1 1 28 28], but preprocessing produces [-1 1 28 32]",
		}},
		{model(KeyPreprocess, `{"mean":[1,2],"std":[1,1,1]}`), []string{
			"rxvision.preprocess: mean: expected 1 or 3 values, got 2",
			"rxvision.preprocess: std: expected 1 value for a single channel, got 3",
		}},
		{
			model(KeyPreprocess, `{"input":"images","width":28,"height":28,"channels":2}`),
			[]string{"rxvision.preprocess: channels: expected 1 or 3, got 2"},
		},
	} {
		r, err := Parse(tc.m)
		if want := strings.Join(tc.want, "\n"); r != nil || err == nil || err.Error() != want {
			t.Errorf("got\n%v\nwant\n%s", err, want)
		}
	}
}
