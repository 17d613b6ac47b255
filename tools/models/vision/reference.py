"""Exports pretrained models, and records what their own libraries answer for real photos.

reference.py DIR [MODEL...] writes, unless they exist:

    DIR/photos/         the photos
    DIR/large/          the same subjects at 12 megapixels
    DIR/MODEL/          model.onnx, with the JSON files of the model's repository
    DIR/MODEL.json      the library's answer for each photo
    DIR/tasks/CASE/     a model of yolo.py or others.py, and the library's answers in case.json; see check.py

MODEL is a key of MODELS, the start of the name of a case, or "golden" for the small files that `make test` checks. The
default is all of them.
"""

import json
import shutil
import sys
from pathlib import Path

import numpy as np
import skimage
import sklearn
import timm
import torch
import transformers
from huggingface_hub import hf_hub_download
from PIL import Image, ImageOps
from transformers.image_utils import load_image

import golden
import others
import yolo

SKIMAGE = Path(skimage.__file__).parent / "data"
SKLEARN = Path(sklearn.__file__).parent / "datasets/images"


def write_photos(folder, large):
    """Copies the sample photos of scikit-image and scikit-learn, and adds what cameras and browsers would send."""
    folder.mkdir(parents=True, exist_ok=True)
    originals = ["astronaut.png", "camera.png", "chelsea.png", "coffee.png", "coins.png", "motorcycle_left.png",
                 "rocket.jpg", "hubble_deep_field.jpg", "ihc.png", "retina.jpg", "china.jpg", "flower.jpg"]
    for name in originals:
        shutil.copy(SKIMAGE / name if (SKIMAGE / name).exists() else SKLEARN / name, folder)

    def rgb(name):
        return Image.open(folder / name).convert("RGB")

    turned = Image.Exif()
    turned[0x112] = 6
    portrait = rgb("astronaut.png").crop((60, 0, 421, 512))
    portrait.transpose(Image.Transpose.ROTATE_90).save(folder / "portrait.jpg", quality=92, exif=turned)
    rgb("coffee.png").save(folder / "coffee.webp", quality=80)
    rgb("chelsea.png").save(folder / "chelsea.jpg", quality=85, progressive=True)

    # No package has a large photo. These enlargements get a camera's file size from the fine detail of another photo.
    detail = np.asarray(Image.open(SKIMAGE / "gravel.png"), dtype=np.float32)
    detail = np.tile(detail - skimage.filters.gaussian(detail, 1.5), (6, 8))[..., None]

    def enlarge(name, size, to):
        pixels = np.asarray(ImageOps.fit(rgb(name), size, Image.Resampling.LANCZOS)) + 0.4 * detail[:size[1], :size[0]]
        Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(to, quality=92)

    large.mkdir(exist_ok=True)
    for name in originals:
        enlarge(name, (4000, 3000), (large / name).with_suffix(".jpg"))
    enlarge("chelsea.png", (1152, 864), folder / "1mp.jpg")
    shutil.copy(large / "chelsea.jpg", folder / "12mp.jpg")


class Outputs(torch.nn.Module):
    """Returns the named outputs of a model of transformers as a tuple."""

    def __init__(self, model, names):
        super().__init__()
        self.model = model
        self.names = names

    def forward(self, pixel_values):
        outputs = self.model(pixel_values=pixel_values)
        return tuple(outputs[name] for name in self.names)


def export(model, folder, outputs, example=(224, 224), any_size=False, **options):
    dimensions = {0: "n", 2: "h", 3: "w"} if any_size else {0: "n"}
    torch.onnx.export(model.eval(), (torch.randn(2, 3, *example),), folder / "model.onnx", verbose=False,
                      input_names=["pixel_values"], output_names=outputs, dynamic_shapes=(dimensions,), **options)


def top_classes(logits):
    best = logits[0].softmax(-1).topk(5)
    return {"classes": [{"index": int(i), "probability": float(p)} for p, i in zip(best.values, best.indices)]}


# Each of these functions exports a model, and returns a function from an image to the library's answer.


def timm_classifier(repository, folder):
    model = timm.create_model("hf_hub:" + repository, pretrained=True).eval()
    export(model, folder, ["logits"], external_data=False)  # one file, for the peers of the benchmark
    transform = timm.data.create_transform(**timm.data.resolve_model_data_config(model))
    return lambda image: top_classes(model(transform(image)[None]))


def classifier(repository, folder):
    model = transformers.AutoModelForImageClassification.from_pretrained(repository)
    export(Outputs(model, ["logits"]), folder, ["logits"])
    processor = transformers.AutoImageProcessor.from_pretrained(repository)
    return lambda image: top_classes(model(**processor(image, return_tensors="pt")).logits)


def embedder(repository, folder):
    model = transformers.AutoModel.from_pretrained(repository)
    names = ["last_hidden_state", "pooler_output"]
    export(Outputs(model, names), folder, names)
    processor = transformers.AutoImageProcessor.from_pretrained(repository)
    return lambda image: {"embedding": model(**processor(image, return_tensors="pt")).pooler_output[0].tolist()}


def detector(repository, folder):
    model = transformers.AutoModelForObjectDetection.from_pretrained(repository)
    names = ["logits", "pred_boxes"]
    export(Outputs(model, names), folder, names, example=(96, 128), any_size=True)
    processor = transformers.AutoImageProcessor.from_pretrained(repository)

    def answer(image):
        outputs = model(**processor(image, return_tensors="pt"))
        found = processor.post_process_object_detection(outputs, target_sizes=[image.size[::-1]])[0]
        return {"classes": golden.detections(found["boxes"], found["scores"], found["labels"])}

    return answer


MODELS = {
    "resnet18": ("timm/resnet18.a1_in1k", timm_classifier),
    "resnet50": ("microsoft/resnet-50", classifier),
    "vit": ("google/vit-base-patch16-224", classifier),
    "dinov2": ("facebook/dinov2-small", embedder),
    "detr": ("facebook/detr-resnet-50", detector),
}


def record(out, name):
    repository, prepare = MODELS[name]
    print(f"models: exporting {repository} and recording its answers", flush=True)
    folder = out / name
    folder.mkdir(exist_ok=True)
    for file in ["config.json"] if prepare is timm_classifier else ["config.json", "preprocessor_config.json"]:
        shutil.copyfile(hf_hub_download(repository, file), folder / file)
    answer = prepare(repository, folder)
    with torch.no_grad():
        answers = {photo.name: answer(load_image(str(photo))) for photo in sorted((out / "photos").iterdir())}
    (out / f"{name}.json").write_text(json.dumps(answers))


def record_case(out, name, prepare):
    folder = out / "tasks" / name
    if (folder / "case.json").exists():
        return
    print(f"models: exporting {name} and recording its answers", flush=True)
    folder.mkdir(parents=True, exist_ok=True)
    torch.manual_seed(0)
    (folder / "case.json").write_text(json.dumps(prepare(out, folder)))


def main(out, *names):
    out = Path(out).resolve()
    if not (out / "photos/12mp.jpg").exists():
        write_photos(out / "photos", out / "large")
    yolo.write_scenes(out / "scenes", out / "photos")
    for name in names or ["golden", *MODELS, ""]:
        if name == "golden":
            golden.write(Path(__file__).parents[3] / "internal/inference/photo/testdata", Image.open(SKIMAGE / "astronaut.png"))
        elif name not in MODELS:
            for case, prepare in (yolo.cases() | others.cases()).items():
                if case.startswith(name):
                    record_case(out, case, prepare)
        elif not (out / f"{name}.json").exists():
            record(out, name)


if __name__ == "__main__":
    main(*sys.argv[1:])
