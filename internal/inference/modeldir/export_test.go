package modeldir

import (
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/internal/rxtest"
	"github.com/rxvision/rxvision/worker/ort/onnxtest"
)

// folder writes files into a new directory. An ONNX file refers to the weights file that its content names, if any.
// Content that starts with "->" is the target of a link.
func folder(t *testing.T, files map[string]string) string {
	t.Helper()
	dir := t.TempDir()
	for name, content := range files {
		file := filepath.Join(dir, name)
		rxtest.Must(t, os.MkdirAll(filepath.Dir(file), 0o700))
		if target, isLink := strings.CutPrefix(content, "->"); isLink {
			rxtest.Must(t, os.Symlink(target, file))
			continue
		}
		if filepath.Ext(name) == ".onnx" {
			content = string(onnxtest.Model{Initializers: []onnxtest.Tensor{{External: content}}}.Bytes())
		}
		rxtest.Must(t, os.WriteFile(file, []byte(content), 0o600))
	}
	return dir
}

// pushed describes the files that a push of root/from uploads, or its error.
func pushed(root, from string) string {
	var files map[string]string
	file, err := Locate(filepath.Join(root, from))
	if err == nil && file != "" {
		files, err = Files(file)
	} else if err == nil {
		var all []Model
		all, err = Read(filepath.Join(root, from))
		files = all[0].Files
	}
	if err != nil {
		return strings.ReplaceAll(err.Error(), root, "DIR")
	}

	var parts []string
	for _, name := range slices.Sorted(maps.Keys(files)) {
		parts = append(parts, name+"="+strings.TrimPrefix(files[name], root+"/"))
	}
	return strings.Join(parts, " ")
}

type folderCase struct {
	name, from string
	files      map[string]string
	want       string
}

func runFolderCases(t *testing.T, cases []folderCase) {
	for _, tc := range cases {
		t.Run(tc.name, func(t *testing.T) {
			if got := pushed(folder(t, tc.files), tc.from); got != tc.want {
				t.Errorf("got  %s\nwant %s", got, tc.want)
			}
		})
	}
}

func TestFolders(t *testing.T) {
	variants := map[string]string{
		"config.json": "", "preprocessor_config.json": "", "onnx/config.json": "", "model.safetensors": "",
		"onnx/model.onnx": "", "onnx/model_fp16.onnx": "half", "onnx/half": "",
	}
	const settings = "1/preprocessor_config.json=preprocessor_config.json"
	runFolderCases(t, []folderCase{
		{
			"file", "net.onnx",
			map[string]string{"net.onnx": "w/x", "w/x": "", "other": "", "test_data_set_0/input_0.pb": ""},
			"1/model.onnx=net.onnx 1/test_data_set_0/input_0.pb=test_data_set_0/input_0.pb 1/w/x=w/x",
		},
		{"Hugging Face", "", variants, "1/config.json=onnx/config.json 1/model.onnx=onnx/model.onnx " + settings},
		{
			"variant", "onnx/model_fp16.onnx", variants,
			"1/config.json=onnx/config.json 1/half=onnx/half 1/model.onnx=onnx/model_fp16.onnx " + settings,
		},
		{
			"another folder's settings", "m",
			map[string]string{"config.json": "", "m/a.onnx": "", "m/._a.onnx": "", "m/2024/log": ""},
			"1/model.onnx=m/a.onnx",
		},
		{
			"no obvious choice", "",
			map[string]string{"onnx/decoder.onnx": "", "onnx/encoder.onnx": ""},
			`DIR: it has 2 ONNX files and none is named model.onnx: add one to the path, ` +
				`such as one of ["onnx/decoder.onnx" "onnx/encoder.onnx"]`,
		},
		{
			"missing weights", "",
			map[string]string{"model.onnx": "w"},
			`DIR/model.onnx needs the weights file "w": copy it from the export into DIR`,
		},
		{
			"MLflow", "",
			map[string]string{"MLmodel": "flavors: {onnx: {data: b.onnx}}", "a.onnx": "", "b.onnx": ""},
			"1/model.onnx=b.onnx",
		},
		{
			"MLflow without ONNX", "",
			map[string]string{"MLmodel": "flavors: {sklearn: {}}"},
			`DIR: MLmodel has the flavors ["sklearn"], but not onnx: serve it with ` + "`rxvision model deploy`",
		},
		{
			"MLflow leads out", "m",
			map[string]string{"m/MLmodel": "flavors: {onnx: {data: ../a.onnx}}", "a.onnx": ""},
			`DIR/m: MLmodel: expected a file in the folder, got "../a.onnx"`,
		},
		{
			"Triton", "",
			map[string]string{"2/model.onnx": "", "2/processor_config.json": "", "config.json": ""},
			"1/config.json=config.json 1/model.onnx=2/model.onnx 1/processor_config.json=2/processor_config.json " +
				"config.json=config.json",
		},
	})
}

func TestLinks(t *testing.T) {
	const outside = " is a link to DIR/marker, outside the model's folder: replace the link with a copy"
	const snapshot = "models--org--m/snapshots/1a"
	runFolderCases(t, []folderCase{
		{"weights", "m", map[string]string{"m/a.onnx": "w", "m/w": "->../marker", "marker": ""}, "DIR/m/w" + outside},
		{
			"directory", "m",
			map[string]string{"m/a.onnx": "d/marker", "m/d": "->..", "marker": ""},
			"DIR/m/d/marker" + outside,
		},
		{
			"settings", "m",
			map[string]string{"m/onnx/a.onnx": "", "m/config.json": "->../marker", "marker": ""},
			"DIR/m/config.json" + outside,
		},
		{"model", "m", map[string]string{"m/a.onnx": "->../marker", "marker": ""}, "DIR/m/a.onnx" + outside},
		{
			"model named by the user", "m/a.onnx",
			map[string]string{"m/a.onnx": "->../b.onnx", "b.onnx": ""},
			"1/model.onnx=m/a.onnx",
		},
		{
			"out of the cache", snapshot,
			map[string]string{snapshot + "/a.onnx": "w", snapshot + "/w": "->../../../marker", "marker": ""},
			"DIR/" + snapshot + "/w" + outside,
		},
		{
			"blobs of the cache", snapshot,
			map[string]string{
				snapshot + "/a.onnx": "->../../blobs/1.onnx", "models--org--m/blobs/1.onnx": "w",
				snapshot + "/w": "->../../blobs/2", "models--org--m/blobs/2": "->../../blobs/ab/2", "blobs/ab/2": "",
			},
			fmt.Sprintf("1/model.onnx=%s/a.onnx 1/w=%[1]s/w", snapshot),
		},
	})
}
