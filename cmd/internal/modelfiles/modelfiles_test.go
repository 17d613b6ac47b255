package modelfiles

import (
	"io"
	"maps"
	"os"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/rxvision/rxvision/internal/inference/vision"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestFind(t *testing.T) {
	t.Chdir(t.TempDir())
	rxtest.Must(t, os.CopyFS(".", fstest.MapFS{
		"out/net.v2.onnx": {}, "out/other.onnx": {}, "bert/onnx/model.onnx": {}, "triton/1/model.onnx": {},
	}))
	cmd := new(cobra.Command)
	cmd.SetErr(io.Discard)

	for address, want := range map[string]Source{
		"out/net.v2.onnx": {File: "out/net.v2.onnx", Dir: "out", Name: "net.v2"},
		"bert/":           {File: "bert/onnx/model.onnx", Dir: "bert/onnx", Name: "bert"},
		"triton":          {Dir: "triton"},
	} {
		t.Run(address, func(t *testing.T) {
			got, err := Find(cmd, address)
			rxtest.Must(t, err)
			if got != want {
				t.Errorf("got %+v, want %+v", got, want)
			}
		})
	}
	for address, want := range map[string]string{
		"out":                "it has 2 ONNX files",
		"s3://bucket/m.onnx": "expected a file, a directory or hf://ORG/MODEL",
	} {
		t.Run(address, func(t *testing.T) {
			if _, err := Find(cmd, address); err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("got %v, want an error with %q", err, want)
			}
		})
	}
}

// parameters returns the parameters for a line of image flags.
func parameters(t *testing.T, line string) (map[string]string, error) {
	t.Helper()
	var images ImageFlags
	flags := pflag.NewFlagSet("", pflag.ContinueOnError)
	images.Add(flags)
	rxtest.Must(t, flags.Parse(strings.Fields(line)))
	return images.Parameters()
}

func TestImageParameters(t *testing.T) {
	t.Chdir(t.TempDir())
	rxtest.Must(t, os.WriteFile("windows.txt", []byte("\uFEFFcat\r\nhot dog\r\n"), 0o600))
	rxtest.Must(t, os.WriteFile("labels.json", []byte(` ["cat", "hot dog"]`), 0o600))

	for line, want := range map[string]map[string]string{
		"":                     nil,
		"--image-size 224":     {vision.KeyPreprocess: `{"height":224,"preset":"photo","width":224}`},
		"--image-size 640x480": {vision.KeyPreprocess: `{"height":480,"preset":"photo","width":640}`},
		"--mean 0.1,0.2,0.3 --crop-pct 0.9 --channel-order bgr": {
			vision.KeyPreprocess: `{"crop_pct":0.9,"mean":[0.1,0.2,0.3],"order":"BGR","preset":"photo"}`,
		},
		"--task embed":            {vision.KeyPreprocess: `{"preset":"photo"}`, vision.KeyPostprocess: `{"task":"embed"}`},
		"--threshold 0 --top-k 3": {vision.KeyPostprocess: `{"threshold":0,"top_k":3}`},
		"--labels windows.txt":    {vision.KeyLabels: `["cat","hot dog"]`},
		"--labels labels.json":    {vision.KeyLabels: `["cat","hot dog"]`},
	} {
		t.Run(line, func(t *testing.T) {
			got, err := parameters(t, line)
			rxtest.Must(t, err)
			if !maps.Equal(got, want) {
				t.Errorf("got %v, want %v", got, want)
			}
		})
	}
}

func TestImageFlagsReportAllErrors(t *testing.T) {
	_, err := parameters(t, "--mean 1,x --std 1,0,1 --image-size 0x5 --labels /none --resize fill --crop-pct 2 "+
		"--scale NaN --task find --layout HWC --channel-order RBG")

	want := `--mean: expected comma-separated numbers, got "1,x"
--scale: expected a number, got "NaN"
--image-size: expected WIDTHxHEIGHT or one number of pixels, got "0x5"
--labels: open /none: no such file or directory
--task: expected classify, detect, segment, pose, obb, semantic, depth, zero-shot or embed, got "find"
--channel-order: expected RGB or BGR, got "RBG"
--layout: expected NCHW, NHWC or CHW, got "HWC"
--resize: expected stretch, crop, squash, pad, fit, scale or none, got "fill"
--crop-pct: expected a number from 0.01 to 1, got 2
--std: expected numbers above 0, got [1 0 1]`
	if err == nil || err.Error() != want {
		t.Errorf("got\n%v\nwant\n%s", err, want)
	}
}

// TestEmptyFirstLabel checks that the line is not dropped, which would give each class the name of the next.
func TestEmptyFirstLabel(t *testing.T) {
	t.Chdir(t.TempDir())
	rxtest.Must(t, os.WriteFile("labels.txt", []byte("\ncat\n\n"), 0o600))
	if _, err := parameters(t, "--labels labels.txt"); err == nil || !strings.Contains(err.Error(), "label 0 is empty") {
		t.Errorf("got %v, want a refusal of label 0", err)
	}
}

// TestLabelsAsObject checks that the lines of a file such as ImageFolder's class_to_idx do not become names.
func TestLabelsAsObject(t *testing.T) {
	t.Chdir(t.TempDir())
	rxtest.Must(t, os.WriteFile("classes.json", []byte("{\"cat\": 0,\n\"dog\": 1}\n"), 0o600))
	if _, err := parameters(t, "--labels classes.json"); err == nil || !strings.Contains(err.Error(), "JSON object") {
		t.Errorf("got %v, want a refusal of the JSON object", err)
	}
}
