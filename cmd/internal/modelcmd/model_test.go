package modelcmd

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/rxvision/rxvision/client/apitype"
	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/cmd/internal/cmdtest"
	"github.com/rxvision/rxvision/internal/cli"
	"github.com/rxvision/rxvision/internal/rxtest"
)

func TestRefusedBeforeAnyRequest(t *testing.T) {
	for line, want := range map[string]string{
		"deploy m.onnx":                               "run `rxvision model deploy NAME m.onnx`",
		"deploy hf://org/m":                           "run `rxvision model deploy NAME hf://org/m`",
		"deploy m:3 m.onnx":                           "expected a version or a path",
		"deploy a/b/c":                                `invalid model name "a/b/c"`,
		"deploy m --mean 0.5":                         "add the path of the model",
		"deploy m --slots 2 -- --seed 1":              "can get --slots, the arguments after --: add the path",
		"deploy m --include a":                        "--exclude: add the path",
		"push m m.onnx --context 9":                   "goes to the ONNX worker: remove --context",
		"push m model.go --files --slots 2":           "is stored as files: remove --slots",
		"push m model.go --files -- app":              "--files stores a version without a server",
		"push m model.go --mean 0.5 -- app":           "remove the flags for images",
		"push m model.go --trial model.go -- app":     "use PATH=FILE",
		"push m job/a/b --job c":                      "is its run",
		"alias m production 0":                        `version "0": want a positive integer`,
		"push m m.onnx --features x":                  `--features: expected INPUT=VIEW:FEATURE,...`,
		"push m m.onnx --features x=a --features x=b": `once for each input, got "x=b"`,
	} {
		t.Run(line, func(t *testing.T) {
			code, out := cmdtest.RunCombined(t, New, strings.Fields("model "+line+" --address 127.0.0.1:1")...)
			if code != cli.ExitError || !strings.Contains(out, want) {
				t.Errorf("got exit code %d with %q, want an error with %q", code, out, want)
			}
		})
	}
}

func TestAddFeatureOrder(t *testing.T) {
	got, err := addFeatureOrder(map[string]string{"other": "kept"}, []string{"y=v:b, v:a", "x=w:c"})
	rxtest.Must(t, err)

	want := map[string]string{"other": "kept", cluster.FeaturesProperty: `{"x":["w:c"],"y":["v:b","v:a"]}`}
	if !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestZeroRequest(t *testing.T) {
	for _, tc := range []struct {
		name, datatype string
		shape          []int64
		want           string
	}{
		{"dynamic batch", "FP32", []int64{-1, 2}, `{"inputs":[{"data":[0,0],"datatype":"FP32","name":"x","shape":[1,2]}]}`},
		{"scalar", "BOOL", nil, `{"inputs":[{"data":[false],"datatype":"BOOL","name":"x","shape":[]}]}`},
		{"text", "BYTES", []int64{1}, `{"inputs":[{"data":[""],"datatype":"BYTES","name":"x","shape":[1]}]}`},
		{"too long", "FP32", []int64{5, 13}, ""},
		{"overflow", "FP32", []int64{4, 1 << 62}, ""},
	} {
		t.Run(tc.name, func(t *testing.T) {
			if got := zeroRequest([]cluster.TensorSpec{{Name: "x", Datatype: tc.datatype, Shape: tc.shape}}); got != tc.want {
				t.Errorf("got %s, want %s", got, tc.want)
			}
		})
	}
}

func TestFindFolder(t *testing.T) {
	t.Chdir(t.TempDir())
	content := &fstest.MapFile{Data: []byte("abc")}
	digest := fmt.Sprintf("sha256:%x", sha256.Sum256(content.Data))
	rxtest.Must(t, os.CopyFS(".", fstest.MapFS{
		"llm/q4.gguf": content, "llm/q8.gguf": content, "llm/.env": content,
		"parts/a-00001-of-00002.gguf": content, "parts/a-00002-of-00002.gguf": content,
		"parts/b-00001-of-00002.gguf": content,
		"both/model.onnx":             content, "both/model.safetensors": content,
	}))

	for line, names := range map[string][]string{
		"llm":               {"q4.gguf", "q8.gguf"},
		"llm/q8.gguf":       {"q8.gguf"},
		"llm --exclude q8*": {"q4.gguf"},
		"both":              nil, // left to the ONNX worker
		"both --files":      {"model.onnx", "model.safetensors"},

		"parts/a-00001-of-00002.gguf": {"a-00001-of-00002.gguf", "a-00002-of-00002.gguf"},
	} {
		t.Run(line, func(t *testing.T) {
			var sent apitype.Folder
			server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				_ = json.NewDecoder(r.Body).Decode(&sent) // an ONNX file is no JSON
				http.Error(w, "received", http.StatusBadRequest)
			}))
			_, out := cmdtest.RunCombined(t, New, strings.Fields("model push m "+line+" --address "+server.URL)...)
			server.Close()
			if !strings.Contains(out, "received") {
				t.Fatalf("got %q, want the server's answer", out)
			}

			got := sent.Files
			var want []cluster.ModelFile
			for _, name := range names {
				want = append(want, cluster.ModelFile{Path: name, Size: 3, Digest: digest})
			}
			if !slices.Equal(got, want) {
				t.Errorf("got %v, want %v", got, want)
			}
		})
	}
}

func TestCurlArguments(t *testing.T) {
	trial := func(path, body string) *cluster.TrialRequest {
		return &cluster.TrialRequest{Path: path, ContentType: "t", Body: []byte(body)}
	}
	for want, p := range map[string]cluster.ModelProgram{
		`G/v1/models/m/http/a -H 'Content-Type: t' --data-binary '[1,2]'`: {Protocol: "http", Trial: trial("/a", "[1,\n2]")},

		`'{"model":"m"}'`:          {Protocol: "openai", Trial: trial("/v1/completions", `{"model": "{name}"}`)},
		"-F model=m":               {Protocol: "openai", Trial: trial("/v1/audio/transcriptions", "")},
		"GET G/v1/models/m/http/a": {Protocol: "http", Paths: "GET /a"},
		"/http/PATH -H":            {Protocol: "http", Paths: "GET /*, POST /*"},
		"G/v2/models/m/infer":      {Protocol: "oip"},
	} {
		if got := curlArguments("G", "m", &p); !strings.Contains(got, want) {
			t.Errorf("got %s, want %s in it", got, want)
		}
	}
}
