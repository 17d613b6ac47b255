package engine

import (
	"bytes"
	"context"
	"strconv"
	"strings"
)

// A recipe turns a kind of file that no engine serves into a model that can be deployed. `make test-llm` runs each.
type recipe struct {
	kind     string
	packages string
	code     string // Python; FILE stands for the file
	result   string
}

const (
	exampleInput = "example = torch.rand(2, 3, 224, 224)  # a batch in your model's shape\n"
	buildModule  = "from model import Net  # your model's class\nmodel = Net()\n"
	exportModule = exampleInput +
		`torch.onnx.export(model.eval(), (example,), "model.onnx", dynamic_shapes=[{0: "batch"}])`
)

var (
	adapterRecipe = recipe{
		kind: "part of a PEFT adapter, which must be merged into its base model", packages: "peft", result: "merged",
		code: `import os, peft, transformers
adapter = "."  # the folder with adapter_config.json
model = peft.AutoPeftModelForCausalLM.from_pretrained(adapter, dtype="float32")  # or the class for your task
base = model.active_peft_config.base_model_name_or_path
model.merge_and_unload().save_pretrained("merged")
tokenizer = adapter if os.path.exists(adapter + "/tokenizer_config.json") else base
transformers.AutoTokenizer.from_pretrained(tokenizer).save_pretrained("merged")`,
	}
	pickledModelRecipe = recipe{
		kind: "a pickle, and the engines load safetensors", packages: "transformers torch", result: "converted",
		code: `import transformers
name = transformers.AutoConfig.from_pretrained(".").architectures[0]
getattr(transformers, name).from_pretrained(".").save_pretrained("converted")
transformers.AutoProcessor.from_pretrained(".").save_pretrained("converted")`,
	}
	torchScriptRecipe = recipe{
		kind: "a TorchScript program", packages: "torch onnx", result: "model.onnx",
		code: "import torch\nfrom torch.jit._serialization import load  # torch.jit.load, which new versions hide\n" +
			exampleInput + `model = load(FILE, map_location="cpu").eval()
torch.onnx.export(model, (example,), "model.onnx", dynamo=False, input_names=["x"], dynamic_axes={"x": {0: "batch"}})`,
	}
)

// recipes lists the kinds of files that their extensions identify.
var recipes = []struct {
	extensions string
	recipe
}{
	{".torchscript", torchScriptRecipe},
	{".pt .pth .ckpt", recipe{
		kind: "a PyTorch state dict or checkpoint, without the model's code", packages: "torch onnxscript",
		result: "model.onnx",
		code: "import torch\n" + buildModule + `saved = torch.load(FILE, map_location="cpu")
model.load_state_dict(saved.get("state_dict", saved))
` + exportModule,
	}},
	{".safetensors", recipe{
		kind:     "a state dict, without the model's code or the config.json of transformers",
		packages: "torch onnxscript safetensors", result: "model.onnx",
		code: "import safetensors.torch, torch\n" + buildModule + "safetensors.torch.load_model(model, FILE)\n" +
			exportModule,
	}},
	{".pt2", recipe{
		kind: "a program from torch.export", packages: "torch onnxscript", result: "model.onnx",
		code: "import torch\n" + `torch.onnx.export(torch.export.load(FILE), f="model.onnx")`,
	}},
	{".keras .h5", recipe{
		kind: "a Keras model, without a list of its packages", packages: "mlflow keras", result: "mlflow-model",
		code: `import importlib.metadata, keras, mlflow
pins = [f"{name}=={importlib.metadata.version(name)}" for name in ("keras", keras.backend.backend())]
mlflow.keras.save_model(keras.saving.load_model(FILE, compile=False), "mlflow-model", pip_requirements=pins)`,
	}},
	{".pkl .pickle .joblib", recipe{
		kind: "a pickle, without a list of its packages", packages: "mlflow joblib", result: "mlflow-model",
		code: `import joblib, mlflow
model = joblib.load(FILE)  # with scikit-learn's predict method
mlflow.sklearn.save_model(model, "mlflow-model", serialization_format="cloudpickle")`,
	}},
}

func (r recipe) refusal(file string) error {
	code := strings.NewReplacer("FILE", strconv.Quote(file), "\n", "\n    ").Replace(r.code)
	return invalid("%s is %s. Run these lines in its folder, with the packages that made it (pip install %s):\n\n"+
		"    %s\n\nThen deploy ./%s. To use a server of your own instead, give its command after --",
		file, r.kind, r.packages, code, r.result)
}

// refuse returns an error if there is a recipe for the files.
func (d *draft) refuse(ctx context.Context) error {
	if d.has(adapterFile) {
		return adapterRecipe.refusal(adapterFile)
	}
	if d.hasSafetensors() || d.has(mlflowManifest) { // the user has named the wrong engine
		return nil
	}
	for _, file := range d.find(".bin") {
		if strings.HasPrefix(file, "pytorch_model") && d.generates() {
			return pickledModelRecipe.refusal(file)
		}
	}
	if d.config["model_type"] != nil || d.config["architecture"] != nil { // callers export transformers' and timm's
		return nil
	}

	for _, r := range recipes {
		files := d.find(r.extensions)
		if files == nil {
			continue
		}
		start, err := d.readStart(ctx, files[0], 512)
		switch {
		case err != nil:
			return err
		case strings.HasPrefix(files[0], "adapter_model."):
			return adapterRecipe.refusal(files[0])
		case isTorchScript(start):
			return torchScriptRecipe.refusal(files[0])
		}
		return r.refusal(files[0])
	}
	return nil
}

// isTorchScript reports whether a ZIP file starts with a tensor. A file from torch.save starts with its pickle.
func isTorchScript(start []byte) bool {
	const nameAt = 30
	if len(start) < nameAt || !bytes.HasPrefix(start, []byte("PK\x03\x04")) {
		return false
	}
	_, name, _ := bytes.Cut(start[nameAt:], []byte("/"))
	return bytes.HasPrefix(name, []byte("data/0"))
}
