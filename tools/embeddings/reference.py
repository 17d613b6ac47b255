"""Writes what the real libraries compute, for the tests and the benchmark of text embeddings.

reference.py golden DIR   trains three small tokenizers, and records their token IDs
reference.py tokens DIR   records the token IDs of published tokenizers
reference.py models DIR   exports published models to ONNX, and records the vectors of sentence-transformers
"""
import gettext
import json
import os
import pathlib
import random
import sys
import unicodedata

os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
MODELS = [MINILM, "sentence-transformers/all-mpnet-base-v2",
          "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2", "intfloat/e5-small-v2"]
TOKENIZERS = MODELS[:3] + ["google-bert/bert-base-multilingual-cased", "FacebookAI/xlm-roberta-base",
                           "FacebookAI/roberta-base", "openai-community/gpt2"]
EDGES = [
    "", " ", "Hello, world!", "  two  spaces \t\n\n and a tab ", "I'm sure they'll say it's 3.14, isn't it?",
    "a [MASK] b <mask> c<mask>  </s><s>[SEP] <|endoftext|>", "İstanbul ΟΔΟΣ Straße ǅ", "café cafe\u0301 ﬁn ① ｆｕｌｌ ½",
    "你好，世界。日本語のテキスト ｶﾞ", "한국어 텍스트", "Привет, мир", "مرحبا بالعالم ﷺ", "नमस्ते दुनिया", "สวัสดีครับ",
    "👩‍👩‍👧 🇩🇪 ❤️", "nul\0 bell\a \u200b\u00ad\ufffd\ufeff\u00a0\u0085\u3000end\r\n", "x" * 101, "▁a▁▁b ▁",
    "if (a<=b) { return x_1 + $y; } // ok", "the quick brown fox " * 40, "a" + "\u0301" * 40,
]


def corpus(count):
    """Returns edge cases, source code, and messages in every language that this system has translations for."""
    rng = random.Random(1)
    languages = []
    for folder in sorted(pathlib.Path("/usr/share/locale").glob("*/LC_MESSAGES")):
        messages = []
        for file in sorted(folder.glob("*.mo"))[:6]:
            try:
                with file.open("rb") as f:
                    messages += [m for m in gettext.GNUTranslations(f)._catalog.values() if len(m) > 20]
            except (OSError, ValueError, IndexError):
                continue
        if len(messages) >= 50:
            languages.append(messages)
    if len(languages) < 20:
        sys.exit(f"/usr/share/locale has {len(languages)} languages, expected 20: install Debian's iso-codes")
    print(f"texts in {len(languages)} languages", file=sys.stderr)
    texts = EDGES + rng.sample(pathlib.Path(random.__file__).read_text().split("\n\n"), 50)
    while len(texts) < count:
        texts.append(" ".join(rng.sample(languages[len(texts) % len(languages)], rng.choice([1, 1, 2, 8]))))
    return texts


def characters():
    """Returns texts with every mark, format character, punctuation mark, symbol, space, number and capital."""
    kinds = ("M", "Cf", "Cc", "P", "S", "Z", "N", "Lu", "Lt", "Lm")
    chars = [chr(c) for c in range(0x110000) if unicodedata.category(chr(c)).startswith(kinds)]
    return [" ".join(f"a{c}b" for c in chars[i:i + 8]) for i in range(0, len(chars), 8)]


def record(tokenizer, texts, limits, file):
    tokenizer.no_padding()
    cases = []
    for limit in limits:
        tokenizer.enable_truncation(limit)
        cases += [{"text": t, "limit": limit, "ids": tokenizer.encode(t).ids} for t in texts]
    file.write_text("[\n" + ",\n".join(json.dumps(c, separators=(",", ":")) for c in cases) + "\n]\n")


def golden(out):
    from tokenizers import implementations, processors
    for name, tokenizer in [("wordpiece", implementations.BertWordPieceTokenizer()),
                            ("unigram", implementations.SentencePieceUnigramTokenizer()),
                            ("bpe", implementations.ByteLevelBPETokenizer())]:
        options = {"unk_token": "[UNK]"} if name == "unigram" else {}
        tokenizer.train_from_iterator(EDGES[:9] * 2 + [__doc__], vocab_size=330, show_progress=False,
                                      special_tokens=["[UNK]", "[CLS]", "[SEP]", "[MASK]"], **options)
        if name == "unigram":
            from tokenizers import normalizers, Regex
            tokenizer.normalizer = normalizers.Sequence([normalizers.NFKC(), normalizers.Replace(Regex(" {2,}"), " ")])
        tokenizer.post_processor = processors.TemplateProcessing(
            single="[CLS] $A [SEP]", special_tokens=[("[CLS]", 1), ("[SEP]", 2)])
        (out / f"{name}.tokenizer.json").write_text(tokenizer.to_str() + "\n")
        record(tokenizer, EDGES[:-1], [48], out / f"{name}.cases.json")


def tokens(out):
    from huggingface_hub import hf_hub_download
    from tokenizers import Tokenizer
    texts = corpus(2000) + characters()
    for model in TOKENIZERS:
        name = model.split("/")[1]
        text = pathlib.Path(hf_hub_download(model, "tokenizer.json")).read_text()
        (out / f"{name}.tokenizer.json").write_text(text)
        record(Tokenizer.from_str(text), texts, [16, 100000], out / f"{name}.cases.json")


def export(model, folder):
    """Saves a published model's settings with an ONNX export, and returns it as a SentenceTransformer."""
    import torch
    from huggingface_hub import snapshot_download
    from sentence_transformers import SentenceTransformer
    snapshot_download(model, local_dir=folder, allow_patterns=["*.json"])
    reference = SentenceTransformer(model, device="cpu")
    file = folder / "onnx" / "model.onnx"
    if file.exists():
        return reference

    class Encoder(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.model = reference[0].auto_model

        def forward(self, input_ids, attention_mask):
            return self.model(input_ids=input_ids, attention_mask=attention_mask).last_hidden_state

    file.parent.mkdir(exist_ok=True)
    names = ["input_ids", "attention_mask"]
    example = reference.tokenizer(["one text", "and a longer one"], padding=True, return_tensors="pt")
    torch.onnx.export(Encoder().eval(), tuple(example[n] for n in names), file, input_names=names, dynamo=False,
                      output_names=["last_hidden_state"],
                      dynamic_axes={n: {0: "batch", 1: "tokens"} for n in names + ["last_hidden_state"]})
    return reference


def models(out):
    texts = corpus(100) + ["A long text is cut off. " * 200]
    for model in MODELS:
        folder = out / model.split("/")[1]
        vectors = export(model, folder).encode(texts, batch_size=2).tolist()
        (folder / "expected.json").write_text(json.dumps({"texts": texts, "vectors": vectors}))


if __name__ == "__main__":
    target = pathlib.Path(sys.argv[2])
    target.mkdir(parents=True, exist_ok=True)
    {"golden": golden, "tokens": tokens, "models": models}[sys.argv[1]](target)
