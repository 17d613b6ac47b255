package engine

import (
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"maps"
	"strings"
	"testing"

	"github.com/rxvision/rxvision/cluster"
	"github.com/rxvision/rxvision/internal/inference/route"
)

type (
	folder   map[string]string
	metadata map[string]any
)

func (f folder) with(more folder) folder {
	f = maps.Clone(f)
	maps.Copy(f, more)
	return f
}

func (f folder) source() Source {
	s := Source{Read: func(_ context.Context, path string, read func(io.Reader) error) error {
		return read(strings.NewReader(f[path]))
	}}
	for path, content := range f {
		s.Files = append(s.Files, cluster.ModelFile{Path: path, Size: int64(len(content))})
	}
	return s
}

// gguf returns a header with the sizes of SmolLM2-135M, for which llama.cpp allocates 90 MiB for 4,096 tokens.
func gguf(changes metadata) string {
	all := metadata{
		"general.architecture": "x", "x.block_count": 30, "x.context_length": 8192, "x.embedding_length": 576,
		"x.attention.head_count": 9, "x.attention.head_count_kv": 3, "tokenizer.chat_template": strings.Repeat("t", 5000),
	}
	maps.Copy(all, changes)
	b := []byte("GGUF")
	add := func(values ...any) {
		for _, v := range values {
			b, _ = binary.Append(b, binary.LittleEndian, v)
		}
	}
	add(uint32(3), uint64(0), uint64(len(all)))
	for key, value := range all {
		add(uint64(len(key)), []byte(key))
		switch v := value.(type) {
		case string:
			add(uint32(ggufString), uint64(len(v)), []byte(v))
		case int:
			add(uint32(10), uint64(v))
		case []uint32:
			add(uint32(ggufArray), uint32(4), uint64(len(v)), v)
		}
	}
	return string(b)
}

func args(line string) Options { return Options{Args: strings.Fields(line)} }

// expect checks that the plan or the error, as text, has each of the parts that " … " separates.
func expect(t *testing.T, name string, f folder, o Options, want string) {
	t.Run(name, func(t *testing.T) {
		p, err := Choose(t.Context(), f.source(), o)
		got := fmt.Sprint("error: ", err)
		if p != nil {
			got = fmt.Sprintf("%+v %s", p, p.Program.Trial)
			if _, err := route.ParseServicePaths(p.Program.Paths); (err == nil) != (p.Program.Protocol == "http") {
				t.Errorf("the paths %q do not suit the protocol: %v", p.Program.Paths, err)
			}
		}
		for part := range strings.SplitSeq(want, " … ") {
			if !strings.Contains(got, part) {
				t.Errorf("got %q, want %q in it", got, part)
			}
		}
	})
}

func TestGGUF(t *testing.T) {
	var none Options
	changed := func(m metadata) folder { return folder{"m.gguf": gguf(m), "README.md": ""} }
	one := changed(nil)
	first := folder{"q/m-00001-of-00002.gguf": gguf(nil)}

	expect(t, "defaults", one, none, "--parallel 4 --ctx-size 16384 --cache-ram 96 … 360 MiB for 4 × 4096 … "+
		"=cpu* … Files:[m.gguf] … /v1/chat/completions … MemoryMiB:672 GPUMemoryMiB:0")
	expect(t, "GPU", one, Options{GPUs: 0.5}, "=cuda* … GPUMemoryMiB:1536")
	expect(t, "image", one, Options{Image: "i"}, "Image:i … Added:map[]")
	expect(t, "large cache", changed(metadata{"x.block_count": 150}), none, "for 2 × 4096")
	expect(t, "heads by layer", changed(metadata{"x.attention.head_count_kv": []uint32{0, 3}}), none, "180 MiB for")
	expect(t, "huge numbers", changed(metadata{"x.block_count": -1}), none, "MemoryMiB:1073741824")
	expect(t, "context in arguments", one, args("-c 8192 -np 8 --seed 1"), "180 MiB for 8 × 1024 … off --seed 1]")
	expect(t, "caches in arguments", one, args("--cache_ram=1120"), "--cache-ram 1120 … MemoryMiB:1696")
	expect(t, "type of the cache", one, args("-ctk f32"), "--cache-type-k f32 … 540 MiB for")
	expect(t, "unlimited cache", one, args("-cram -1"), "error: the memory to reserve depends on --cache-ram")
	expect(t, "too many slots", one, args("-np 5000"), "error: --slots")
	expect(t, "port", one, args("--port=1"), "error: rxvision controls --port")
	expect(t, "long context", one, Options{Context: 9000}, "longer than the model's 8192")
	expect(t, "named file", one.with(folder{"a.gguf": ""}), args("--lora a.gguf"), "Files:[a.gguf m.gguf]")
	expect(t, "projector", one.with(folder{"mmproj.gguf": ""}), none, "--mmproj {dir}/mmproj.gguf")
	expect(t, "parts", first.with(folder{"q/m-00002-of-00002.gguf": ""}), none, "{dir}/q/m-00001 … 2-of-00002.gguf]")
	expect(t, "missing part", first, none, `"q/m-00002-of-00002.gguf" is missing`)
	expect(t, "quantizations", first.with(folder{"r.gguf": ""}), none, "--include 'q/m-*'")
	expect(t, "embeddings", changed(metadata{"x.pooling_type": 1}), none, "error: … ONNX")
	expect(t, "adapter", changed(metadata{"general.type": "adapter"}), none, "merge_and_unload")
	expect(t, "cut off", folder{"m.gguf": gguf(nil)[:99]}, none, "not a whole GGUF")
	expect(t, "other engine", one, Options{Engine: MLflow}, "needs a folder with the file MLmodel")
	expect(t, "unknown engine", one, Options{Engine: "x"}, "use one of command, llama.cpp")
}

func FuzzGGUF(f *testing.F) {
	f.Add(gguf(metadata{"list": []uint32{1}}))
	f.Fuzz(func(t *testing.T, file string) {
		p, err := Choose(t.Context(), folder{"m.gguf": file}.source(), Options{})
		if err == nil && min(p.Program.MemoryMiB, p.Program.Slots) < 1 {
			t.Errorf("got %+v, want memory and slots", p.Program)
		}
	})
}

func TestSafetensors(t *testing.T) {
	var none Options
	config := func(more string) folder {
		return folder{
			"tokenizer.json": "", "code.py": "", "pytorch_model.bin": "", "consolidated.safetensors": "", "onnx/a.json": "",
			"config.json": `{"architectures": ["XForCausalLM"], "model_type": "x", "limit": [Infinity],
				"text_config": {"num_attention_heads": 6, "max_position_embeddings": 2048}` + more + "}",
		}
	}
	model := func(more string) folder { return config(more).with(folder{weightsFile: ""}) }
	whisper := model(`, "architectures": ["WhisperForConditionalGeneration"], "model_type": "whisper"`)
	sharded := config("").with(folder{indexFile: `{"weight_map": {"a": "1.safetensors", "b": "1.safetensors"}}`})
	custom := model(`, "auto_map": {}`)

	expect(t, "CPU", model(""), none, "transformers serve ./ … --max-model-len 2048 … HF_HUB_OFFLINE:1 … "+
		"Files:[config.json model.safetensors tokenizer.json] … /v1/completions")
	expect(t, "GPU", model("").with(folder{"chat_template.jinja": "<tool_call>"}), Options{GPUs: 2},
		"vllm serve … --tool-call-parser hermes … {gpu_share} … /v1/chat/completions")
	expect(t, "heads", model(""), Options{GPUs: 4}, "cannot divide 6 attention heads")
	expect(t, "vLLM without GPUs", model(""), Options{Engine: VLLM}, "error: … with --gpus")
	expect(t, "own pin", model(""), Options{Packages: cluster.PythonRequest{With: []string{"Transformers==5"}}},
		"transformers[serving]\ntorch==")
	expect(t, "Whisper", whisper, none, "soundfile … /v1/audio/transcriptions")
	expect(t, "Whisper on a GPU", whisper, Options{GPUs: 1}, "vllm[audio]==")
	expect(t, "shards", sharded.with(folder{"1.safetensors": ""}), none, "Files:[1.safetensors config.json "+indexFile)
	expect(t, "missing shard", sharded, none, `"1.safetensors" is missing`)
	expect(t, "code", custom, none, "error: … --trust-remote-code")
	expect(t, "trusted code", custom, Options{TrustRemoteCode: true}, "--trust-remote-code … Files:[code.py")
	expect(t, "ignored code", custom, Options{Engine: Transformers}, "Files:[config.json")
	expect(t, "quantized", model(`, "quantization_config": {}`), none, "error: … --gpus 1")
	expect(t, "pickle", config(""), none, "error: pytorch_model.bin … save_pretrained")
	expect(t, "adapter", model("").with(folder{adapterFile: ""}), none, "merge_and_unload")
	expect(t, "embeddings", model("").with(folder{"modules.json": ""}), none, "error: <nil>")
	expect(t, "encoder", model(`, "architectures": ["BertModel"]`), none, "error: <nil>")
}

func TestMLflow(t *testing.T) {
	var none Options
	model := func(requirements, inputs string) folder {
		return folder{"requirements.txt": requirements, mlflowManifest: "mlflow_version: 3.1.0\n" +
			"flavors: {python_function: {python_version: 3.10.4}}\nsignature: {inputs: '" + inputs + "'}"}
	}
	tensor := `[{"tensor-spec": {"dtype": "float32", "shape": [-1, %d]}}]`

	expect(t, "example", model("mlflow==3", "").with(folder{"serving_input_example.json": `{"inputs": 1}`}), none,
		`Version:3.10  … {"inputs":1} … `+":mlflow==3\n]")
	expect(t, "no server", model("torch==2.1+cu121", ""), none, "torch==2.1\nmlflow==3.1.0\n … no trial")
	expect(t, "skinny", model("mlflow_skinny==3", ""), none, "\nmlflow\n")
	expect(t, "wheel", model("wheels/a.whl", ""), none, "File:requirements.txt … With:[mlflow] … Added:map[]")
	expect(t, "numbers", model("", `[{"name": "a", "type": "double"}]`), none, `{"columns":["a"],"data":[[1.0]]}`)
	expect(t, "categories", model("", `[{"name": "a", "type": "long"}]`), none, "no trial")
	expect(t, "tensor", model("", fmt.Sprintf(tensor, 2)), none, `{"inputs":[[1.0,1.0]]}`)
	expect(t, "huge tensor", model("", fmt.Sprintf(tensor, 1<<30)), none, "no trial")
	expect(t, "workers", model("", ""), args("-w 2"), "--workers 2 … MemoryMiB:1312")
	expect(t, "no flavor", folder{mlflowManifest: "flavors: {}"}, none, "lacks the flavor python_function")
	expect(t, "large file", model(strings.Repeat("\n", 2*mib), ""), none, "requirements.txt is larger")
}

func TestOtherFiles(t *testing.T) {
	var none Options
	zip := "PK\x03\x04" + strings.Repeat("/", 26)
	expect(t, "command", folder{"a.py": "", "m.gguf": ""}, args("app --port {port}"),
		"Command:[app --port {port}] … PORT:{port} … Files:[a.py m.gguf]")
	expect(t, "long command", nil, args(strings.Repeat("a", cluster.MaxProgram)), "shorten them")
	expect(t, "command and engine", nil, Options{Engine: VLLM, Args: []string{"a"}}, "must start with a flag")
	expect(t, "state dict", folder{"m.pt": zip + "m/data.pkl"}, none, `torch.load("m.pt"`)
	expect(t, "TorchScript", folder{"m.pt": zip + "m/data/0"}, none, "m.pt is a TorchScript")
	expect(t, "unknown", folder{"a.csv": ""}, none, "error: <nil>")
}

func TestCPUFallback(t *testing.T) {
	for log, want := range map[string]bool{
		"load_tensors: offloaded 31/31 layers to GPU":                            false,
		"load_tensors: offloaded 3/31 layers to GPU":                             true,
		"offloaded 31/31 layers to GPU\ncontext size reduced from 8192 to 4096":  true,
		"ggml_cuda_init: failed to initialize CUDA\noffloaded 3/3 layers to GPU": true,
		"CUDA0: 49 layers ( 0 overflowing)":                                      false,
		"CUDA0: 49 layers (20 overflowing)":                                      true,
	} {
		if got := CPUFallback(LlamaCpp, []byte(log)); (got != "") != want {
			t.Errorf("%q: got %q, want a report: %v", log, got, want)
		}
	}
}
