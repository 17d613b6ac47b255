"""Writes language models for tests: models.py DIR.

DIR/tiny.gguf  random weights, 0.4 MB. It writes lowercase letters, very fast, until it reaches its limit.
DIR/smol/      SmolLM2-135M-Instruct from the Hugging Face Hub, 270 MB.
DIR/smol.gguf  the same model for llama.cpp, with 8-bit weights. conda-forge's llama.cpp has no converter.
"""

import json
import string
import sys
from pathlib import Path

import gguf
import numpy as np


def write(path, *, layers, width, hidden, heads, kv_heads, context, describe, tensors):
    """Writes a Llama. describe adds the tokenizer to the writer. tensors yields (name, array, type or None)."""
    partial = path.with_suffix(".partial")
    writer = gguf.GGUFWriter(partial, "llama")
    writer.add_block_count(layers)
    writer.add_embedding_length(width)
    writer.add_feed_forward_length(hidden)
    writer.add_head_count(heads)
    writer.add_head_count_kv(kv_heads)
    writer.add_context_length(context)
    writer.add_layer_norm_rms_eps(1e-5)
    describe(writer)
    for name, array, kind in tensors:
        writer.add_tensor(name, gguf.quantize(array, kind) if kind else array, raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    partial.rename(path)


def tiny(path, layers=2, width=64):
    """Writes a model with one token for each byte. Only letters have output weights, so it never ends a text."""
    special = {"<unk>": gguf.TokenType.UNKNOWN, "<s>": gguf.TokenType.CONTROL, "</s>": gguf.TokenType.CONTROL}
    vocabulary = special | {f"<0x{byte:02X}>": gguf.TokenType.BYTE for byte in range(256)}
    random = np.random.default_rng(1)

    def matrix(rows):
        return random.standard_normal((rows, width), np.float32) / 10

    def describe(writer):
        writer.add_tokenizer_model("llama")
        writer.add_token_list(list(vocabulary))
        writer.add_token_types(list(vocabulary.values()))
        writer.add_token_scores([0.0] * len(vocabulary))

    is_letter = np.isin(np.arange(len(vocabulary)) - len(special), list(string.ascii_lowercase.encode()))
    weights = {"token_embd": matrix(len(vocabulary)), "output": 50 * matrix(len(vocabulary)) * is_letter[:, None]}
    norms = ["output_norm"]
    for layer in range(layers):
        norms += [f"blk.{layer}.attn_norm", f"blk.{layer}.ffn_norm"]
        for part in ("attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"):
            weights[f"blk.{layer}.{part}"] = matrix(width)
    weights |= {name: np.ones(width, np.float32) for name in norms}
    write(path, layers=layers, width=width, hidden=width, heads=2, kv_heads=2, context=1 << 16, describe=describe,
          tensors=((name + ".weight", array, None) for name, array in weights.items()))


def convert(folder, path):
    """Converts a SmolLM2 folder."""
    from safetensors.torch import load_file

    config, tokenizer, settings = (
        json.loads((folder / f"{name}.json").read_text()) for name in ("config", "tokenizer", "tokenizer_config"))
    heads = {"q_proj": config["num_attention_heads"], "k_proj": config["num_key_value_heads"]}

    def describe(writer):
        ids = tokenizer["model"]["vocab"]
        control = {token["id"] for token in tokenizer["added_tokens"] if token["special"]}
        writer.add_rope_freq_base(config["rope_theta"])
        writer.add_tokenizer_model("gpt2")
        writer.add_tokenizer_pre("smollm")
        writer.add_token_list(sorted(ids, key=ids.get))
        writer.add_token_types([gguf.TokenType.CONTROL if i in control else gguf.TokenType.NORMAL for i in range(len(ids))])
        writer.add_token_merges([" ".join(m) if isinstance(m, list) else m for m in tokenizer["model"]["merges"]])
        writer.add_add_bos_token(False)
        writer.add_bos_token_id(config["bos_token_id"])
        writer.add_eos_token_id(config["eos_token_id"])
        writer.add_chat_template(settings["chat_template"])

    def tensors():
        names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config["num_hidden_layers"])
        for name, tensor in load_file(folder / "model.safetensors").items():
            if count := heads.get(name.split(".")[-2]):
                # transformers rotates the two halves of a head against each other, and llama.cpp adjacent rows.
                tensor = tensor.unflatten(0, (count, 2, -1)).transpose(1, 2).flatten(0, 2)
            kind = gguf.GGMLQuantizationType.Q8_0 if tensor.ndim == 2 else None
            yield names.get_name(name, try_suffixes=[".weight"]), tensor.float().numpy(), kind

    write(path, layers=config["num_hidden_layers"], width=config["hidden_size"], hidden=config["intermediate_size"],
          heads=heads["q_proj"], kv_heads=heads["k_proj"], context=config["max_position_embeddings"],
          describe=describe, tensors=tensors())


if __name__ == "__main__":
    out = Path(sys.argv[1])
    out.mkdir(parents=True, exist_ok=True)
    if not (out / "tiny.gguf").exists():
        tiny(out / "tiny.gguf")
    if not (out / "smol.gguf").exists():
        from huggingface_hub import snapshot_download

        snapshot_download("HuggingFaceTB/SmolLM2-135M-Instruct", local_dir=out / "smol",
                          allow_patterns=["model.safetensors", "*config.json", "tokenizer.json", "special_tokens_map.json"])
        convert(out / "smol", out / "smol.gguf")
