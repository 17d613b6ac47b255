"""Finds the fastest int8 version of a model that is as good. Writes result.json, and the model to optimized/."""

import contextlib
import copy
import dataclasses
import json
import math
import os
import random
import shutil
import tempfile
from pathlib import Path

import numpy as np
import onnx

import dataset
import recipes
import scores
import serving
from serving import OBJECT_TASKS, Failure, Refusal, Worker

COMPARED_TASKS = ("classify", "zero-shot", "detect", "segment", "embed")
MAX_CALIBRATION, MAX_COMPARED, MIN_INPUTS = 64, 10_000, 8
MIN_SPEEDUP = 1.1
# Of ten neighbors, the last is often nearly tied with the next. A good MiniLM keeps 0.89, one with the defaults 0.8.
AGREEMENT = {"class": 0.9, "objects": 0.9, "neighbors": 0.85}
ROUNDS, TIMED_INPUTS = 6, 16
T_99 = 3.365  # for a one-sided bound with 99 % confidence, of 6 rounds
FOLDS = 10
Z_95, T_95 = 1.645, 1.833  # for a one-sided bound with 95 % confidence: of many inputs, and of 10 folds


@dataclasses.dataclass
class Candidate:
    name: str
    worker: Worker = None
    problem: str = None  # why it has no figures
    value: float = 1.0  # of the metric
    margin: float = 0.0  # the true value may be that much lower
    alone: float = 0.0  # requests per second, of one client
    loaded: float = 0.0  # of many
    gain: float = 1.0  # how many times as fast as the original it is for one client
    least_gain: float = 1.0  # what the noise leaves of that


class Comparison:
    """Compares models with the original, by the task. A model is good enough if its value reaches the floor."""

    def __init__(self, original, items, settings):
        self.original, self.task, self.items = original, original.task, items
        self.answers = original.answers(items)
        self.labeled = items[0].truth is not None
        scores.check_answers(original, items, self.answers)
        if self.labeled:
            result = scores.score(self.original, items, self.answers)
            self.metric, self.value, self.allowed = result.main, result.value, settings.tolerance
            self.count = len(items)
        else:
            kept = [i for i, answer in enumerate(self.answers) if not isinstance(answer, Failure)]
            self.items, self.answers = [items[i] for i in kept], [self.answers[i] for i in kept]
            what = "neighbors" if self.task == "embed" else "objects" if self.task in OBJECT_TASKS else "class"
            self.metric, self.value, self.allowed = f"same {what}", 1.0, 1 - (settings.agreement or AGREEMENT[what])
            self.count = len(scores.agreement(self.task, self.answers, self.answers)) if len(kept) > 1 else 0
        self.floor = self.value - self.allowed - 1e-9

        self.needed = math.ceil(round(1 / self.allowed, 6))  # with fewer, a single input outweighs the tolerance
        if self.task == "embed":
            self.needed = max(self.needed, 10 * scores.NEIGHBORS)  # or any model would find the same ones

    def measure(self, candidate):
        answers = candidate.worker.answers(self.items)
        if not self.labeled:
            differences = scores.agreement(self.task, self.answers, answers) if self.count else np.zeros(1)
            candidate.value, bound = differences.mean(), Z_95
        else:
            candidate.value = scores.score(self.original, self.items, answers).value
            differences, bound = self._differences(answers)
        spread = bound * np.std(differences) / math.sqrt(max(1, len(differences) - 1))
        candidate.margin = max(spread, 3 / max(3, self.count))  # n equal answers leave room for 3 in n that differ

    def _differences(self, answers):
        """Returns independent samples of the difference from the original, and the factor for their bound."""
        if self.task not in OBJECT_TASKS:
            return [(scores.best_class(new) == item.truth) - (scores.best_class(old) == item.truth)
                    for item, old, new in zip(self.items, self.answers, answers)], Z_95
        folds = [slice(i, None, FOLDS) for i in range(FOLDS) if dataset.class_names(self.items[i::FOLDS])]
        return [scores.score(self.original, self.items[f], answers[f]).value
                - scores.score(self.original, self.items[f], self.answers[f]).value for f in folds], T_95


def read_items(data, worker):
    """Returns the inputs in a random but repeatable order. They have labels only if those are the model's classes."""
    items = data.items(worker)
    names = dataset.class_names(items)
    in_folders = all(item.truth in (None, item.key.split("/")[0]) for item in items)
    other_folders = in_folders and worker.labels and not dataset.match_classes(names, worker.labels)
    if worker.task == "embed" or not names or (other_folders and not data.settings.class_names):
        if worker.task != "embed":
            print("the data has no labels with the model's classes, so the answers are compared with the original's")
        items = [dataclasses.replace(item, truth=None) for item in items]
    else:
        dataset.rename_classes(data, items, worker)
        if ignored := data.describe_ignored():
            print("ignored", ignored)
    if worker.task == "zero-shot" and not worker.candidates:
        worker.task = "embed"
    if len(items) < MIN_INPUTS:
        raise Refusal(f"the data is too small to tell: it has {len(items)} inputs, but a few hundred are needed")
    random.Random(0).shuffle(items)
    return items


def model_file(repository, name):
    files = list(Path(repository, name).glob("[0-9]*/*.onnx"))
    if len(files) != 1:
        raise Refusal("the model is a pipeline, or has several ONNX files: optimize its steps")
    return files[0]


def copy_settings(source, target):
    """Copies a model's folder without its weights or samples of exact answers. Returns the ONNX file's path."""
    model = onnx.load(source, load_external_data=False)
    weights = {entry.value for t in model.graph.initializer for entry in t.external_data if entry.key == "location"}
    left_out = {source.name, "manifest.json", *(Path(name).name for name in weights)}
    shutil.copytree(source.parents[1], target, copy_function=shutil.copyfile,
                    ignore=lambda _, names: [n for n in names if n in left_out or n.startswith("test_data_set_")])
    for folder in [target, *target.rglob("*/")]:
        folder.chmod(0o755)  # the original is read-only
    (target / source.parent.name).rename(target / "1")
    return target / "1" / source.name


def readable_copy(source, folder):
    """Returns a copy of a model. onnx refuses weights files with several links, as those of the node's cache have."""
    return Path(shutil.copytree(source.parent, folder, copy_function=shutil.copyfile), source.name)


def gain(rounds, original_rounds):
    """Returns how many times as fast a model is, and a lower bound. The gain must show by the clock and in CPU time."""
    gains, bounds = [], []
    for rate in ("Alone", "PerCPU"):
        logs = np.log([new[rate] / old[rate] for new, old in zip(rounds, original_rounds)])
        gains.append(logs.mean())
        bounds.append(logs.mean() - T_99 * logs.std(ddof=1) / math.sqrt(len(logs)))
    return math.exp(min(gains)), math.exp(min(bounds))


def measure_speed(candidates, items):
    """Times the candidates against the first. They take turns, so that other work on the node affects all."""
    print("measuring the speed")
    rounds = [[c.worker.speed(items[:TIMED_INPUTS]) for c in candidates] for _ in range(ROUNDS)]
    by_candidate = list(zip(*rounds))
    for c, own in zip(candidates, by_candidate):
        c.alone = np.median([r["Alone"] for r in own])
        c.loaded = np.median([r["Loaded"] for r in own])
        c.gain, c.least_gain = gain(own, by_candidate[0])


def verdict(c, comparison):
    """Returns why a candidate does not qualify, or None."""
    if c.problem:
        return "failed: " + c.problem
    if c.value < comparison.floor:
        return "rejected: too inaccurate"
    if c.gain < MIN_SPEEDUP:
        return "rejected: not faster"
    if c.least_gain <= 1:
        return "rejected: the gain is within the noise; try --cores"
    if comparison.count < comparison.needed:
        return "rejected: too little data"
    return None


def print_table(original, candidates, comparison):
    rows = [["RECIPE", comparison.metric.upper(), "ONE CLIENT", "UNDER LOAD", "RESULT"]]
    for c in [original, *candidates]:
        result = "" if c is original else verdict(c, comparison) or "good"
        figures = ["-"] * 3 if c.problem else [
            f"{c.value:.4f}", f"{c.alone:.1f}/s ({c.gain:.2f} x)",
            f"{c.loaded:.1f}/s ({c.loaded / original.loaded:.2f} x)"]
        rows.append([c.name, *figures, result])
    widths = [max(map(len, column)) for column in zip(*rows)]
    for row in rows:
        print("  ".join(cell.ljust(width) for cell, width in zip(row, widths)).rstrip())


def choose(original, candidates, comparison):
    """Returns the fastest candidate that qualifies, or None, and a description of the result."""
    good = [c for c in candidates if not verdict(c, comparison)]
    if not good and comparison.count < comparison.needed:
        return None, (f"the data is too small to tell: {comparison.count} inputs were compared, "
                      f"but a loss of {comparison.allowed:.3g} needs at least {comparison.needed}")
    if not good:
        return None, (f"no recipe is at least {MIN_SPEEDUP} times as fast, beyond the noise, "
                      f"and keeps {comparison.metric} at {comparison.floor:.4f}")

    best = max(good, key=lambda c: c.gain)
    text = (f"int8 ({best.name}), {best.gain:.2f} times as fast (at least {best.least_gain:.2f}); "
            f"{comparison.metric} {best.value:.4f} against {comparison.value:.4f} on {comparison.count} inputs")
    if best.value - best.margin < comparison.floor:
        text += (f". The data is too small to tell for sure: on other inputs, it may be as low as "
                 f"{best.value - best.margin:.4f} (95 % confidence)")
    if best.loaded < original.loaded:
        text += ". Under load, it is slower than the original"
    return best, text


def optimize(settings, stack):
    repository, name = os.environ["RXVISION_MODEL_DIR"], settings.model
    temp = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    source = model_file(repository, name)
    if recipes.is_quantized(onnx.load(source, load_external_data=False)):
        raise Refusal("this version is already quantized: name the original, as in NAME:1")
    original = Candidate("original", Worker(repository, settings))
    if original.worker.features:
        raise Refusal("the model takes features, so it can be evaluated, but not optimized")
    if original.worker.task not in COMPARED_TASKS:
        raise Refusal(f"the model's task is {original.worker.task}, but only classes, boxes, masks and embeddings "
                      "can be compared")

    takes_photos = original.worker.takes == "photos"
    names = settings.recipes.split(",") if settings.recipes else ["static", "dynamic"] if takes_photos else ["dynamic"]
    calibrates = any(recipe.startswith("static") for recipe in names)
    if calibrates and not takes_photos:
        raise Refusal("static recipes apply only to models for photos")
    items = read_items(dataset.Data(settings), original.worker)
    reserved = min(MAX_CALIBRATION, len(items) // 5) if calibrates else 0
    calibration, compared = items[:reserved], items[reserved:][:MAX_COMPARED]
    print(f"of {len(items)} inputs, {len(calibration)} are for calibration, "
          f"and {len(compared)} others for the comparison")
    comparison = Comparison(original.worker, compared, settings)
    original.value = comparison.value

    candidates = [Candidate(recipe) for recipe in dict.fromkeys(names)]
    readable = readable_copy(source, temp / "original")
    for c in candidates:
        print("quantizing:", c.name)
        try:
            target = copy_settings(source, temp / c.name / name)
            recipes.quantize(c.name, readable, target, lambda: original.worker.tensors(calibration))
            c.worker = copy.copy(original.worker)
            c.worker.repository = temp / c.name
            comparison.measure(c)
        except Exception as error:  # the tools raise errors of any type, and another recipe may work
            c.problem = " ".join(str(error).split())[:300] or type(error).__name__

    answered = [item for item, a in zip(comparison.items, comparison.answers) if not isinstance(a, Failure)]
    measure_speed([c for c in [original, *candidates] if not c.problem], answered)
    print_table(original, candidates, comparison)
    best, text = choose(original, candidates, comparison)
    shutil.rmtree("optimized", ignore_errors=True)  # of an attempt that was preempted
    if best:
        shutil.copytree(temp / best.name / name, "optimized")
    Path("result.json").write_text(json.dumps({"Chosen": best.name if best else "", "Description": text}))


def main():
    parser = dataset.parser(__doc__)
    parser.add_argument("--recipes")
    parser.add_argument("--tolerance", type=float, required=True)
    parser.add_argument("--agreement", type=float, required=True)
    with contextlib.ExitStack() as stack:
        optimize(parser.parse_args(), stack)


if __name__ == "__main__":
    serving.run(main)
