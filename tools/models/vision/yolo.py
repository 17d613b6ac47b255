"""Trains a small model of Ultralytics for each task, and exports them with every pair of options.

The models learn to find colored shapes on photos, at 96 pixels. That takes a few minutes on a CPU.
"""

import functools
import itertools
import random
import shutil
import tempfile
from pathlib import Path

import cv2
import numpy as np
import onnx
import torch
from onnxruntime.capi.onnxruntime_pybind11_state import Fail
from ultralytics import RTDETR, YOLO, settings
from ultralytics.utils import nms

from answers import encode_mask, regions, sampled_depth

SIDE = 96
SHAPES = ["disc", "brick", "wedge"]
COLORS = [(30, 30, 230), (30, 220, 30), (230, 60, 20)]  # blue, green, red, as in OpenCV
SUFFIXES = {"segment": "-seg", "detect": "", "pose": "-pose", "obb": "-obb", "semantic": "-sem", "depth": "-depth",
            "classify": "-cls"}
BOX_TASKS = ["detect", "segment", "pose", "obb"]

# The values of each export option. The first is the default. "exporter" leaves out what older versions did not write.
OPTIONS = {
    "task": list(SUFFIXES), "nms": [None, True, False], "dynamic": [False, True], "half": [False, True], "batch": [1, 4],
    "max_det": [300, 2, 1200], "imgsz": [96, (96, 160)], "classes": [3, 1, 80], "exporter": ["8.4.190", "8.3.100"],
}


# The library adds max_wh times the class index to each box, which rounds its coordinates and can change what is merged:
# see findings/ultralytics-class-index-changes-nms.sh. Our inputs are small, so a smaller offset keeps the classes apart.
nms.non_max_suppression = functools.partial(nms.non_max_suppression, max_wh=512)


def scene(rng, backgrounds, width, height, count):
    """Returns a photo with shapes, and the class and outline of each."""
    image = (cv2.resize(rng.choice(backgrounds), (width, height)) * 0.6).astype(np.uint8)
    side, shapes = max(width, height), []
    for _ in range(count):
        kind, radius, angle = rng.randrange(3), min(side * rng.uniform(0.1, 0.18), min(width, height) / 2), rng.uniform(0, 3)
        steps = np.linspace(0, 2 * np.pi, 16, endpoint=False)
        outline = [np.c_[np.cos(steps), 0.8 * np.sin(steps)], [[-0.9, -0.4], [0.9, -0.4], [0.9, 0.4], [-0.9, 0.4]],
                   [[-0.7, -0.6], [1, 0], [-0.7, 0.6]]][kind]
        turn = np.array([[np.cos(angle), np.sin(angle)], [-np.sin(angle), np.cos(angle)]])
        center = [rng.uniform(radius, width - radius), rng.uniform(radius, height - radius)]
        shapes.append((kind, np.array(outline) * radius @ turn + center))
        cv2.fillPoly(image, [shapes[-1][1].astype(np.int32)], COLORS[kind])
    return image, shapes


def backgrounds_in(photos):
    return [cv2.imread(str(photos / name)) for name in ("coffee.png", "china.jpg", "camera.png", "rocket.jpg")]


def write_scenes(folder, photos):
    """Writes the photos on which the models are compared."""
    folder.mkdir(exist_ok=True)
    rng, backgrounds = random.Random(2), backgrounds_in(photos)
    for name, width, height in [("square.png", 96, 96), ("small.png", 71, 50), ("vga.jpg", 640, 480),
                                ("portrait.jpg", 451, 803), ("1080p.jpg", 1920, 1080)]:
        cv2.imwrite(str(folder / name), scene(rng, backgrounds, width, height, 3)[0])


def label_line(task, kind, outline):
    low, high = outline.min(0), outline.max(0)
    box = [*(low + high) / 2 / SIDE, *(high - low) / SIDE]
    values = {
        "segment": (outline / SIDE).ravel(),
        "pose": box + [v for x, y in (outline.mean(0), low, high) for v in (x / SIDE, y / SIDE, 2)],
        "obb": (cv2.boxPoints(cv2.minAreaRect(outline.astype(np.float32))) / SIDE).clip(0, 1).ravel(),
    }.get(task, box)
    return " ".join(map(str, [kind, *values]))


def write_data(root, task, photos):
    """Writes a data set in the task's format, and returns what `train` takes as its data."""
    rng, backgrounds = random.Random(1), backgrounds_in(photos)

    def path(*parts):
        root.joinpath(*parts).parent.mkdir(parents=True, exist_ok=True)
        return root.joinpath(*parts)

    for split, count in ("train", 480 if task == "segment" else 240), ("val", 12):
        for i in range(count):
            image, shapes = scene(rng, backgrounds, SIDE, SIDE, 1 if task == "classify" else rng.randint(1, 3))
            if task == "classify":
                cv2.imwrite(path(split, SHAPES[shapes[0][0]], f"{i}.png"), image)
                continue
            cv2.imwrite(path("images", split, f"{i}.png"), image)
            path("labels", split, f"{i}.txt").write_text("\n".join(label_line(task, *shape) for shape in shapes))
            classes = np.zeros((SIDE, SIDE), np.uint8)
            for kind, outline in shapes:
                cv2.fillPoly(classes, [outline.astype(np.int32)], kind)
            cv2.imwrite(path("masks", split, f"{i}.png"), classes)
            cv2.imwrite(path("depth", split, f"{i}.png"), 5000 - 1500 * classes.astype(np.uint16))
    more = {"pose": "kpt_shape: [3, 3]\n", "semantic": "masks_dir: masks\n"}.get(task, "")
    path("data.yaml").write_text(f"train: images/train\nval: images/val\nnames: {['depth'] if task == 'depth' else SHAPES}\n{more}")
    return root if task == "classify" else root / "data.yaml"


def trained(out, task):
    """Returns the checkpoint for a task. The others start from that of the task segment."""
    checkpoint = out / "checkpoints" / f"{task}.pt"
    if checkpoint.exists():
        return checkpoint
    settings.update(mlflow=False, sync=False)
    model = YOLO(f"yolo26n{SUFFIXES[task]}.yaml")
    if task != "segment":
        model.load(trained(out, "segment"))
    print(f"models: training Ultralytics' task {task}", flush=True)
    with tempfile.TemporaryDirectory() as temp:
        model.train(data=str(write_data(Path(temp, "data"), task, out / "photos")), project=temp, imgsz=SIDE, batch=8, nbs=8,
                    epochs=4 if task == "segment" else 2, optimizer="AdamW", lr0=0.003, warmup_epochs=0, mosaic=0,
                    workers=0, val=False, plots=False, amp=False)
        checkpoint.parent.mkdir(exist_ok=True)
        shutil.copy(model.trainer.last, checkpoint)
    return checkpoint


def set_classes(model, count):
    """Gives a trained model one class, or many of which the last three are the trained ones."""
    head = model.model[-1]
    rows = torch.arange(count) % 3
    handicap = torch.where(torch.arange(count) >= count - 3, 0.0, 4 + torch.arange(count) / 20)
    if hasattr(head, "linear"):
        layers = [head.linear]
    elif hasattr(head, "classifier"):
        layers = [head.classifier[-1]]
        rows = (rows + 1) % 3  # the first class is also the background
    else:
        layers = [branch[-1] for branch in [*head.cv3, *head.one2one_cv3]]
        head.no += count - head.nc
    for layer in layers:
        layer.weight = torch.nn.Parameter(layer.weight[rows])
        layer.bias = torch.nn.Parameter(layer.bias[rows] - handicap)
        layer.out_channels = count
    head.nc = model.nc = count
    model.names = {i: f"class {i}" for i in range(count)}


def is_valid(row):
    if row["task"] not in BOX_TASKS and (row["nms"], row["max_det"]) != (None, 300):
        return False
    return row["task"] != "depth" or row["classes"] == 3


def combinations():
    """Returns few sets of options among which every valid pair of values occurs."""
    rows = [row for values in itertools.product(*OPTIONS.values()) if is_valid(row := dict(zip(OPTIONS, values)))]
    pairs = [set(itertools.combinations(row.items(), 2)) for row in rows]
    missing, chosen = set().union(*pairs), []
    while missing:
        best = max(range(len(rows)), key=lambda i: len(pairs[i] & missing))
        missing -= pairs[best]
        chosen.append(rows[best])
    return chosen


def export(out, folder, task, classes=3, exporter=OPTIONS["exporter"][0], **options):
    """Writes folder/model.onnx."""
    model = YOLO(shutil.copy(trained(out, task), folder / "model.pt"))
    if classes != 3:
        set_classes(model.model, classes)
    model.export(format="onnx", **options)
    (folder / "model.pt").unlink()
    if exporter == "8.3.100":
        shutil.copy(folder / "model.onnx", folder / "newer")
        forget(folder / "model.onnx", "head", "end2end", version=exporter)


def forget(file, *keys, version):
    model = onnx.load(file)
    properties = {p.key: p.value for p in model.metadata_props if p.key not in keys}
    onnx.helper.set_model_props(model, properties | {"version": version})
    onnx.save(model, file)


def answer(result):
    """Returns a result of Ultralytics in the form of rxvision's answers."""
    if result.probs is not None:
        return {"classes": [{"index": i, "probability": float(result.probs.data[i])} for i in result.probs.top5]}
    if getattr(result, "semantic_mask", None) is not None:
        return {"segments": regions(result.semantic_mask.data.numpy())}
    if getattr(result, "depth", None) is not None:
        return {"depth": sampled_depth(result.depth.data.numpy())}
    boxes = result.boxes if result.obb is None else result.obb
    found = [{"index": int(c), "probability": float(p), "box": b.tolist()} for c, p, b in zip(boxes.cls, boxes.conf, boxes.xyxy)]
    for i, one in enumerate(found):
        if result.masks is not None:
            one["mask"] = encode_mask(result.masks.data[i].numpy())
        if result.keypoints is not None:
            one["keypoints"] = result.keypoints.data[i].tolist()
        if result.obb is not None:
            one["corners"] = result.obb.xyxyxyxy[i].tolist()
    return {"classes": found}


def requests(model, scenes, imgsz, variants):
    """Returns the library's answer for each photo and each set of options. It is None where the library fails."""

    def predict(photo, options):
        try:
            return answer(model.predict(photo, imgsz=imgsz, retina_masks=True, verbose=False, **options)[0])
        except Fail:  # see findings/ultralytics-dynamic-top-k.sh
            return None

    return [{"photo": str(photo), "options": options, "answer": predict(photo, options)}
            for photo in sorted(scenes.iterdir()) for options in variants]


def prepare(out, folder, row):
    export(out, folder, **row)
    variants = [{}]
    if row["task"] in BOX_TASKS:
        last = row["classes"] - 1
        variants += [{"conf": 0.02, "max_det": 1000} | ({"iou": 0.4} if row["nms"] is None else {}),
                     {"conf": 0.1, "classes": [last], "max_det": 1}]

    # An older version of the library would run its own export. This one needs the keys that were removed.
    with tempfile.TemporaryDirectory() as temp:
        file = folder / "model.onnx"
        if (folder / "newer").exists():
            file = shutil.move(folder / "newer", Path(temp, "model.onnx"))
        found = requests(YOLO(file, task=row["task"]), out / "scenes", row["imgsz"], variants)
    return {"library": "Ultralytics", "model": "YOLO26", "task": row["task"], "weights": "trained here", "export": row,
            "requests": found}


def prepare_rtdetr(out, folder):
    torch.manual_seed(0)
    model = RTDETR("rtdetr-l.yaml")
    for module in model.model.modules():  # without statistics, an untrained model ignores its input
        if isinstance(module, torch.nn.BatchNorm2d):
            module.momentum = 1
    photos = [cv2.resize(cv2.imread(str(photo)), (160, 160)) for photo in (out / "scenes").iterdir()]
    with torch.no_grad():
        model.model.train()(torch.tensor(np.array(photos)).permute(0, 3, 1, 2) / 255)
    model.model.eval()
    model.save(folder / "model.pt")
    RTDETR(folder / "model.pt").export(format="onnx", imgsz=160)
    (folder / "model.pt").unlink()
    found = requests(RTDETR(folder / "model.onnx"), out / "scenes", 160, [{"conf": 0.001, "max_det": 5}])
    return {"library": "Ultralytics", "model": "RT-DETR", "task": "detect", "weights": "random", "requests": found}


def cases():
    """Returns, by name, functions that export a model to a folder and return what its library answers."""
    found = {"yolo-rtdetr": prepare_rtdetr}
    for i, row in enumerate(combinations()):
        found[f"yolo-{row['task']}-{i}"] = lambda out, folder, row=row: prepare(out, folder, row)
    return found
