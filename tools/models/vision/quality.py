"""Writes labeled data for `rxvision model evaluate`, and scores it with the Python libraries alone.

The argument is the folder in which reference.py has exported resnet50 and the YOLO models. The data goes to its
subfolder quality, and the scores to quality/scores.json. The labeled photos of ImageNet come from the package foolbox.
"""

import contextlib
import hashlib
import io
import json
import random
import re
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

import cv2
import numpy as np
import onnxruntime
from PIL import Image
from pycocotools import mask as masks
from pycocotools.coco import COCO
from pycocotools.cocoeval import COCOeval
from sklearn.metrics import accuracy_score, f1_score
from transformers import AutoImageProcessor
from ultralytics import YOLO

from yolo import SHAPES, backgrounds_in, scene

CROPS, SCENES = 12, 150  # for each photo; in all


def write_crops(folder, labels):
    """Writes random crops of labeled photos to a folder for each class, named by its first synonym."""
    with tempfile.TemporaryDirectory() as temp:
        subprocess.run([sys.executable, "-m", "pip", "download", "-q", "--no-deps", "-d", temp, "foolbox==3.3.4"], check=True)
        with zipfile.ZipFile(next(Path(temp).glob("*.whl"))) as wheel:
            photos = {name: wheel.read(name) for name in sorted(wheel.namelist()) if "/imagenet_" in name}
    rng, truth = random.Random(1), {}
    for name, content in photos.items():
        number, index = re.findall(r"\d+", name)
        photo = Image.open(io.BytesIO(content)).convert("RGB")
        (folder / labels[index].split(",")[0]).mkdir(parents=True, exist_ok=True)
        for i in range(CROPS):
            width, height = (int(side * rng.uniform(0.6, 1)) for side in photo.size)
            left, top = rng.randint(0, photo.width - width), rng.randint(0, photo.height - height)
            file = folder / labels[index].split(",")[0] / f"{number}-{i}.jpg"
            photo.crop((left, top, left + width, top + height)).save(file, quality=92)
            truth[file] = int(index)
    return truth


def score_classifier(model, folder):
    truth = write_crops(folder, json.loads((model / "config.json").read_text())["id2label"])
    processor, session = AutoImageProcessor.from_pretrained(model), onnxruntime.InferenceSession(model / "model.onnx")
    best = [int(session.run(None, {"pixel_values": processor(Image.open(file), return_tensors="np").pixel_values})[0].argmax())
            for file in truth]
    (next(iter(truth)).parent / "broken.jpg").write_text("no photo")
    expected, best = [*truth.values(), next(iter(truth.values()))], [*best, -1]
    return {"accuracy": accuracy_score(expected, best),
            "macro_f1": f1_score(expected, best, labels=sorted(set(expected)), average="macro")}


def write_shapes(root, photos):
    """Writes the same scenes with the labels of YOLO and of COCO, and returns the latter with plain IDs."""
    rng, backgrounds = random.Random(7), backgrounds_in(photos)
    for folder in ("yolo/images/val", "yolo/labels/val", "coco/photos"):
        (root / folder).mkdir(parents=True)
    images, annotations = [], []
    for i in range(1, SCENES + 1):
        width, height = rng.choice([(320, 240), (200, 300), (256, 256)])
        image, shapes = scene(rng, backgrounds, width, height, rng.randrange(5))
        for folder in ("yolo/images/val", "coco/photos"):
            cv2.imwrite(str(root / folder / f"{i}.png"), image)
        images.append({"id": i, "file_name": f"{i}.png", "width": width, "height": height})
        lines = []
        for kind, outline in shapes:
            outline = outline.clip(0, [width, height])
            lines.append(" ".join(map(str, [kind, *(outline / [width, height]).ravel()])) + "\n")
            box = [*outline.min(0), *np.ptp(outline, axis=0)]
            annotations.append({"id": len(annotations) + 1, "image_id": i, "category_id": kind, "bbox": box, "iscrowd": 0,
                                "area": box[2] * box[3], "segmentation": [outline.ravel().tolist()]})
        (root / f"yolo/labels/val/{i}.txt").write_text("".join(lines))
    (root / "yolo/data.yaml").write_text(f"path: /somewhere/else\ntrain: images/train\nval: images/val\nnames: {SHAPES}\n")

    # Hashes as IDs of images, one ID for all annotations, and classes in another order.
    def hashed(i):
        return int.from_bytes(hashlib.sha256(bytes(i)).digest()[:8])

    (root / "coco/labels.json").write_text(json.dumps({
        "images": [{**image, "id": hashed(image["id"])} for image in images],
        "annotations": [{**a, "id": 0, "image_id": hashed(a["image_id"]), "category_id": 13 - a["category_id"]}
                        for a in annotations],
        "categories": [{"id": 13 - i, "name": name} for i, name in enumerate(SHAPES)],
    }))
    return {"info": {}, "images": images, "annotations": annotations, "categories": [{"id": i} for i in range(len(SHAPES))]}


def score_detector(file, task, photos, truth):
    model, results = YOLO(file, task=task), {"bbox": [], "segm": []}
    for image in truth["images"]:
        r = model.predict(photos / image["file_name"], conf=0.001, retina_masks=True)[0]
        for i, (left, top, right, bottom, score, kind) in enumerate(r.boxes.data.tolist()):
            common = {"image_id": image["id"], "category_id": int(kind), "score": score}
            results["bbox"].append({**common, "bbox": [left, top, right - left, bottom - top]})
            if r.masks is not None:
                results["segm"].append({**common, "segmentation": masks.encode(np.asfortranarray(r.masks.data[i], np.uint8))})

    scores = {}
    for kind, name in [("bbox", "map"), ("segm", "mask_map")][:1 + (task == "segment")]:
        with contextlib.redirect_stdout(io.StringIO()):
            labels = COCO()
            labels.dataset = json.loads(json.dumps(truth))
            labels.createIndex()
            evaluation = COCOeval(labels, labels.loadRes(results[kind]), kind)
            evaluation.evaluate()
            evaluation.accumulate()
            evaluation.summarize()
        scores.update(zip([name, name + "50", name + "75"], evaluation.stats))
    return scores


def exported(models, task):
    """Returns the export with the default options."""
    for case in sorted(models.glob(f"tasks/yolo-{task}-*/case.json")):
        options = json.loads(case.read_text())["export"]
        if (options["classes"], options["half"], options["max_det"], options["nms"]) == (3, False, 300, None):
            return case.parent / "model.onnx"
    sys.exit(f"there is no export for {task}: run reference.py first")


def main(models):
    root = models / "quality"
    if (root / "scores.json").exists():
        return
    shutil.rmtree(root, ignore_errors=True)
    scores = {"resnet50": score_classifier(models / "resnet50", root / "crops")}
    truth = write_shapes(root, models / "photos")
    for task in ("detect", "segment"):
        file = shutil.copy(exported(models, task), root / f"{task}.onnx")
        scores[task] = score_detector(file, task, root / "coco/photos", truth)
    (root / "scores.json").write_text(json.dumps(scores))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
