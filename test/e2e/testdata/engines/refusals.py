"""Runs the lines that `model deploy` prints for the files that it refuses: refusals.py RXVISION, in an empty folder."""

import contextlib
import runpy
import subprocess
import sys
import tempfile
import types
from pathlib import Path

import joblib
import keras
import mlflow
import numpy as np
import onnxruntime
import peft
import safetensors.torch
import torch
import transformers
from sklearn.linear_model import Ridge


def check(path, save, predict, want):
    """Saves a model in a new folder, follows its refusal, and compares the result's answer with the original's."""
    with contextlib.chdir(tempfile.mkdtemp(dir=".")):
        save(path)
        refused = subprocess.run([sys.argv[1], "model", "deploy", "refused", path], capture_output=True, text=True)
        assert refused.returncode != 0 and "Then deploy " in refused.stderr, refused
        print(refused.stderr, flush=True)
        lines = [line.strip() for line in refused.stderr.splitlines() if line.startswith("    ")]
        Path("recipe.py").write_text("\n".join(lines))
        runpy.run_path("recipe.py")
        result = refused.stderr.split("Then deploy ")[1].split(". ")[0]
        np.testing.assert_allclose(predict(result), want, atol=1e-4)


def check_modules():
    def build():
        return torch.nn.Sequential(torch.nn.Conv2d(3, 2, 56, 56), torch.nn.Dropout(), torch.nn.Flatten())

    def predict(path):
        session = onnxruntime.InferenceSession(path)
        return session.run(None, {session.get_inputs()[0].name: x.numpy()})[0]

    sys.modules["model"] = types.SimpleNamespace(Net=build)
    net, x = build().eval(), torch.rand(3, 3, 224, 224)
    for name, save in {
        "state.pt": lambda path: torch.save(net.state_dict(), path),
        "last.ckpt": lambda path: torch.save({"state_dict": net.state_dict(), "epoch": 1}, path),
        "state.safetensors": lambda path: safetensors.torch.save_model(net, path),
        "exported.pt2": lambda path: torch.export.save(torch.export.export(net, (x,)), path),
        "script.pt": lambda path: torch.jit._trace.trace(net, x).save(path),
    }.items():
        check(name, save, predict, net(x))


def check_language_models():
    def predict(path):
        tokens = transformers.AutoTokenizer.from_pretrained(path)("Hello there", return_tensors="pt")
        assert Path(path, "model.safetensors").exists()
        return transformers.AutoModelForCausalLM.from_pretrained(path)(**tokens).logits

    def save_pickled(path):
        tokenizer.save_pretrained(path)
        model.config.save_pretrained(path)
        torch.save(model.state_dict(), "pytorch_model.bin")

    base = str(Path("base").resolve())
    tokenizer = transformers.AutoTokenizer.from_pretrained(Path(__file__).parents[4] / "out/llm/smol")
    tokenizer.save_pretrained(base)
    transformers.LlamaForCausalLM(transformers.LlamaConfig(
        vocab_size=len(tokenizer), hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2,
    )).save_pretrained(base)
    model = transformers.AutoModelForCausalLM.from_pretrained(base)
    check(".", save_pickled, predict, predict(base))

    tuned = peft.get_peft_model(model, peft.LoraConfig(task_type="CAUSAL_LM", init_lora_weights=False, use_rslora=True))
    want = tuned(**tokenizer("Hello there", return_tensors="pt")).logits
    assert not np.allclose(want, predict(base), atol=1e-2)
    check(".", tuned.save_pretrained, predict, want)


def check_tables():
    def predict(path):
        return mlflow.pyfunc.load_model(path).predict(x)

    x = np.eye(3, dtype=np.float32)
    ridge = Ridge().fit(x, [1, 2, 3])
    check("ridge.joblib", lambda path: joblib.dump(ridge, path), predict, ridge.predict(x))
    dense = keras.Sequential([keras.Input((3,)), keras.layers.Dense(2)])
    check("dense.keras", dense.save, predict, dense.predict(x))


with torch.no_grad():
    check_modules()
    check_language_models()
    check_tables()
