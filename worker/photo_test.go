package worker

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/inference/modelconfig"
	"github.com/rxvision/rxvision/internal/inference/oip"
	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// meanColor starts a worker with a model whose output is the mean of each channel. The files lie beside the model.
func meanColor(t *testing.T, output string, files map[string]string, change func(*Config)) *testWorker {
	path := onnxtest.Model{
		Nodes: []onnxtest.Node{
			{Op: "GlobalAveragePool", Inputs: []string{"x"}, Outputs: []string{"a"}},
			{Op: "Flatten", Inputs: []string{"a"}, Outputs: []string{output}},
		},
		Inputs:  []onnxtest.Value{{Name: "x", Elem: onnxtest.Float, Dims: []int64{-1, 3, -1, -1}}},
		Outputs: []onnxtest.Value{{Name: output, Elem: onnxtest.Float, Dims: []int64{-1, 3}}},
	}.Write(t)
	for name, text := range files {
		rxtest.Must(t, os.WriteFile(filepath.Join(filepath.Dir(path), name), []byte(text), 0o600))
	}
	return start(t, path, change)
}

// magenta is a GIF file with one pixel of that color.
const magenta = "GIF89a\x01\x00\x01\x00\x80\x00\x00\xff\x00\xff\x00\x00\x00" +
	",\x00\x00\x00\x00\x01\x00\x01\x00\x00\x02\x02D\x01\x00;"

// TestDecodedImagesCount checks that a pipeline's images count toward the memory limit for as long as they are in use.
func TestDecodedImagesCount(t *testing.T) {
	file, err := os.ReadFile("../internal/inference/photo/testdata/landscape.jpg") // 80 kB of pixels
	rxtest.Must(t, err)
	r := newRepository(&Config{Library: onnxtest.Library(t), BodyMemory: 100_000}, testLog(t), new(collector), open)
	defer r.closeAll()
	config, err := modelconfig.ParseText([]byte(`platform: "ensemble"
		input { name: "file" data_type: TYPE_STRING dims: [1] }
		output { name: "pixels" data_type: TYPE_UINT8 dims: [-1, -1, -1, 3] }
		ensemble_scheduling { step { model_name: "builtin:decode"
			input_map { key: "image" value: "file" } output_map { key: "pixels" value: "pixels" } } }`))
	rxtest.Must(t, err)
	rxtest.Must(t, r.serve(t.Context(), []Model{{Name: "m", Config: config}}))
	_, m, err := r.find("m", "")
	rxtest.Must(t, err)
	defer m.life.RUnlock()
	inputs := []oip.Tensor{oip.FromStrings("file", []int64{1}, string(file))}

	first, err := m.runner.Run(t.Context(), inputs, nil)
	rxtest.Must(t, err)
	if err := m.run(t.Context(), inputs); oip.StatusOf(err) != 429 {
		t.Errorf("while the first image is in use: got %v, want status 429", err)
	}
	first.Release()
	rxtest.Must(t, m.run(t.Context(), inputs))
	if used := r.bodies.used.Load(); used != 0 {
		t.Errorf("%d bytes are still reserved", used)
	}
}

func TestTensorsOfAPhoto(t *testing.T) {
	w := meanColor(t, "logits", map[string]string{
		"config.json": `{"pretrained_cfg": {"input_size": [3, 1, 1], "mean": [0, 0, 0.5], "std": [1, 1, 1]}}`,
	}, nil)
	got, err := w.Client.Infer(t.Context(), "m", "", &oip.Request{
		Inputs:  []oip.Tensor{oip.FromStrings(vision.ImageInput, []int64{1}, magenta)},
		Outputs: []oip.Output{{Name: vision.TensorsOutput}},
	}, true)
	rxtest.Must(t, err)
	values, _ := got.Outputs[0].Float32s()
	if got.Outputs[0].Name != "x" || fmt.Sprintf("%.2f", values) != "[1.00 0.00 0.50]" {
		t.Errorf("got %s %v, want the normalized pixel in x", got.Outputs[0].Name, values)
	}
	if _, _, body := send(t, w.Client, "GET", "/v2/models/m", ""); !strings.Contains(body, `_photo_task":"classify"`) {
		t.Errorf("the metadata lacks the task: %s", body)
	}
}

// TestProbabilitiesAreConvertedOnce uses the logits 0.2, 0.8 and 0, which look like probabilities.
func TestProbabilitiesAreConvertedOnce(t *testing.T) {
	for last, want := range map[string]string{"Identity": "0.500", "Softmax": "0.500", "Sigmoid": "0.689"} {
		path := onnxtest.Model{
			Nodes: []onnxtest.Node{
				{Op: last, Inputs: []string{"w"}, Outputs: []string{"a"}},
				{Op: "Flatten", Inputs: []string{"a"}, Outputs: []string{"y"}},
			},
			Inputs:  []onnxtest.Value{{Name: "x", Elem: onnxtest.Float, Dims: []int64{1, 3, 2, 2}}},
			Outputs: []onnxtest.Value{{Name: "y", Elem: onnxtest.Float, Dims: []int64{1, 3}}},
			Initializers: []onnxtest.Tensor{
				{Name: "w", Elem: onnxtest.Float, Dims: []int64{1, 3}, Raw: raw([]float32{0.2, 0.8, 0})},
			},
			Metadata: [][2]string{{vision.KeyPreprocess, `{"preset":"photo"}`}},
		}.Write(t)
		_, _, body := send(t, start(t, path, nil).Client, "POST", "/v1/models/m/classify?top_k=1", magenta)
		if !strings.Contains(body, `"probability":`+want) {
			t.Errorf("after %s: got %s, want probability %s", last, body, want)
		}
	}
}

func TestImageRoutes(t *testing.T) {
	vit := `{"image_processor_type":"ViTImageProcessor","size":4}`
	classifier := meanColor(t, "logits", map[string]string{
		"preprocessor_config.json": vit,
		"config.json": `{"architectures":["ViTForImageClassification"],"problem_type":"regression",` +
			`"id2label":{"0":"red","1":"green","2":"blue"}}`,
	}, nil)
	embedder := meanColor(t, "pooler_output", map[string]string{"preprocessor_config.json": vit}, nil)
	refused := meanColor(t, "y", map[string]string{
		"preprocessor_config.json": `{"image_processor_type":"ViTImageProcessor","do_resize":false}`,
	}, nil)
	small := meanColor(t, "y", map[string]string{"preprocessor_config.json": strings.Replace(vit, "4", "256", 1)},
		func(c *Config) { c.MaxBody = 1 << 10 })
	text := start(t, onnxtest.Identity(onnxtest.String, []int64{-1}).Write(t), nil)
	for _, tc := range []struct {
		worker     *testWorker
		path, body string
		status     int
		want       string
	}{
		{
			classifier, "/v1/models/m/classify?threshold=0.5", magenta, 200,
			`{"model":"m","version":3,"classes":[{"label":"red","probability":1,"index":0},` +
				`{"label":"blue","probability":1,"index":2}]}`,
		},
		{embedder, "/v1/models/m/versions/3/embed", magenta, 200, `{"model":"m","version":3,"embedding":[1,-1,1]}`},
		{classifier, "/v1/models/m/classify", "text", 415, "expected a JPEG"},
		{classifier, "/v1/models/classify", magenta, 405, "expected method GET"},
		{small, "/v1/models/m/classify", magenta, 429, "request memory limit reached"},
		{
			embedder, "/v1/models/m/classify", magenta, 422,
			`the task of model \"m\" is embed, not classify: use /v1/models/m/embed`,
		},
		{
			refused, "/v1/models/m/classify", magenta, 422,
			`model \"m\" takes tensors, but no images: preprocessor_config.json: ViTImageProcessor is not supported with`,
		},
		{
			meanColor(t, "y", nil, nil), "/v1/models/m/detect", magenta, 422,
			`model \"m\" takes no images: push or serve it with --image-size, --mean, --std, --resize and --labels set to ` +
				`the values used in training`,
		},
		{
			text, "/v1/models/m/classify", magenta, 422,
			`model \"m\" takes raw files and has no image settings: send the file to /v2/models/m/infer with the header ` +
				`Inference-Header-Content-Length: 0`,
		},
	} {
		status, _, body := send(t, tc.worker.Client, "POST", tc.path, tc.body)
		if status != tc.status || !strings.Contains(body, tc.want) {
			t.Errorf("%s: got %d %s\nwant %d %s", tc.path, status, body, tc.status, tc.want)
		}
	}

	t.Run("as a tensor", func(t *testing.T) {
		infer := func(output string, files ...string) (*oip.Response, error) {
			return classifier.Infer(t.Context(), "m", "", &oip.Request{
				Parameters: map[string]any{"top_k": int64(1)}, Outputs: []oip.Output{{Name: output}},
				Inputs: []oip.Tensor{oip.FromStrings(vision.ImageInput, []int64{int64(len(files))}, files...)},
			}, true)
		}
		got, err := infer("label", magenta)
		rxtest.Must(t, err)
		if len(got.Outputs) != 1 || string(got.Outputs[0].Data[4:]) != "red" {
			t.Errorf("got %+v, want the label red", got.Outputs)
		}
		_, err = infer("label", magenta, magenta)
		if want := `input "rxvision.image": expected one file, as BYTES of shape [1], got BYTES [2]`; err == nil ||
			!strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %s", err, want)
		}
		_, err = infer("logits", magenta)
		want := `output "logits": with input "rxvision.image", the outputs are ["label" "probability" "index"], ` +
			`without classification`
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %s", err, want)
		}
	})
}

// brightnessDetector starts an export of Ultralytics with nms=True. Its one object has the photo's mean as its score.
func brightnessDetector(t *testing.T, rows int64) *testWorker {
	return start(t, onnxtest.Model{
		Nodes: []onnxtest.Node{
			{Op: "GlobalAveragePool", Inputs: []string{"images"}, Outputs: []string{"mean"}},
			{Op: "Reshape", Inputs: []string{"mean", "shape"}, Outputs: []string{"color"}},
			{Op: "MatMul", Inputs: []string{"color", "weights"}, Outputs: []string{"output0"}},
		},
		Initializers: []onnxtest.Tensor{
			{Name: "shape", Elem: onnxtest.Int64, Dims: []int64{3}, Raw: raw([]int64{-1, 1, 3})},
			{Name: "weights", Elem: onnxtest.Float, Dims: []int64{3, 6}, Raw: raw([]float32{2: 1, 3: 4, 4: 0.5, 17: 0})},
		},
		Inputs:  []onnxtest.Value{{Name: "images", Elem: onnxtest.Float, Dims: []int64{rows, 3, 4, 4}}},
		Outputs: []onnxtest.Value{{Name: "output0", Elem: onnxtest.Float, Dims: []int64{rows, 1, 6}}},
		Metadata: [][2]string{
			{"names", "['a']"}, {"stride", "32"}, {"task", "detect"}, {"args", "{'nms': True}"}, {"batch", "2"},
		},
	}.Write(t), nil)
}

func TestFixedBatchIsFilled(t *testing.T) {
	_, _, got := send(t, brightnessDetector(t, 2).Client, "POST", "/v1/models/m/detect", magenta)
	want := `"classes":[{"label":"a","probability":0.5,"index":0,"box":[0,0,0.25,1]}],"truncated":true`
	if !strings.Contains(got, want) {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestRowsBeyondTheExportsBatch(t *testing.T) {
	pixels := oip.FromFloat32("images", []int64{3, 3, 4, 4}, make([]float32, 144))
	_, err := brightnessDetector(t, -1).Infer(t.Context(), "m", "", &oip.Request{Inputs: []oip.Tensor{pixels}}, true)
	want := "got 3 rows, but an export with nms=True finds nothing after the first 2: send fewer, or export it with a " +
		"larger batch"
	if err == nil || !strings.Contains(err.Error(), want) {
		t.Errorf("got %v, want %s", err, want)
	}
}

func TestTorchvisionDetector(t *testing.T) {
	path := onnxtest.Model{
		Nodes: []onnxtest.Node{
			{Op: "Identity", Inputs: []string{"b"}, Outputs: []string{"boxes"}},
			{Op: "Identity", Inputs: []string{"s"}, Outputs: []string{"labels"}}, // as RetinaNet is often exported
			{Op: "Identity", Inputs: []string{"l"}, Outputs: []string{"scores"}},
		},
		Initializers: []onnxtest.Tensor{
			{Name: "b", Elem: onnxtest.Float, Dims: []int64{1, 4}, Raw: raw([]float32{0, 0.25, 0.5, 1})},
			{Name: "s", Elem: onnxtest.Float, Dims: []int64{1}, Raw: raw(float32(0.125))},
			{Name: "l", Elem: onnxtest.Int64, Dims: []int64{1}, Raw: raw(int64(7))},
		},
		Inputs: []onnxtest.Value{{Name: "x", Elem: onnxtest.Float, Dims: []int64{3, -1, -1}}},
		Outputs: []onnxtest.Value{
			{Name: "boxes", Elem: onnxtest.Float, Dims: []int64{-1, 4}},
			{Name: "labels", Elem: onnxtest.Float, Dims: []int64{-1}},
			{Name: "scores", Elem: onnxtest.Int64, Dims: []int64{-1}},
		},
		Metadata: [][2]string{
			{vision.KeyPreprocess, `{"preset":"photo"}`}, {vision.KeyPostprocess, `{"detector":"torchvision"}`},
		},
	}.Write(t)
	_, _, got := send(t, start(t, path, nil).Client, "POST", "/v1/models/m/detect", magenta)
	if want := `[{"label":"7","probability":0.125,"index":7,"box":[0,0.25,0.5,1]}]`; !strings.Contains(got, want) {
		t.Errorf("got %s, want %s", got, want)
	}
}
