package vision

import (
	"errors"
	"io/fs"
	"reflect"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/oip"
)

// The tests in internal/inference/photo compare the supported settings with the reference libraries.

const tokensOutput, boxesOutput = "last_hidden_state", "pred_boxes"

type texts = map[string]string

func output(name string, shape ...int64) oip.TensorMetadata {
	return oip.TensorMetadata{Name: name, Datatype: oip.FP32, Shape: shape}
}

// resolve resolves the settings of a model that takes images of any size.
func resolve(files, flags texts, outputs ...oip.TensorMetadata) (r *Record, refusal string, err error) {
	m := oip.ModelMetadata{Inputs: []oip.TensorMetadata{output("x", -1, 3, -1, -1)}, Outputs: outputs}
	r, err = Resolve(&m, func(name string) ([]byte, error) {
		if !has(files, name) {
			return nil, fs.ErrNotExist
		}
		return []byte(files[name]), nil
	}, flags)
	if errors.Is(err, ErrNoImages) {
		err = nil
	}
	if again, _ := Parse(m); err == nil && !reflect.DeepEqual(again, r) {
		panic("the stored properties describe other settings")
	}
	return r, m.Properties[KeyRefusal], err
}

// hub returns the files of a model of transformers with two labels.
func hub(architecture, config, processor string) texts {
	return texts{
		hubConfig:       `{"architectures":["` + architecture + `"],` + config + `"id2label":{"1":"b","0":"a"}}`,
		hubPreprocessor: processor,
	}
}

const vit = `{"image_processor_type":"ViTImageProcessor"}`

func TestFlagChangesOneSetting(t *testing.T) {
	files := hub("ViTForImageClassification", `"problem_type":"multi_label_classification",`, vit)
	want, _, _ := resolve(files, nil, output("logits", -1, 2))
	want.Preprocess.Filter = "bicubic"
	want.Labels = []string{"c", "d"}
	flags := texts{KeyPreprocess: `{"preset":"photo","filter":"bicubic"}`, KeyLabels: `["c","d"]`}
	got, _, err := resolve(files, flags, output("logits", -1, 2))
	if err != nil || !reflect.DeepEqual(got, want) {
		t.Errorf("got  %+v, %v\nwant %+v", got, err, want)
	}
}

func TestFlagsThatContradictTheFiles(t *testing.T) {
	for flags, want := range map[string]string{
		`{"preset":"photo","mean":[123,116,103]}`: "do not go with the model's scale of 0.003922",
		`{"preset":"photo","crop_pct":0.9}`:       `crop_pct has no effect with resize "stretch"`,
	} {
		_, _, err := resolve(hub("ViTForImageClassification", "", vit), texts{KeyPreprocess: flags}, output("logits", -1, 2))
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %s", flags, err, want)
		}
	}
}

func TestTasks(t *testing.T) {
	flags := texts{KeyPreprocess: `{"preset":"photo","width":8,"height":8}`}
	labeled := texts{KeyPreprocess: flags[KeyPreprocess], KeyLabels: `["a","b"]`}
	detect := texts{KeyPreprocess: flags[KeyPreprocess], KeyPostprocess: `{"task":"detect"}`}
	logits, tokens, boxes := output("logits", -1, 2), output(tokensOutput, -1, 257, 384), output(boxesOutput, -1, 100, 4)
	type outputs = []oip.TensorMetadata
	for name, tc := range map[string]struct {
		files, flags texts
		outputs      outputs
		want         string // task, output and activation, or part of the error
	}{
		"classifier": {hub("ViTForImageClassification", "", vit), nil, outputs{tokens, logits}, "classify logits auto"},
		"multi-label": {
			hub("ViTForImageClassification", `"problem_type":"multi_label_classification",`, vit), nil,
			outputs{logits},
			"classify logits sigmoid",
		},
		"regression": {
			hub("ViTForImageClassification", `"problem_type":"regression",`, vit), nil, outputs{logits}, "classify logits none",
		},
		"DINOv2": {hub("Dinov2Model", "", vit), nil, outputs{tokens}, "embed last_hidden_state"},
		"CLIP": {
			hub("CLIPVisionModelWithProjection", "", vit), nil,
			outputs{tokens, output("image_embeds", -1, 9)},
			"embed image_embeds",
		},
		"ResNet's features": {
			hub("ResNetModel", "", vit), nil, outputs{output("pooler_output", -1, 9, 1, 1)}, "embed pooler_output",
		},
		"embedding by flags": {nil, flags, outputs{tokens, output("pooler_output", -1, 384)}, "embed pooler_output"},
		"DETR by flags":      {nil, labeled, outputs{boxes, output("logits", -1, 100, 3)}, "detect logits softmax"},
		"RT-DETR by flags":   {nil, labeled, outputs{output("logits", -1, 100, 2), boxes}, "detect logits sigmoid"},

		"DETR without labels": {nil, flags, outputs{output("logits", -1, 100, 3), boxes}, `means "no object"`},
		"DETR's logits alone": {nil, detect, outputs{output("logits", -1, 100, 92)}, "set --detector"},
		"tokens alone":        {nil, flags, outputs{tokens}, `cannot tell which output holds the result of task "embed"`},
		"two candidates":      {nil, flags, outputs{output("a", -1, 5), output("b", -1, 5)}, "set --task"},
		"a mask":              {nil, flags, outputs{output("logits", -1, 2, 8, 8)}, "expected shape [N, classes]"},
		"a single score":      {nil, flags, outputs{output("y", -1, 1)}, "set --activation to sigmoid or none"},
		"depths of the example's size": {
			hub("DPTForDepthEstimation", `"model_type":"dpt",`,
				`{"image_processor_type":"DPTImageProcessor","keep_aspect_ratio":true}`),
			nil,
			outputs{output("predicted_depth", -1, 518, 686)},
			"has the shape [-1 518 686] for every input",
		},
		"timm without its head": {
			texts{hubConfig: `{"num_classes":1000,"pretrained_cfg":{"input_size":[3,8,8],"mean":[0],"std":[1]}}`},
			nil,
			outputs{output("y", -1, 512)},
			"the model has 512 classes, got 1000 labels",
		},
	} {
		t.Run(name, func(t *testing.T) {
			r, got, err := resolve(tc.files, tc.flags, tc.outputs...)
			if err != nil {
				got = err.Error()
			} else if r != nil {
				got = r.Postprocess.Task + " " + r.Postprocess.Output + " " + string(r.Postprocess.Activation)
			}
			if !strings.Contains(got, tc.want) {
				t.Errorf("got %q, want %q", got, tc.want)
			}
		})
	}
}

// TestRefusals checks that files that are not understood keep the model from taking images, but not from loading.
func TestRefusals(t *testing.T) {
	classifier := func(processor string) texts { return hub("ViTForImageClassification", "", processor) }
	with := func(class, keys string) texts {
		return classifier(`{"image_processor_type":"` + class + `ImageProcessor"` + keys + "}")
	}
	for want, files := range map[string]texts{
		"Siglip2ImageProcessor is not supported, only":            with("Siglip2", ""),
		`the processor of model type "" is not supported`:         classifier(`{"size":224}`),
		"ViTImageProcessor is not supported with do_resize off":   with("ViT", `,"do_resize":false`),
		"DetrImageProcessor is not supported with pad_size":       with("Detr", `,"pad_size":{"height":9,"width":9}`),
		"a crop_size of 256×256 after resizing to 224×224":        with("MobileViT", ""),
		"this combination of size, do_center_crop and crop_size":  with("CLIP", `,"do_center_crop":false`),
		"resample: expected 0 to 5, got 6":                        with("ViT", `,"resample":6`),
		"preprocessor_config.json: unexpected end of JSON input":  classifier("{"),
		"preprocessor_config.json is missing":                     {hubConfig: classifier("")[hubConfig]},
		"the outputs of ZoeDepthForDepthEstimation are not":       hub("ZoeDepthForDepthEstimation", "", vit),
		"the outputs of OwlViTForObjectDetection are not support": hub("OwlViTForObjectDetection", "", vit),
		`timm's crop_mode "border" is not supported`: {
			hubConfig: `{"pretrained_cfg":{"input_size":[3,8,8],"mean":[0],"std":[1],"crop_mode":"border"}}`,
		},
	} {
		t.Run(want, func(t *testing.T) {
			r, got, err := resolve(files, nil, output("logits", -1, 2))
			if r != nil || err != nil || !strings.Contains(got, want) {
				t.Errorf("got %+v, refusal %q, error %v", r, got, err)
			}
			partial := texts{KeyPreprocess: `{"preset":"photo","width":8,"height":8}`}
			if _, _, err := resolve(files, partial, output("logits", -1, 2)); err == nil {
				t.Error("with one flag: got no error")
			}
			complete := texts{
				KeyPreprocess:  `{"preset":"photo","width":8,"height":8,"mean":[0],"std":[1],"resize":"crop"}`,
				KeyPostprocess: `{"task":"classify"}`,
			}
			if r, _, err := resolve(files, complete, output("logits", -1, 2)); r == nil {
				t.Errorf("with all flags: got no settings, %v", err)
			}
		})
	}
}

func TestOtherModelsHaveNoSettings(t *testing.T) {
	for name, files := range map[string]texts{
		"no files":     nil,
		"text":         {hubConfig: `{"architectures":["BertModel"]}`},
		"speech":       hub("WhisperModel", "", `{"feature_extractor_type":"WhisperFeatureExtractor","feature_size":80}`),
		"foreign file": {hubConfig: `[1]`},
	} {
		if r, refusal, err := resolve(files, nil, output("y", -1, 2)); r != nil || refusal != "" || err != nil {
			t.Errorf("%s: got %+v, refusal %q, error %v", name, r, refusal, err)
		}
	}
}

func TestPixelMask(t *testing.T) {
	for _, tc := range []struct{ declared, want []int64 }{
		{[]int64{-1, -1, -1}, []int64{1, 6, 8}}, {[]int64{-1, 64, 64}, []int64{1, 64, 64}},
	} {
		r, err := Parse(oip.ModelMetadata{
			Inputs:  []oip.TensorMetadata{{Name: maskInput, Datatype: oip.INT64, Shape: tc.declared}, output("x", 1, 3, 6, 8)},
			Outputs: []oip.TensorMetadata{output("y", 1, 2)}, Properties: texts{KeyPreprocess: "{}"},
		})
		if err != nil {
			t.Fatal(err)
		}
		mask := r.WarmUp()[1]
		if last := len(mask.Data)/8 - 1; mask.Check() != nil || mask.ElementText(last) != "1" {
			t.Errorf("got an invalid mask, or one that hides pixels: %v", mask.Check())
		}
		if !reflect.DeepEqual(mask.Shape, tc.want) {
			t.Errorf("got shape %v, want %v", mask.Shape, tc.want)
		}
	}
}

func TestDroppedSettings(t *testing.T) {
	old := map[string]string{KeyLabels: `["a"]`, KeyPreprocess: `{"preset":"photo","resize":"stretch","mean":[0]}`}
	for want, successor := range map[string]map[string]string{
		"labels resize": {KeyPreprocess: `{"mean":[1],"std":[1]}`},
		"":              {KeyLabels: `["b"]`, KeyPreprocess: `{"resize":"crop","mean":[1]}`},
	} {
		if got := strings.Join(DroppedSettings(old, successor), " "); got != want {
			t.Errorf("got %q for %v, want %q", got, successor, want)
		}
	}
}
