"""Trains a small classifier and a detector, damages them in ordinary ways, and scores all without rxvision.

The argument is a folder. Its subfolder damage gets the data as TASK, the models as TASK-NAME.onnx, and scores.json.
Ultralytics predicts, and scikit-learn and pycocotools count. The class "rare" is 1.5 % of the labels.
"""

import contextlib
import io
import json
import random
import shutil
import sys
from pathlib import Path

import numpy as np
import onnx
import torch
from onnxruntime import quantization
from PIL import Image, ImageDraw
from pycocotools.coco import COCO
from pycocotools.cocoeval import COCOeval
from sklearn.metrics import accuracy_score, f1_score
from torch import nn
from torch.nn import functional as F
from ultralytics import YOLO

SIDE, STRIDE, PHOTOS, RARE_EVERY = 48, 8, 200, 66
NAMES = ["red disc", "blue disc", "red square", "rare"]
COLORS = [(220, 40, 40), (40, 40, 220), (220, 40, 40), (40, 200, 40)]

INPUT_DAMAGES = {
    "swapped-channels": lambda x: x.flip(1),
    "gray": lambda x: x.mean(1, keepdim=True).repeat(1, 3, 1, 1),
    "scaled-twice": lambda x: x / 255,
    "not-scaled": lambda x: x * 255,
    "inverted": lambda x: 1 - x,
    "wrong-layout": lambda x: x.permute(0, 2, 3, 1).reshape(x.shape),
}
SCORE_DAMAGES = {
    "shifted-labels": lambda p: p.roll(1, 1),
    "sorted-labels": lambda p: p[:, np.argsort(NAMES).tolist()],
    "lost-class": lambda p: torch.cat([p[:, :3], p[:, 3:] * 0], 1),
    "low-confidence": lambda p: p * 0.2,
    "high-confidence": lambda p: p * 0.7 + 0.3,
}
BOX_DAMAGES = {"swapped-axes": lambda b: b[:, [1, 0, 3, 2]]}
ONLY_FOR_OBJECTS = ["not-scaled", "low-confidence", "high-confidence", *BOX_DAMAGES]  # the best class stays


def scene(rng, kinds):
    """Returns a photo with a shape of each kind, and their boxes in COCO's form."""
    noise = np.random.default_rng(rng.getrandbits(32)).integers(60, 140, (SIDE, SIDE, 3), np.uint8)
    photo, boxes = Image.fromarray(noise), []
    for kind, quarter in zip(kinds, rng.sample(range(4), len(kinds))):
        size = rng.randint(16, 22)
        left, top = (half * SIDE // 2 + rng.randint(0, SIDE // 2 - size) for half in divmod(quarter, 2))
        draw = ImageDraw.Draw(photo)
        (draw.rectangle if kind == 2 else draw.ellipse)([left, top, left + size - 1, top + size - 1], COLORS[kind])
        boxes.append([left, top, size, size])
    return photo, boxes


def examples(task, seed, count):
    """Returns photos as a tensor, and the kinds and boxes of their shapes."""
    rng = random.Random(seed)
    kinds = [rng.choices(range(len(NAMES)), k=1 if task == "classify" else 2) for _ in range(count)]
    photos, boxes = zip(*(scene(rng, k) for k in kinds))
    return torch.tensor(np.stack(photos)).permute(0, 3, 1, 2) / 255, torch.tensor(kinds), torch.tensor(boxes).float()


class Net(nn.Module):
    """A network with the outputs of YOLOv8."""

    def __init__(self, task):
        super().__init__()
        self.task, self.damage = task, None
        layers = []
        for before, after, stride in (3, 12, 2), (12, 24, 2), (24, 32, 2), (32, 32, 1):
            layers += [nn.Conv2d(before, after, 3, stride, 1), nn.BatchNorm2d(after), nn.ReLU()]
        self.body, self.head = nn.Sequential(*layers), nn.Conv2d(32, 4 + len(NAMES), 1)
        nn.init.constant_(self.head.bias[4:], -4)

    def raw(self, x):
        """Returns the box and the logits of each cell."""
        y = self.head(self.body(x))
        steps = torch.arange(y.shape[2]) + 0.5
        centers = y[:, :2] + torch.stack(torch.meshgrid(steps, steps, indexing="xy"))
        return torch.cat([centers, y[:, 2:4] + 2.4], 1).flatten(2) * STRIDE, y[:, 4:].flatten(2)

    def forward(self, x):
        def damaged(damages, value):
            return damages[self.damage](value) if self.damage in damages else value

        boxes, logits = self.raw(damaged(INPUT_DAMAGES, x))
        if self.task == "classify":
            scores = damaged(SCORE_DAMAGES, logits.amax(2).softmax(1))
            return scores / scores.sum(1, keepdim=True)
        return torch.cat([damaged(BOX_DAMAGES, boxes), damaged(SCORE_DAMAGES, logits.sigmoid())], 1)

    def loss(self, x, kinds, truth):
        boxes, logits = self.raw(x)
        if self.task == "classify":
            return F.cross_entropy(logits.amax(2), kinds[:, 0])
        truth = torch.cat([truth[..., :2] + truth[..., 2:] / 2, truth[..., 2:]], 2)
        columns, rows = ((truth[..., :2] // (SIDE // 2)) * 3 + 1).long().unbind(2)  # the middle cell of its quarter
        photos, cells = torch.arange(len(x))[:, None], rows * (SIDE // STRIDE) + columns
        wanted = torch.zeros_like(logits)
        wanted[photos, kinds, cells] = 1
        return 50 * F.binary_cross_entropy_with_logits(logits, wanted) + F.l1_loss(boxes[photos, :, cells], truth)


def train(task, seed, steps):
    torch.manual_seed(seed)
    net, data = Net(task), examples(task, seed, 2000)
    optimizer = torch.optim.Adam(net.parameters(), 0.01)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, steps)
    for _ in range(steps):
        batch = torch.randint(2000, [24])
        optimizer.zero_grad()
        net.loss(*(part[batch] for part in data)).backward()
        optimizer.step()
        schedule.step()
    return net.eval()


def export(net, file, damage=None, side=SIDE):
    net.damage = damage
    torch.onnx.export(net, torch.zeros(1, 3, side, side), file, input_names=["images"], output_names=["output0"],
                      opset_version=18, dynamo=False)
    model = onnx.load(file)
    onnx.helper.set_model_props(model, {
        "author": "Ultralytics", "version": "8.4.190", "task": net.task, "stride": str(STRIDE), "batch": "1",
        "imgsz": str([side, side]), "names": str(dict(enumerate(NAMES))), "args": "{'nms': False}", "end2end": "False",
    })
    onnx.save(model, file)


class Calibration(quantization.CalibrationDataReader):
    def __init__(self, task):
        self.inputs = ({"images": x[None].numpy()} for x in examples(task, 3, 64)[0])

    def get_next(self):
        return next(self.inputs, None)


def write_models(root, task):
    def file(name):
        return root / f"{task}-{name}.onnx"

    steps = 200 if task == "classify" else 700
    net = train(task, 1, steps)
    export(net, file("original"))
    for damage in [*INPUT_DAMAGES, *SCORE_DAMAGES, *BOX_DAMAGES]:
        if task == "detect" or damage not in ONLY_FOR_OBJECTS:
            export(net, file(damage), damage)
    export(net, file("wrong-size"), side=SIDE // 3)
    export(train(task, 1, 2), file("first-checkpoint"))

    export(train(task, 2, steps), file("good-retraining"))
    quantization.quantize_static(file("original"), file("good-int8"), Calibration(task), per_channel=True,
                                 reduce_range=True, op_types_to_quantize=["Conv"], nodes_to_exclude=["/head/Conv"],
                                 activation_type=quantization.QuantType.QUInt8)


def write_data(folder, task):
    """Writes the photos to evaluate, and returns their labels in COCO's form."""
    rng, images, annotations = random.Random(4), [], []
    for i in range(1, PHOTOS + 1):
        kinds = [3 if i % RARE_EVERY == 0 else rng.randrange(3) for _ in range(1 if task == "classify" else 2)]
        photo, boxes = scene(rng, kinds)
        images.append({"id": i, "file_name": f"{NAMES[kinds[0]]}/{i}.png"})
        (folder / NAMES[kinds[0]]).mkdir(parents=True, exist_ok=True)
        photo.save(folder / images[-1]["file_name"])
        for kind, box in zip(kinds, boxes):
            annotations.append({"id": len(annotations) + 1, "image_id": i, "category_id": kind, "bbox": box,
                                "area": box[2] * box[3], "iscrowd": 0})

    truth = {"info": {}, "images": images, "annotations": annotations,
             "categories": [{"id": i, "name": name} for i, name in enumerate(NAMES)]}
    (folder / "labels.json").write_text(json.dumps(truth))
    return truth


def score(file, task, folder, truth):
    model = YOLO(file, task=task)
    results = [model.predict(folder / image["file_name"], conf=0.001)[0] for image in truth["images"]]
    if task == "classify":
        wanted, best = [a["category_id"] for a in truth["annotations"]], [r.probs.top1 for r in results]
        return {"accuracy": accuracy_score(wanted, best), "macro_f1": f1_score(wanted, best, average="macro")}

    found = [{"image_id": i, "category_id": int(kind), "score": p, "bbox": [left, top, right - left, bottom - top]}
             for i, r in enumerate(results, 1) for left, top, right, bottom, p, kind in r.boxes.data.tolist()]
    if not found:
        return {"map": 0, "precision": 0, "recall": 0, "count_error": 1}
    with contextlib.redirect_stdout(io.StringIO()):
        labels = COCO(folder / "labels.json")
        e = COCOeval(labels, labels.loadRes(found), "bbox")
        e.evaluate()
        e.accumulate()
        e.summarize()

    is_right = [match > 0 for image in e.evalImgs if image and image["aRng"] == e.params.areaRng[0]
                for match, p in zip(image["dtMatches"][0], image["dtScores"]) if p > 0.25]
    miscounted = sum(abs(int((r.boxes.conf > 0.25).sum()) - len(labels.imgToAnns[i])) for i, r in enumerate(results, 1))
    return {"map": e.stats[0], "precision": sum(is_right) / max(1, len(is_right)),
            "recall": sum(is_right) / len(labels.anns), "count_error": miscounted / len(labels.anns)}


def main(root):
    if (root / "scores.json").exists():
        return
    shutil.rmtree(root, ignore_errors=True)
    torch.set_num_threads(1)
    scores = {}
    for task in ("classify", "detect"):
        truth = write_data(root / task, task)
        write_models(root, task)
        scores[task] = {file.stem.removeprefix(task + "-"): score(file, task, root / task, truth)
                        for file in sorted(root.glob(f"{task}-*.onnx"))}
    (root / "scores.json").write_text(json.dumps(scores))


if __name__ == "__main__":
    main(Path(sys.argv[1], "damage"))
