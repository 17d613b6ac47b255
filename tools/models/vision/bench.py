"""Compares the CPU time of vision tasks with that of their Python libraries, on one thread and for equal answers.

bench.py BINARY DIR FILE writes the results to FILE. DIR is that of reference.py. The first two rows take made-up
outputs of a model, which BenchmarkInterpret in internal/inference/task reads as well.
"""

import json
import os
import random
import re
import statistics
import subprocess
import sys
import tempfile
import time
import types
from pathlib import Path

import cv2
import onnxruntime
import torch
import transformers
from ultralytics import YOLO
from ultralytics.utils import nms, ops

import answers
import check
import yolo

SIZE = (1080, 1920)


def python_time(run, repeats=5):
    """Returns the least CPU seconds of a function, and its result."""
    times = []
    for _ in range(repeats + 1):
        start = time.process_time()
        result = run()
        times.append(time.process_time() - start)
    return min(times[1:]), result


def tree_time(pid):
    """Returns the CPU seconds of a process and its children."""
    threads = list(Path(f"/proc/{pid}/task").iterdir())
    children = [child for thread in threads for child in (thread / "children").read_text().split()]
    return sum(int((thread / "schedstat").read_text().split()[0]) for thread in threads) / 1e9 + sum(map(tree_time, children))


def in_turns(run, repeats, binary, folder, *request, **options):
    """Returns the median CPU seconds and the answer, of a function and of a worker with its decoder."""
    python, ours = [], []
    with check.serve(binary, folder, ["--threads", "1"]) as server:
        server.photo(*request, **options)
        run()
        time.sleep(15)  # the worker checks the model for batching in the background
        for _ in range(repeats):
            before, start = tree_time(server.process.pid), time.process_time()
            want = run()
            python.append(time.process_time() - start)
            got = server.photo(*request, **options)
            ours.append(tree_time(server.process.pid) - before)
    print(f"{folder}: CPU ms of each round, ours / Python's:",
          ", ".join(f"{a * 1000:.0f} / {b * 1000:.0f}" for a, b in zip(ours, python, strict=True)))
    return (statistics.median(python), want), (statistics.median(ours), got)


def go_time(task, *outputs):
    """Returns the CPU seconds from a model's outputs to the JSON of the answer, and the answer."""
    with tempfile.TemporaryDirectory() as temp:
        for i, output in enumerate(outputs):
            output.numpy().tofile(Path(temp, str(i)))
        Path(temp, "case.json").write_text(json.dumps({"task": task, "shapes": [o.shape for o in outputs]}))
        said = subprocess.check_output(
            ["go", "test", "-run", "^$", "-bench", "Interpret", "-cpu", "1", "-count", "3", "./internal/inference/task"],
            env=os.environ | {"RXVISION_BENCH_OUTPUTS": temp}, text=True)
        return min(map(float, re.findall(r"(\d+) ns/op", said))) / 1e9, json.loads(Path(temp, "answer.json").read_text())


def smooth(planes, side):
    return torch.nn.functional.interpolate(torch.randn(1, planes, 12, 12), (side, side), mode="bicubic").contiguous()


def masks(*_):
    boxes, prototypes = torch.zeros(1, 4 + 80 + 32, 8400), smooth(32, 160)
    for i in range(10):
        boxes[0, :5, i] = torch.tensor([80 + 53 * i, 260 + 120 * (i % 2), 90 + 8 * i, 200 - 9 * i, 0.9 - i / 100])
        boxes[0, 84:, i] = torch.randn(32)

    def run():
        found = nms.non_max_suppression(boxes.clone(), 0.25, 0.7, nc=80)[0]
        scaled = ops.scale_boxes((640, 640), found[:, :4], SIZE)
        pixels = ops.process_mask_native(prototypes[0], found[:, 6:], scaled, SIZE)
        return {"classes": [{"index": int(row[5]), "probability": float(row[4]), "box": box.tolist(),
                             "mask": answers.encode_mask(mask.numpy())} for row, box, mask in zip(found, scaled, pixels)]}

    return python_time(run), go_time("segment", boxes, prototypes)


def semantic(*_):
    logits, processor = smooth(150, 128), transformers.SegformerImageProcessor()
    seconds, classes = python_time(
        lambda: processor.post_process_semantic_segmentation(types.SimpleNamespace(logits=logits), [SIZE])[0], 2)
    return (seconds, {"segments": answers.regions(classes.numpy())}), go_time("semantic", logits)


def whole_photo(binary, out):
    with tempfile.TemporaryDirectory() as temp:
        folder, photo = Path(temp), Path(temp, "photo.jpg")
        yolo.export(out, folder, "segment", imgsz=640)
        rng, backgrounds = random.Random(3), yolo.backgrounds_in(out / "photos")
        tiles = [[yolo.scene(rng, backgrounds, 384, 360, 1)[0] for _ in range(5)] for _ in range(3)]
        cv2.imwrite(photo, cv2.vconcat([cv2.hconcat(row) for row in tiles]))

        model = YOLO(folder / "model.onnx", task="segment")
        model.predict(photo, verbose=False)
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1  # idle threads would spin, and count against Python
        model.predictor.model.backend.session = onnxruntime.InferenceSession(folder / "model.onnx", options)
        python, ours = in_turns(lambda: yolo.answer(model.predict(photo, retina_masks=True, max_det=10, verbose=False)[0]),
                                21, binary, folder, "segment", photo, top_k=10)
        assert len(python[1]["classes"]) == 10
        return python, ours


def zero_shot(binary, out):
    labels = [f"a {name}" for name in "cat dog car bus cup tree boat bird fish horse chair table phone book shoe hat clock "
                                      "lamp bike plane".split()]
    photo = out / "photos/chelsea.png"
    pipeline = transformers.pipeline("zero-shot-image-classification", "google/siglip-base-patch16-224")

    def run():
        found = pipeline(str(photo), candidate_labels=labels)
        return {"classes": [{"index": labels.index(c["label"]), "probability": c["score"]} for c in found]}

    return in_turns(run, 5, binary, out / "tasks/siglip", "zero-shot", photo, labels=labels)


def main(binary, out, file):
    torch.manual_seed(0)
    cv2.setNumThreads(1)
    rows = []
    for measure, target in (masks, 10), (semantic, 10), (whole_photo, 2), (zero_shot, 5):
        torch.set_num_threads(1)
        (python, want), (ours, got) = measure(binary, Path(out).resolve())
        answers.compare(got, want, {})
        rows.append({"name": measure.__name__, "python_ms": round(1000 * python, 1), "rxvision_ms": round(1000 * ours, 1),
                     "ratio": round(python / ours, 1), "target": target})
        print(rows[-1], flush=True)
    commit = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], text=True).strip()
    Path(file).parent.mkdir(exist_ok=True)
    Path(file).write_text(json.dumps({"commit": commit, "rows": rows}, indent=2) + "\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
