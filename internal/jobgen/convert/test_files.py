"""Tests how convert.py treats a model's files. That needs no PyTorch; test_convert.py covers the rest."""

import sys
import tempfile
import unittest
from pathlib import Path
from types import SimpleNamespace

# These have only the names that importing convert.py needs, so a test fails if it reaches one of the libraries.
sys.modules |= {
    "onnx_ir.passes.common": SimpleNamespace(ClearMetadataAndDocStringPass=None),
    "timm": SimpleNamespace(),
    "torch": SimpleNamespace(nn=SimpleNamespace(Module=object)),
    "transformers": SimpleNamespace(),
}

import convert


class FilesTest(unittest.TestCase):
    def folder(self, files):
        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for name, text in files.items():
            (root / name).parent.mkdir(exist_ok=True)
            (root / name).write_text(text)
        return root

    def test_own_code_is_refused(self):
        for name in "config.json", "tokenizer_config.json", "preprocessor_config.json", "processor_config.json":
            with self.subTest(name), self.assertRaisesRegex(convert.Refusal, f"^{name} names code"):
                convert.load(self.folder({name: '{"auto_map": {}}'}), "AutoModel")

    def test_missing_tokenizer_is_refused(self):
        with self.assertRaisesRegex(convert.Refusal, "no tokenizer"):
            convert.load_tokenizer(self.folder({"config.json": "{}"}))

    def test_settings_are_copied_without_weights(self):
        kept = {"vocab.txt": "words", "2_Dense/model.safetensors": "dense"}
        model = self.folder(kept | {"config.json": "old", "model.safetensors": "", "pytorch_model.bin": ""})
        out = self.folder({})
        convert.write_settings(SimpleNamespace(files={"config.json": "new"}), model, out)
        got = {str(file.relative_to(out)): file.read_text() for file in out.rglob("*.*")}
        self.assertEqual(got, kept | {"config.json": "new"})


if __name__ == "__main__":
    unittest.main()
