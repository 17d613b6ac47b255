"""Tests convert.py with small models that have random weights. `make test-convert` runs it.

test_convert.py --write-wrong DIR writes a model that PyTorch exports wrongly instead, for the test of the push.
"""

import json
import os
import sys
import tempfile
import unittest
from pathlib import Path

import convert  # before the libraries, whose settings it makes

os.environ["ORT_DISABLE_TELEMETRY"] = "1"

import numpy as np
import onnx
import onnxruntime
import timm
import torch
import transformers as hf

TINY = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
WORDS = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "a", "cat", "sleeps", "."]


def save(folder, *parts):
    for part in parts:
        part.save_pretrained(folder)


def read_tensors(files):
    return {tensor.name: onnx.numpy_helper.to_array(tensor) for tensor in map(onnx.load_tensor, files)}


def bert(model_class, **options):
    tokenizer = hf.BertTokenizer(vocab={word: i for i, word in enumerate(WORDS)})
    return model_class(hf.BertConfig(**TINY, vocab_size=len(WORDS), max_position_embeddings=64), **options), tokenizer


def vit(model_class=hf.ViTForImageClassification):
    return model_class(hf.ViTConfig(**TINY, image_size=32)), hf.ViTImageProcessor(size=32)


def depth_anything():
    backbone = hf.Dinov2Config(**TINY, image_size=518, out_indices=[1], reshape_hidden_states=False)
    config = hf.DepthAnythingConfig(backbone_config=backbone, reassemble_hidden_size=16, neck_hidden_sizes=[8],
                                    reassemble_factors=[1], fusion_hidden_size=8, head_hidden_size=4)
    model = hf.DepthAnythingForDepthEstimation(config)
    torch.nn.init.constant_(model.head.conv3.bias, 5)  # keeps the depths above the final ReLU
    return model, hf.DPTImageProcessor(size=98, keep_aspect_ratio=True, ensure_multiple_of=14)


def segformer():
    config = hf.SegformerConfig(num_labels=3, depths=[1, 1, 1, 1], decoder_hidden_size=8)
    return hf.SegformerForSemanticSegmentation(config), hf.SegformerImageProcessor(size=64)


def clip():
    tokenizer = hf.CLIPTokenizer().train_new_from_iterator(convert.TEXTS, 300)
    text = TINY | {"vocab_size": len(tokenizer), "eos_token_id": tokenizer.eos_token_id}
    model = hf.CLIPModel(hf.CLIPConfig(text_config=text, vision_config=TINY, projection_dim=8))
    return model, hf.CLIPProcessor(hf.CLIPImageProcessor(), tokenizer)


def wrongly_exported():
    """Returns a model whose export is right only at one size; see findings/torch-export-adaptive-pool."""
    torch.manual_seed(0)
    backbone = hf.ResNetConfig(embedding_size=8, hidden_sizes=[8, 8], depths=[1, 1], out_indices=[1, 2])
    config = hf.UperNetConfig(backbone_config=backbone, hidden_size=8, pool_scales=[2], use_auxiliary_head=False,
                              initializer_range=0.3)
    processor = hf.DPTImageProcessor(size=96, keep_aspect_ratio=True, ensure_multiple_of=32)
    return hf.UperNetForSemanticSegmentation(config), processor


class Exploit:
    """Creates a folder when it is unpickled."""

    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return os.mkdir, (str(self.path),)


class ConvertTest(unittest.TestCase):
    def setUp(self):
        torch.manual_seed(0)
        self.temp = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.model = self.temp / "model"
        self.out = self.temp / "out"

    def edit(self, name, **keys):
        (self.model / name).write_text(json.dumps(json.loads((self.model / name).read_text()) | keys))

    def check(self, kind, *parts):
        """Converts a model, and runs the export on its samples."""
        save(self.model, *parts)
        convert.convert(kind, self.model, self.out)
        session = onnxruntime.InferenceSession(self.out / "model.onnx")
        rows = []
        for sample in sorted(self.out.glob("test_data_set_*")):
            inputs, outputs = read_tensors(sample.glob("input_*")), read_tensors(sample.glob("output_*"))
            rows.append(len(inputs["pixel_values" if "pixel_values" in inputs else "input_ids"]))
            for got, want in zip(session.run(list(outputs), inputs), outputs.values()):
                np.testing.assert_allclose(got, want, rtol=0, atol=1e-3 * np.abs(want).max())
        self.assertEqual(rows, [1, 3])

    def test_classifier_gives_the_same_files_twice(self):
        self.check("classify", *vit())
        convert.convert("classify", self.model, self.temp / "again")
        for file in self.out.rglob("*.*"):
            self.assertEqual(file.read_bytes(), (self.temp / "again" / file.relative_to(self.out)).read_bytes(), file)
        self.assertNotIn(b"convert.py", (self.out / "model.onnx").read_bytes())
        self.assertFalse((self.out / "model.safetensors").exists())

    def test_depth_at_any_size(self):
        self.check("depth", *depth_anything())

    def test_semantic(self):
        self.check("semantic", *segformer())

    def test_zero_shot(self):
        self.check("zero-shot", *clip())

    def test_text_scores_in_half_precision(self):
        model, tokenizer = bert(hf.BertForSequenceClassification)
        self.check("text-scores", model.half(), tokenizer)

    def test_text_embeddings_without_pooler_or_tokenizer_json(self):
        save(self.model, *bert(hf.BertModel, add_pooling_layer=False))
        (self.model / "tokenizer.json").unlink()
        (self.model / "vocab.txt").write_text("\n".join(WORDS))
        (self.model / "2_Dense").mkdir()
        (self.model / "2_Dense/model.safetensors").write_text("dense")
        self.check("text-embeddings")
        self.assertIn("sleeps", (self.out / "tokenizer.json").read_text())
        self.assertEqual((self.out / "2_Dense/model.safetensors").read_text(), "dense")

    def test_timm_without_classifier(self):
        timm.models.save_for_hf(timm.create_model("test_resnet", num_classes=0), self.model, safe_serialization=True)
        self.check("timm")
        self.assertNotIn("label_names", json.loads((self.out / "config.json").read_text()))

    def test_timm_labels(self):
        model = timm.create_model("test_resnet")
        self.assertEqual(convert.timm_labels(model)[1], "goldfish, Carassius auratus")
        model.pretrained_cfg["label_names"] = ["own"]
        self.assertEqual(convert.timm_labels(model), ["own"])
        self.assertIsNone(convert.timm_labels(timm.create_model("test_resnet", num_classes=7)))

    def test_missing_weights_are_refused(self):
        save(self.model, *vit(hf.ViTModel))
        with self.assertRaisesRegex(convert.Refusal, "classifier.bias"):
            convert.convert("classify", self.model, self.out)

    def test_missing_tokenizer_is_refused(self):
        save(self.model, bert(hf.BertModel)[0])
        with self.assertRaisesRegex(convert.Refusal, "no tokenizer"):
            convert.convert("text-embeddings", self.model, self.out)

    def test_own_code_is_refused(self):
        save(self.model, *vit())
        self.edit("preprocessor_config.json", auto_map={"AutoImageProcessor": "own.Processor"})
        with self.assertRaisesRegex(convert.Refusal, "auto_map"):
            convert.convert("classify", self.model, self.out)

    def test_no_kernel_is_loaded(self):
        save(self.model, *vit())
        self.edit("config.json", _attn_implementation="org/kernel", _attn_implementation_internal="org/kernel")
        model = convert.load(self.model, "AutoModelForImageClassification")
        self.assertEqual(model.config._attn_implementation, "eager")

    def test_pickles_run_no_code(self):
        save(self.temp / "classify", *vit())
        timm.models.save_for_hf(timm.create_model("test_resnet"), self.temp / "timm", safe_serialization=True)
        for kind in "classify", "timm":
            with self.subTest(kind):
                (self.temp / kind / "model.safetensors").unlink()
                torch.save({"weight": Exploit(self.temp / "ran")}, self.temp / kind / "pytorch_model.bin")
                with self.assertRaisesRegex(Exception, "(?i)weights.only"):
                    convert.convert(kind, self.temp / kind, self.out)
                self.assertFalse((self.temp / "ran").exists())


if __name__ == "__main__":
    if sys.argv[1:2] == ["--write-wrong"]:
        save(sys.argv[2], *wrongly_exported())
    else:
        unittest.main(buffer=True)
