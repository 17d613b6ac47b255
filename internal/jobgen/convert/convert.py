"""Exports a model of transformers, timm or sentence-transformers to ONNX.

convert.py KIND MODEL OUT reads the folder MODEL, and writes to the folder OUT:

    model.onnx          the graph, with the inputs and outputs that a worker expects for KIND
    test_data_set_N/    inputs, and what PyTorch computed from them before the export
    *.json and others   the settings for preprocessing, labels, tokenizing and pooling

KIND is a key of KINDS. This program does not judge its export: the push does, by running the samples.

MODEL is untrusted. Classes come only from the installed libraries, and weights are read as plain tensors. The modules
of sentence-transformers are not loaded at all, because the worker applies them.
"""

import os

# The libraries read these when they are imported.
os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1", HF_HUB_DISABLE_PROGRESS_BARS="1",
                  TORCH_FORCE_WEIGHTS_ONLY_LOAD="1", CUDA_VISIBLE_DEVICES="")

import dataclasses
import functools
import json
import logging
import shutil
import sys
import warnings
from pathlib import Path

import numpy as np
import onnx
import timm
import torch
import transformers
from onnx_ir.passes.common import ClearMetadataAndDocStringPass
from PIL import Image

# The export sees two rows, because PyTorch takes one for a constant. The samples have other numbers.
EXAMPLE_ROWS = 2
SAMPLE_ROWS = (1, 3)

MAX_SAMPLE_TOKENS = 300
MAX_SINGLE_FILE = 1 << 30  # bytes of weights; a file of ONNX cannot reach 2 GiB
TEXTS = ["A cat sleeps.", "Prices rose by 3.5 % in May, and nobody was surprised.", "Où est la gare ? 駅はどこですか"]
TEXT_INPUTS = ("input_ids", "attention_mask", "token_type_ids")


class Refusal(Exception):
    """The model cannot be converted, for a reason that needs no traceback."""


@dataclasses.dataclass
class Conversion:
    """A model with all that its export needs. The example and each sample map the names of inputs to tensors."""

    module: torch.nn.Module  # takes the inputs as a list, and returns the outputs as a tuple
    outputs: list[str]
    example: dict
    axes: dict  # the names of the variable dimensions, by input and position
    samples: list[dict]
    files: dict = dataclasses.field(default_factory=dict)  # texts that replace or add to the model's files, by name


class Named(torch.nn.Module):
    """Calls a model of transformers with named inputs, and returns the named outputs."""

    def __init__(self, model, inputs, outputs):
        super().__init__()
        self.model = model
        self.inputs = list(inputs)
        self.outputs = outputs

    def forward(self, tensors):
        result = self.model(**dict(zip(self.inputs, tensors)), return_dict=True)
        return tuple(result[name] for name in self.outputs)


class Single(torch.nn.Module):
    """Calls a model with one input and one output."""

    def __init__(self, model):
        super().__init__()
        self.model = model

    def forward(self, tensors):
        return (self.model(tensors[0]),)


def photos(count, width=640, height=480):
    """Returns made-up photos with both large shapes and fine detail. They are the same in every run."""
    random = np.random.default_rng([count, width])

    def layer(cells):
        colors = Image.fromarray(random.integers(0, 256, (cells, cells, 3), dtype=np.uint8))
        return colors.resize((width, height), Image.Resampling.BICUBIC)

    return [Image.blend(layer(5), layer(80), 0.25) for _ in range(count)]


def load(folder, auto_class, unused=()):
    """Returns a model of transformers. Only weights whose names start with one of unused may be missing."""
    for name in "config.json", "tokenizer_config.json", "preprocessor_config.json", "processor_config.json":
        if (folder / name).exists() and "auto_map" in json.loads((folder / name).read_bytes()):
            raise Refusal(f"{name} names code of the model's own under auto_map, and that is never run")

    # Naming the attention also overrides a config.json that asks for a kernel from the hub.
    model, report = getattr(transformers, auto_class).from_pretrained(
        folder, trust_remote_code=False, weights_only=True, dtype=torch.float32, attn_implementation="eager",
        output_loading_info=True)
    missing = sorted(name for name in report["missing_keys"] if not name.startswith(unused))
    if missing:
        raise Refusal(f"the weights lack {len(missing)} tensors of {type(model).__name__}, such as {missing[0]}, "
                      "and transformers would fill them with random numbers")
    model.config.use_cache = False
    return model.eval()


def load_image_processor(folder):
    """Returns a function from photos to their tensor."""
    processor = transformers.AutoImageProcessor.from_pretrained(folder, trust_remote_code=False)
    return lambda images: processor(images, return_tensors="pt")["pixel_values"]


def load_tokenizer(folder):
    """Returns the tokenizer, and the file that a worker needs for it if the folder lacks that."""
    if not any(any(folder.glob(pattern)) for pattern in ("tokenizer.json", "vocab.*", "*.model")):
        raise Refusal("the folder has no tokenizer: save it there with tokenizer.save_pretrained")
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder, trust_remote_code=False)
    if (folder / "tokenizer.json").exists() or not hasattr(tokenizer, "backend_tokenizer"):
        return tokenizer, {}
    return tokenizer, {"tokenizer.json": tokenizer.backend_tokenizer.to_str()}


def for_photos(folder, auto_class, outputs):
    model = load(folder, auto_class)
    pixels = load_image_processor(folder)
    example = pixels(photos(EXAMPLE_ROWS))
    portrait = pixels(photos(SAMPLE_ROWS[0], 480, 640))
    several = pixels(photos(SAMPLE_ROWS[1]))
    axes = {0: "batch"}
    if portrait.shape[2:] != example.shape[2:]:
        axes |= {2: "height", 3: "width"}
        several = several[:, :, :224, :448]  # a third size, which is quick to check and suits all usual patch sizes

    samples = [{"pixel_values": tensor} for tensor in (portrait, several)]
    return Conversion(Named(model, samples[0], outputs), outputs, {"pixel_values": example}, {"pixel_values": axes},
                      samples)


def for_depth(folder):
    # The head calls int() on its size, which would fix it at the example's; see findings/depth-anything-export-size.sh.
    transformers.models.depth_anything.modeling_depth_anything.int = torch.sym_int
    return for_photos(folder, "AutoModelForDepthEstimation", ["predicted_depth"])


def for_timm(folder):
    model = timm.create_model(f"local-dir:{folder}", pretrained=True).eval()
    settings = timm.data.resolve_model_data_config(model)
    transform = timm.data.create_transform(**settings)
    mode = "L" if settings["input_size"][0] == 1 else "RGB"

    def inputs(rows):
        return {"pixel_values": torch.stack([transform(photo.convert(mode)) for photo in photos(rows)])}

    config = json.loads((folder / "config.json").read_bytes())
    config["num_classes"] = model.num_classes
    if labels := timm_labels(model):
        config["label_names"] = labels
    return Conversion(Single(model), ["logits" if model.num_classes else "embedding"], inputs(EXAMPLE_ROWS),
                      {"pixel_values": {0: "batch"}}, [inputs(rows) for rows in SAMPLE_ROWS],
                      {"config.json": json.dumps(config, indent=2)})


def timm_labels(model):
    """Returns the names of a model's classes, or None. Like timm, it recognizes ImageNet by the number of classes."""
    if names := model.pretrained_cfg.get("label_names"):
        return names
    if subset := timm.data.infer_imagenet_subset(model):
        print(f"config.json names no classes, so they get timm's names for {subset}; --labels replaces them")
        info = timm.data.ImageNetInfo(subset)
        return [info.index_to_description(i) for i in range(model.num_classes)]
    return None


def for_texts(folder, model, output, pairs):
    tokenizer, files = load_tokenizer(folder)
    positions = getattr(model.config, "max_position_embeddings", 0)
    limit = min(MAX_SAMPLE_TOKENS, tokenizer.model_max_length)
    if positions > 0:
        limit = min(limit, positions - 2)  # RoBERTa reserves two

    def inputs(texts):
        seconds = TEXTS[:len(texts)] if pairs else None
        tokens = tokenizer(texts, seconds, padding=True, truncation=True, max_length=limit, return_tensors="pt")
        return {name: tokens[name] for name in TEXT_INPUTS if name in tokens}

    example = inputs(TEXTS[:EXAMPLE_ROWS])
    samples = [inputs(TEXTS[:1]), inputs([TEXTS[2], " ".join(TEXTS[:2] * 30), TEXTS[0]])]
    axes = {name: {0: "batch", 1: "tokens"} for name in example}
    return Conversion(Named(model, example, [output]), [output], example, axes, samples, files)


def for_text_embeddings(folder):
    config = transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)
    has_decoder = config.model_type in ("t5", "mt5", "umt5")
    model = load(folder, "AutoModelForTextEncoding" if has_decoder else "AutoModel", unused=("pooler.",))
    return for_texts(folder, model, "last_hidden_state", pairs=False)


def for_text_scores(folder):
    return for_texts(folder, load(folder, "AutoModelForSequenceClassification"), "logits", pairs=True)


def for_zero_shot(folder):
    model = load(folder, "AutoModel")
    pixels = load_image_processor(folder)
    tokenizer, files = load_tokenizer(folder)
    is_padded = model.config.model_type == "siglip"  # it takes the vector of the last position
    limit = model.config.text_config.max_position_embeddings

    def inputs(images, texts):
        tokens = tokenizer(texts, padding="max_length" if is_padded else True, truncation=True, max_length=limit,
                           return_tensors="pt")
        return {name: tokens[name] for name in TEXT_INPUTS if name in tokens} | {"pixel_values": pixels(photos(images))}

    example = inputs(EXAMPLE_ROWS, TEXTS[:2] * 2)
    axes = {name: {0: "texts", 1: "tokens"} for name in example} | {"pixel_values": {0: "photos"}}
    samples = [inputs(SAMPLE_ROWS[0], TEXTS), inputs(SAMPLE_ROWS[1], TEXTS[:1])]
    outputs = ["logits_per_image", "text_embeds", "image_embeds"]
    return Conversion(Named(model, example, outputs), outputs, example, axes, samples, files)


def photo_kind(auto_class, *outputs):
    return functools.partial(for_photos, auto_class=auto_class, outputs=list(outputs))


KINDS = {
    "classify": photo_kind("AutoModelForImageClassification", "logits"),
    "detect": photo_kind("AutoModelForObjectDetection", "logits", "pred_boxes"),
    "semantic": photo_kind("AutoModelForSemanticSegmentation", "logits"),
    "embed": photo_kind("AutoModel", "last_hidden_state", "pooler_output"),
    "depth": for_depth,
    "zero-shot": for_zero_shot,
    "timm": for_timm,
    "text-embeddings": for_text_embeddings,
    "text-scores": for_text_scores,
}


def write_samples(conversion, out):
    for number, inputs in enumerate(conversion.samples):
        with torch.no_grad():
            outputs = dict(zip(conversion.outputs, conversion.module(list(inputs.values()))))
        if not all(tensor.isfinite().all() for tensor in outputs.values()):
            raise Refusal("the original model returns NaN or infinity, so an export cannot be checked")

        folder = out / f"test_data_set_{number}"
        folder.mkdir()
        for side, tensors in ("input", inputs), ("output", outputs):
            for i, (name, tensor) in enumerate(tensors.items()):
                onnx.save_tensor(onnx.numpy_helper.from_array(tensor.numpy(), name), folder / f"{side}_{i}.pb")


def write_graph(conversion, out):
    example = conversion.example
    program = torch.onnx.export(
        conversion.module, ([tensor.contiguous() for tensor in example.values()],), input_names=list(example),
        output_names=conversion.outputs, dynamic_shapes=([conversion.axes[name] for name in example],), verbose=False)
    ClearMetadataAndDocStringPass()(program.model)  # its stack traces hold paths, which differ between runs
    size = sum(tensor.nbytes for tensor in conversion.module.state_dict().values())
    program.save(out / "model.onnx", external_data=size > MAX_SINGLE_FILE)


def write_settings(conversion, folder, out):
    """Copies all files but the model's weights. The weights of a Dense module are in a folder of their own."""
    for file in [*folder.glob("*"), *folder.glob("[1-9]_*/*")]:  # a run's folder may also hold checkpoints
        is_weights = file.parent == folder and file.name.endswith((".safetensors", ".bin", ".pt", ".index.json"))
        if file.is_file() and not is_weights:
            copy = out / file.relative_to(folder)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(file, copy)
    for name, text in conversion.files.items():
        (out / name).write_text(text, encoding="utf-8")


def convert(kind, folder, out):
    shutil.rmtree(out, ignore_errors=True)  # a preempted run may have left some files
    out.mkdir()

    print(f"1/3 loading the model, with PyTorch {torch.__version__}")
    conversion = KINDS[kind](folder)
    conversion.module.eval()
    print(f"2/3 recording its answers for batches of {SAMPLE_ROWS[0]} and {SAMPLE_ROWS[1]}")
    write_samples(conversion, out)
    write_settings(conversion, folder, out)
    print("3/3 exporting it to ONNX")
    write_graph(conversion, out)


def main(kind, folder, out):
    sys.stdout.reconfigure(line_buffering=True)
    warnings.simplefilter("ignore")  # they address the authors of the libraries
    logging.disable(logging.WARNING)
    try:
        convert(kind, Path(folder), Path(out))
    except Refusal as refusal:
        sys.exit(f"cannot convert the model: {refusal}")


if __name__ == "__main__":
    main(*sys.argv[1:])
