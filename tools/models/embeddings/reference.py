"""Writes what the real libraries compute, for the tests and the benchmark of text models.

reference.py golden DIR    trains three small tokenizers, and records their token IDs
reference.py variants DIR  records how each tokenizer class of transformers changes those three
reference.py tokens DIR    records the token IDs of published tokenizers
reference.py classes DIR   does the same through transformers, also for pairs of texts
reference.py models DIR    exports published models to ONNX, and records the vectors of sentence-transformers
reference.py tasks DIR     does the same for a model with Dense layers, a reranker and a classifier
"""
import gettext
import json
import os
import pathlib
import random
import sys
import tempfile
import unicodedata

os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"

MINILM = "sentence-transformers/all-MiniLM-L6-v2"
MODELS = [MINILM, "sentence-transformers/all-mpnet-base-v2",
          "sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2", "intfloat/e5-small-v2"]
TOKENIZERS = MODELS[:3] + ["google-bert/bert-base-multilingual-cased", "FacebookAI/xlm-roberta-base",
                           "FacebookAI/roberta-base", "openai-community/gpt2"]
CLASSES = TOKENIZERS + ["google/flan-t5-small", "HuggingFaceTB/SmolLM2-135M-Instruct"]
RERANKER = "cross-encoder/ms-marco-MiniLM-L6-v2"
CLASSIFIER = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
# A tokenizer of `golden`, a tokenizer class or a model type, and other keys of tokenizer_config.json.
VARIANTS = [
    *[("wordpiece", name, {}) for name in (
        "BertTokenizer", "DistilBertTokenizerFast", "ElectraTokenizer", "MobileBertTokenizer", "MPNetTokenizer",
        "PreTrainedTokenizerFast", "distilbert", "mpnet", "modernbert")],
    ("wordpiece", "BertTokenizer", {"do_lower_case": False, "strip_accents": True, "tokenize_chinese_chars": False}),
    ("wordpiece", "TokenizersBackend", {"model_input_names": ["input_ids", "token_type_ids"]}),
    *[("bpe", name, {}) for name in ("RobertaTokenizer", "BartTokenizer", "GPT2Tokenizer")],
    ("bpe", "roberta", {"add_prefix_space": True}),
    *[("unigram", name, {}) for name in (
        "XLMRobertaTokenizer", "CamembertTokenizer", "T5Tokenizer", "DebertaV2Tokenizer", "AlbertTokenizer")],
    ("unigram", "xlm-roberta", {"add_prefix_space": False}),
    ("unigram", "deberta-v2", {"do_lower_case": True}),
]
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


def class_case(tokenizer, texts, limit):
    got = tokenizer(*([text] for text in texts), truncation=True, max_length=limit)
    return {"texts": texts, "limit": limit, "ids": got.input_ids[0], "ones": sum(got.get("token_type_ids", [[]])[0])}


def variants(out):
    from transformers import AutoTokenizer
    special = {"unk_token": "[UNK]", "pad_token": "[UNK]", "cls_token": "[CLS]", "bos_token": "[CLS]",
               "sep_token": "[SEP]", "eos_token": "[SEP]", "mask_token": "[MASK]"}
    text = " The  café's ``ﬁrst''\t你好 [MASK] 12 \n"
    found = []
    for file, name, options in VARIANTS:
        model_type = "" if name[0].isupper() else name
        config = special | options | ({} if model_type else {"tokenizer_class": name})
        with tempfile.TemporaryDirectory() as temp:
            folder = pathlib.Path(temp)
            (folder / "tokenizer.json").write_text((out / f"{file}.tokenizer.json").read_text())
            (folder / "tokenizer_config.json").write_text(json.dumps(config))
            (folder / "config.json").write_text(json.dumps({"model_type": model_type} if model_type else {}))
            tokenizer = AutoTokenizer.from_pretrained(folder)
        asked = [([text], 48), (["a ", "the"], 48), ([text + text, text], 12), ([text, text], 13)]
        cases = [class_case(tokenizer, texts, limit) for texts, limit in asked]
        found.append(json.dumps({"file": file, "type": model_type, "config": config, "cases": cases},
                                separators=(",", ":")))
    (out / "variants.json").write_text("[\n" + ",\n".join(found) + "\n]\n")


def classes(out):
    from huggingface_hub import snapshot_download
    from transformers import AutoTokenizer
    texts = corpus(200) + ["a line break at the end\n", "  1 and  23"]
    inputs = [[text] for text in texts] + list(zip(texts, texts[1:]))
    for model in CLASSES:
        folder = out / model.split("/")[1]
        snapshot_download(model, local_dir=folder, allow_patterns=["config.json", "tokenizer*.json"])
        tokenizer = AutoTokenizer.from_pretrained(folder)
        cases = [class_case(tokenizer, parts, limit) for limit in (16, 17, 500) for parts in inputs]
        (folder / "cases.json").write_text(json.dumps(cases))


def to_onnx(model, tokenizer, folder, output):
    """Exports one output of a model of transformers, unless the folder already has the file."""
    import torch
    file = folder / "onnx" / "model.onnx"
    if file.exists():
        return
    example = tokenizer(["one text", "and a longer one"], padding=True, return_tensors="pt")
    names = list(example)

    class Output(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.model = model

        def forward(self, *inputs):
            return self.model(**dict(zip(names, inputs)))[output]

    file.parent.mkdir(exist_ok=True)
    axes = {output: {0: "batch"} if output == "logits" else {0: "batch", 1: "tokens"}}
    torch.onnx.export(Output().eval(), tuple(example.values()), file, input_names=names, output_names=[output],
                      dynamo=False, dynamic_axes=axes | {n: {0: "batch", 1: "tokens"} for n in names})


def export(model, folder):
    """Saves a published model's settings with an ONNX export, and returns it as a SentenceTransformer."""
    from huggingface_hub import snapshot_download
    from sentence_transformers import SentenceTransformer
    snapshot_download(model, local_dir=folder, allow_patterns=["*.json"])
    reference = SentenceTransformer(model, device="cpu")
    to_onnx(reference[0].auto_model, reference.tokenizer, folder, "last_hidden_state")
    return reference


def models(out):
    texts = corpus(100) + ["A long text is cut off. " * 200]
    for model in MODELS:
        folder = out / model.split("/")[1]
        vectors = export(model, folder).encode(texts, batch_size=2).tolist()
        (folder / "expected.json").write_text(json.dumps({"texts": texts, "vectors": vectors}))


def dense(folder, texts):
    import torch
    from sentence_transformers import SentenceTransformer
    from sentence_transformers.base.modules import Dense, Normalize
    torch.manual_seed(1)
    encoder, pooling, _ = SentenceTransformer(MINILM, device="cpu")
    layers = [Dense(384, 256), Dense(256, 128, bias=False, activation_function=None), Normalize()]
    SentenceTransformer(modules=[encoder, pooling, *layers], truncate_dim=64, device="cpu").save(str(folder))
    model = SentenceTransformer(str(folder), device="cpu")
    to_onnx(model[0].auto_model, model.tokenizer, folder, "last_hidden_state")
    return {"vectors": model.encode(texts, batch_size=2).tolist()}


def rerank(folder, texts):
    from huggingface_hub import snapshot_download
    from sentence_transformers import CrossEncoder
    snapshot_download(RERANKER, local_dir=folder, allow_patterns=["*.json"])
    model = CrossEncoder(RERANKER, device="cpu")
    to_onnx(model.model, model.tokenizer, folder, "logits")
    asked = [("What does the quick fox do?", texts), ("Which text is cut off? " * 100, texts[-3:])]
    return {"queries": [{"query": query, "documents": documents,
                         "scores": model.predict([(query, d) for d in documents], batch_size=1).tolist()}
                        for query, documents in asked]}


def classify(folder, texts):
    from transformers import pipeline
    model = pipeline("text-classification", CLASSIFIER, device="cpu", top_k=None, truncation=True)
    model.tokenizer.save_pretrained(folder)
    model.model.config.save_pretrained(folder)
    to_onnx(model.model, model.tokenizer, folder, "logits")
    return {"classes": model(texts)}


def tasks(out):
    texts = corpus(0)[:30] + ["I loved it.", "A dull, slow film.", "A long text is cut off. " * 200]
    for task in dense, rerank, classify:
        folder = out / task.__name__
        expected = task(folder, texts)
        (folder / "expected.json").write_text(json.dumps({"texts": texts, **expected}))


if __name__ == "__main__":
    target = pathlib.Path(sys.argv[2])
    target.mkdir(parents=True, exist_ok=True)
    {f.__name__: f for f in (golden, variants, tokens, classes, models, tasks)}[sys.argv[1]](target)
