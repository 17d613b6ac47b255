"""Classifies a folder of photos with Ray Data and ONNX Runtime, as `rxvision batch` does with a model of timm.

It writes Parquet, and prints one line of JSON with its times and the first row.
"""

import argparse
import functools
import io
import json
import os
import time

import numpy as np
import onnxruntime
import pyarrow.parquet
import ray
from PIL import Image

BATCH_SIZE = 8
BLOCK_SIZE = 32
TOP_K = 5


def preprocess(photo, config):
    """Resizes, crops and normalizes a photo as timm does."""
    size = config["input_size"][-1]
    scale = int(size / config["crop_pct"]) / min(photo.size)
    photo = photo.convert("RGB").resize([int(side * scale + 1e-9) for side in photo.size], Image.Resampling.BICUBIC)
    left, top = (round((side - size) / 2) for side in photo.size)
    pixels = np.asarray(photo.crop((left, top, left + size, top + size)), np.float32) / 255
    return ((pixels - np.float32(config["mean"])) / np.float32(config["std"])).transpose(2, 0, 1)


def decode(batch, config):
    tensors = [preprocess(Image.open(io.BytesIO(content)), config) for content in batch["bytes"]]
    return {"path": batch["path"], "tensor": np.stack(tensors)}


class Classifier:
    def __init__(self, model, config, threads):
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = threads
        self.session = onnxruntime.InferenceSession(os.path.join(model, "model.onnx"), options)
        self.config = config

    def __call__(self, batch):
        started = time.time()
        if "tensor" not in batch:
            batch = decode(batch, self.config)
        logits = self.session.run(None, {self.session.get_inputs()[0].name: batch["tensor"]})[0]
        scores = np.exp(logits - logits.max(axis=1, keepdims=True))
        scores /= scores.sum(axis=1, keepdims=True)
        best = np.argsort(-scores, axis=1)[:, :TOP_K]
        return {
            "path": batch["path"],
            "index": best.tolist(),
            "probability": np.take_along_axis(scores, best, axis=1).tolist(),
            "started": np.full(len(best), started),
            "finished": np.full(len(best), time.time()),
        }


def classify_in_task(batch, model, config):
    """Keeps the model in the worker process, as Ray reuses those."""
    cache = vars(onnxruntime)  # this file's own globals are sent again with each task
    if "classifier" not in cache:
        cache["classifier"] = Classifier(model, config, threads=1)
    return cache["classifier"](batch)


def build(layout, photos, model, config, cpus):
    # By default, a block has only a few photos, and each costs a task and an output file.
    blocks = max(2 * cpus, len(os.listdir(photos)) // BLOCK_SIZE)
    data = ray.data.read_binary_files(photos, include_paths=True, override_num_blocks=blocks)

    def in_actors(data, count, threads):
        # Actors that reserve all CPUs would leave none for reading and writing.
        return data.map_batches(
            Classifier,
            fn_constructor_args=(model, config, threads),
            compute=ray.data.ActorPoolStrategy(size=count),
            num_cpus=0,
            batch_size=BATCH_SIZE,
        )

    if layout == "tasks":  # reading, decoding, the model and writing in one task
        return data.map_batches(classify_in_task, fn_args=(model, config), batch_size=BATCH_SIZE)
    if layout == "actors":  # decoding and the model in one actor for each CPU
        return in_actors(data, cpus, threads=1)
    decoded = data.map_batches(functools.partial(decode, config=config), batch_size=BATCH_SIZE)
    return in_actors(decoded, cpus, threads=1)  # "stages": decoding in tasks, and the model in actors


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("layout", choices=["tasks", "actors", "stages"])
    for name in "model", "photos", "output", "temp":
        parser.add_argument(name, type=os.path.abspath)
    args = parser.parse_args()
    with open(os.path.join(args.model, "config.json")) as f:
        config = json.load(f)["pretrained_cfg"]

    cpus = len(os.sched_getaffinity(0))
    ray.init(address="local", num_cpus=cpus, include_dashboard=False, _node_ip_address="127.0.0.1", _temp_dir=args.temp)
    ray.data.DataContext.get_current().enable_progress_bars = False
    start = time.time()
    build(args.layout, args.photos, args.model, config, cpus).write_parquet(args.output)
    seconds = time.time() - start

    rows = pyarrow.parquet.read_table(args.output).to_pydict()
    result = {
        "Rows": len(set(rows["path"])),
        "Index": rows["index"][0][0],
        "Probability": rows["probability"][0][0],
        "JobSeconds": seconds,
        "WorkSeconds": max(rows["finished"]) - min(rows["started"]),
        "Ended": start + seconds,
    }
    print("result", json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
