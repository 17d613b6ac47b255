"""Has the engine of `rxvision batch` run a model, and reads its rows."""

import collections
import contextlib
import hashlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import urllib.parse
from pathlib import Path

import numpy as np

MAX_SHARED_PROCESSORS = 4  # each costs memory
OBJECT_TASKS = ("detect", "segment", "pose")
LOWEST_THRESHOLD, MAX_OBJECTS, TOP_CLASSES = 0.001, 10_000, 5
ROWS = Path("rows")  # the engine's output, from which it continues after a preemption
DATATYPES = {"FP16": "<f2", "FP32": "<f4", "FP64": "<f8", "UINT8": "u1", "INT32": "<i4", "INT64": "<i8", "BOOL": "?"}


class Refusal(Exception):
    """A reason to stop, which the user can act on."""


class Failure(Exception):
    """The error of one input, which takes the place of its answer."""


def run(main):
    """Runs a program. After SIGTERM, the engine gets the time to save its rows."""
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        main()
    except Refusal as refusal:
        sys.exit(f"error: {refusal}")


def file_digest(path):
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


@contextlib.contextmanager
def input_list(items):
    """Yields the path of a file that names the inputs for the engine."""
    photos, tables, rows = {}, {}, collections.defaultdict(set)
    for item in items:
        if item.row is None:
            photos[item.id] = item
        else:
            key = item.id.partition("#")[0]
            tables[key] = item.file
            rows[key].add(item.row)

    with tempfile.TemporaryDirectory() as temp:
        with open(Path(temp, "list"), "w") as file:
            for key in sorted(photos):
                entry = {"Key": key, "Path": photos[key].file, "Features": photos[key].features}
                print(json.dumps(entry, default=str), file=file)
            for key in sorted(tables):
                print(json.dumps({"Key": key, "Path": tables[key], "Rows": sorted(rows[key])}), file=file)
        yield file.name


class Worker:
    """A model in a Triton repository. Each call starts the node's worker program for it.

    takes is "photos", "texts" or "columns". labels lists the model's classes, or is None if it does not state them.
    features lists the features that each of a photo's further inputs holds. Clients get the answers above threshold,
    which may be None for classes, and at most top_k objects. limits holds those of the two that the version sets.
    """

    def __init__(self, repository, settings):
        self.repository, self.name, self.columns = repository, settings.model, settings.columns
        self.candidates = None  # the classes for a zero-shot model to choose from
        self.object_limit = 0  # that the data needs

        serving = self._engine({}, action="describe")
        properties = serving["Metadata"].get("properties") or {}
        self.release = serving["Server"]["version"]
        self.inputs = serving["Metadata"]["inputs"]
        self.labels = json.loads(properties.get("rxvision.labels") or properties.get("rxvision_photo_labels") or "null")
        self.takes, self.task = "columns", "classify"
        self.features = json.loads(properties.get("rxvision.features") or "{}")
        if self.features and properties.get("rxvision_photo_task") != "classify":
            raise Refusal("the model takes features, which a job supports only for a classifier of photos")
        if properties.get("rxvision.refusal"):
            raise Refusal("the model takes no photos: " + properties["rxvision.refusal"])

        if properties.get("rxvision_photo_task"):
            self.takes, self.task = "photos", properties["rxvision_photo_task"]
        elif properties.get("rxvision_text_rerank"):
            self.takes, self.task = "texts", "rerank"
        elif properties.get("rxvision_text_classes"):
            self.takes, self.labels = "texts", serving["TextLabels"]
        elif properties.get("rxvision_text_embedding"):
            self.takes, self.task = "texts", "embed"

        own = json.loads(properties.get("rxvision.postprocess", "{}"))
        self.limits = {name.lower(): value for name, value in own.items()
                       if name.lower() in ("threshold", "top_k") and value}
        self.threshold = serving["Threshold"] if self.task in OBJECT_TASKS else self.limits.get("threshold")
        self.lowest_threshold = min(LOWEST_THRESHOLD, serving["Threshold"])
        self.top_k = serving["TopK"]

    def request(self):
        """Returns the engine's settings. They do not depend on the threshold that is scored."""
        if self.takes != "photos":
            task = {"classify": "classify_text", "embed": "embeddings"}[self.task] if self.takes == "texts" else ""
            return {"task": task, "columns": self.columns or ""}

        query = {}
        if self.task in OBJECT_TASKS:
            query["threshold"] = self.lowest_threshold
            query["top_k"] = self.limits.get("top_k", min(max(self.top_k, self.object_limit), MAX_OBJECTS))
        elif self.task != "embed":
            query = {"top_k": TOP_CLASSES, **({"threshold": 0} if "threshold" in self.limits else {})}
        if self.task == "segment":
            query["masks"] = "rle"
        if self.candidates:
            query["labels"] = json.dumps(self.candidates, ensure_ascii=False)
        return {"task": self.task, "options": urllib.parse.urlencode(query)}

    def _engine(self, request, listed="", action=""):
        """Runs the engine. Returns the result of an action."""
        processors = len(os.sched_getaffinity(0))
        if not os.environ.get("NOMAD_CPU_CORES"):
            processors = min(processors, MAX_SHARED_PROCESSORS)
        block = {"input": "data", "output": str(ROWS), "format": "jsonl", "max_errors": "100", **request}
        command = [os.environ["RXVISION_WORKER"], "worker", "--repository", self.repository, "--model", self.name,
                   *os.environ.get("RXVISION_WORKER_FLAGS", "--provider cpu").split(), "--processors", str(processors),
                   "--batch", json.dumps(block), "--batch-list", listed, "--batch-action", action]

        sys.stdout.flush()
        with subprocess.Popen(command, stdout=subprocess.PIPE if action else None, stderr=subprocess.PIPE) as process:
            try:
                result, errors = process.communicate()
            except SystemExit:
                process.terminate()
                process.communicate()
                raise
        if process.returncode < 0:
            raise Refusal(f"the worker has stopped (signal {-process.returncode}); if it lacked memory, raise --memory")
        if process.returncode:
            raise Refusal("the worker has failed: " + errors[-2000:].decode(errors="replace").strip())
        return json.loads(result) if action else None

    def predict(self, items):
        """Yields the engine's rows as lines of JSON, in any order. Their keys are the items' IDs."""
        if not (items := [item for item in items if item.id]):
            return
        with input_list(items) as listed:
            self._engine(self.request(), listed)
        for part in sorted(ROWS.glob("part-*.jsonl")):
            with part.open("rb") as lines:
                yield from lines

    def answers(self, items):
        """Returns the answer for each item, without those of any earlier run."""
        shutil.rmtree(ROWS, ignore_errors=True)
        found = {row["key"]: self.answer(row) for row in map(json.loads, self.predict(items))}
        shutil.rmtree(ROWS, ignore_errors=True)
        return in_order(items, found)

    def answer(self, row):
        """Returns a row's classes, best first, or else its objects, its embedding or a Failure."""
        if row["error"] is not None:
            return Failure(row["error"])
        if self.task == "embed":
            return np.float32(row["embedding"])
        if self.task in OBJECT_TASKS:
            return row.get("classes", [])
        if self.takes != "columns":
            return tuple(sys.intern(c["label"]) for c in row.get("classes", [])[:TOP_CLASSES]
                         if self.threshold is None or c["probability"] > self.threshold)

        prediction = row.get("prediction")
        if isinstance(prediction, dict):
            prediction = prediction.get("label", prediction.get("output_label", prediction))
        if isinstance(prediction, list) and len(prediction) == 1:
            prediction = prediction[0]
        if not isinstance(prediction, (str, int)):
            raise Refusal(f'the model answers {prediction!r:.80}, which is no class: it needs an output "label"')
        return [str(prediction)]

    def speed(self, items):
        """Returns the requests per second of one round, as Alone, Loaded and PerCPU."""
        request = self.request()
        if self.task in OBJECT_TASKS:
            del request["options"]  # clients get far fewer objects
        with input_list(items) as listed:
            return self._engine(request, listed, "time")

    def tensors(self, items):
        """Yields the model's inputs for each good photo, by name, as the worker prepares them."""
        with input_list(item for item in items if item.id) as listed:
            for file in self._engine({}, listed, "tensors"):
                body = Path(file).read_bytes()
                header, _ = json.JSONDecoder().raw_decode(body.decode(errors="replace"))
                end, tensors = len(body), {}
                for t in reversed(header["outputs"]):
                    start = end - t["parameters"]["binary_data_size"]
                    tensors[t["name"]] = np.frombuffer(body[start:end], DATATYPES[t["datatype"]]).reshape(t["shape"])
                    end = start
                yield tensors


def in_order(items, answers):
    """Returns the answer for each item, from the answers by ID. An item without an ID has failed before."""
    if missing := [item.key for item in items if item.id and item.id not in answers]:
        raise Refusal(f"the worker has not found the input {missing[0]}: convert its table to Parquet")
    return [answers[item.id] if item.id else item.content for item in items]
