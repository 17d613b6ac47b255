"""Scores answers against labels, with scikit-learn and pycocotools, and against the answers of another model.

An *item* is one input with its label, as module dataset reads it. Each item has one *answer*, whose form depends on the
model's task: Classes, Objects or an embedding vector. An input that has failed has a Failure instead. The functions
best_class and confident treat that like an empty answer, so that it counts as wrong.
"""

import base64
import collections
import contextlib
import copy
import dataclasses
import heapq
import io
import warnings

import numpy as np
from PIL import ImageOps
from pycocotools import mask as masks
from pycocotools.coco import COCO
from pycocotools.cocoeval import COCOeval

from dataset import class_names, some
from serving import LOWEST_THRESHOLD, OBJECT_TASKS, Failure, Refusal

THRESHOLD = 0.25  # above which an object counts for agreement
IOU = 0.5  # at which two boxes match, except in mAP
CURVE = [percent / 100 for percent in range(1, 100)]  # thresholds
NEIGHBORS = 10
MAX_MISTAKES, MAX_PHOTOS, MAX_TEXT = 10_000, 1000, 200
NOTHING = ""  # the class of a missed or invented object, and the answer for an input that has failed

Classes = list[str]  # names, the most probable first
Objects = list[dict]  # label, probability, box (left, top, right, bottom in pixels), and perhaps mask (COCO's RLE)
Annotations = list[dict]  # the labeled objects of a photo: name, and COCO's bbox, iscrowd and segmentation

# The suffixes of the mAP metrics, with the overlaps that they average. COCO has ten, from 0.5 to 0.95.
MAP_OVERLAPS = {"": slice(None), "50": slice(0, 1), "75": slice(5, 6)}

warnings.filterwarnings("ignore", "The number of unique classes")  # scikit-learn gets each pair once, with a weight


@dataclasses.dataclass
class Score:
    main: str  # the name of the usual metric
    metrics: dict
    classes: list  # in the form of details.json
    found: collections.Counter = dataclasses.field(default_factory=collections.Counter)  # right answers, by class
    curve: dict = None  # in the form of details.json

    @property
    def value(self):
        return self.metrics[self.main]


def check_answers(worker, items, answers):
    """Prints the inputs that have failed. Raises Refusal if a score would only hide a mistake in the data."""
    failed = [(item.key, answer) for item, answer in zip(items, answers) if isinstance(answer, Failure)]
    if len(failed) == len(items):
        raise Refusal(f"all inputs have failed, such as {failed[0][0]}: {failed[0][1]}")
    for key, why in failed[:10]:
        print(f"{key}: {why}")
    if failed:
        print(f"{len(failed)} of {len(items)} inputs have failed, and count as wrong")

    answered = [(item, answer) for item, answer in zip(items, answers) if not isinstance(answer, Failure)]
    if worker.task in OBJECT_TASKS:
        if unsized := [item.key for item, _ in answered if item.truth and not item.size]:
            raise Refusal(f"Pillow cannot read the size of {some(unsized, 3)}: convert such photos to JPEG")
    elif not worker.labels and items[0].truth is not None:
        given, wanted = {answer[0] for _, answer in answered if answer}, set(class_names(items))
        if given - wanted and wanted - given:  # the model does not state its classes, so only its answers show them
            raise Refusal(f"the model answers {some(sorted(given - wanted))}, "
                          f"but never {some(sorted(wanted - given))}: "
                          "push the model with --labels, or map the names with --class-names")


def score(worker, items, answers) -> Score:
    """Returns the usual metrics of the worker's task, with one answer for each item."""
    answers = [[] if isinstance(answer, Failure) else answer for answer in answers]
    if worker.task not in OBJECT_TASKS:
        return score_classes(items, answers)

    # Precision is averaged over all thresholds. But clients never get what the version's own one cuts off.
    answers = [confident(answer, worker.limits.get("threshold", LOWEST_THRESHOLD)) for answer in answers]
    return score_objects(items, answers, worker.task == "segment", worker.object_limit)


def share(part, whole):
    return float(part / whole) if whole else 0.0


def add_served(result, worker, items, answers):
    """Adds the figures for the answers that clients get, over all of the model's classes."""
    if worker.task in OBJECT_TASKS:
        add_served_objects(result, worker, items, answers)
        return
    result.found.update(item.truth for item, answer in zip(items, answers) if best_class(answer) == item.truth)
    if worker.threshold is not None:  # otherwise, both equal the accuracy
        answered = sum(best_class(answer) != NOTHING for answer in answers)
        result.metrics.update(precision=share(result.found.total(), answered), recall=result.value)


def add_served_objects(result, worker, items, answers):
    right, wrong = [], []  # probabilities
    shown, miscounted = collections.Counter(), 0
    for item, answer in zip(items, answers):
        hits, misses = match_objects(item.truth, confident(answer, min(worker.threshold, CURVE[0]))[:worker.top_k])
        right += [o["probability"] for o in hits]
        wrong += [o["probability"] for o in misses]

        served = confident(hits + misses, worker.threshold)
        shown.update(o["label"] for o in served)
        result.found.update(o["label"] for o in confident(hits, worker.threshold))
        miscounted += abs(len(served) - sum(not a["iscrowd"] for a in item.truth))

    labeled, found = sum(c["Count"] for c in result.classes), result.found
    result.metrics.update(precision=share(found.total(), shown.total()), recall=found.total() / labeled,
                          count_error=miscounted / labeled)
    for c in result.classes:
        name = c["Name"]
        c["Metrics"].update(precision=share(found[name], shown[name]), recall=share(found[name], c["Count"]))
    result.curve = {**threshold_curve(np.float32(right), np.float32(wrong), labeled), "Used": worker.threshold}


def threshold_curve(right, wrong, labeled):
    """Returns precision and recall by threshold, from the probabilities of the right and of the wrong objects."""
    hits = np.array([(right > np.float32(t)).sum() for t in CURVE])
    shown = hits + [(wrong > np.float32(t)).sum() for t in CURVE]
    f1 = 2 * hits / (shown + labeled)
    best = np.flatnonzero(f1 == f1.max())
    return {"Thresholds": CURVE, "Precision": list(map(share, hits, shown)), "Recall": list(hits / labeled),
            "Best": CURVE[best[len(best) // 2]]}


def match_objects(truth: Annotations, found: Objects) -> tuple[Objects, Objects]:
    """Returns the right and the wrong objects of an answer. Those in a crowd of their class are neither.

    As in COCO, the most probable object chooses first, so the result holds for every higher threshold.
    """
    if not truth or not found:
        return [], found
    crowds = np.array([bool(a["iscrowd"]) for a in truth])
    overlaps = masks.iou([coco_box(o) for o in found], [a["bbox"] for a in truth], crowds.tolist())
    overlaps *= np.array([o["label"] for o in found])[:, None] == np.array([a["name"] for a in truth])

    hits, misses, free = [], [], ~crowds
    for o, row in zip(found, overlaps):
        best = (row * free).argmax()
        if free[best] and row[best] >= IOU:
            free[best] = False
            hits.append(o)
        elif (row * crowds).max() < IOU:
            misses.append(o)
    return hits, misses


def best_class(answer):
    return answer[0] if answer and not isinstance(answer, Failure) else NOTHING


def score_classes(items, answers: list[Classes]) -> Score:
    from sklearn import metrics  # which takes a second

    pairs = collections.Counter((item.truth, best_class(answer)) for item, answer in zip(items, answers))
    truth, best = zip(*pairs)
    names, weights = class_names(items), list(pairs.values())
    precision, recall, f1, counts = metrics.precision_recall_fscore_support(
        truth, best, labels=names, sample_weight=weights, zero_division=0)
    found = {"accuracy": metrics.accuracy_score(truth, best, sample_weight=weights),
             "balanced_accuracy": recall.mean(), "macro_f1": f1.mean()}
    if any(len(answer) == 5 for answer in answers):
        found["top5_accuracy"] = np.mean([item.truth in answer for item, answer in zip(items, answers)])
    classes = [{"Name": name, "Count": int(counts[i]),
                "Metrics": {"precision": precision[i], "recall": recall[i], "f1": f1[i]}}
               for i, name in enumerate(names)]
    return Score("accuracy", found, classes)


def coco_box(found):
    left, top, right, bottom = found["box"]
    return [left, top, right - left, bottom - top]


def score_objects(items, answers: list[Objects], answers_have_masks: bool, limit: int) -> Score:
    """Returns COCO's mAP for boxes, and for masks if both sides have them. limit is the most objects per photo."""
    category_ids = {name: i for i, name in enumerate(class_names(items), 1)}
    truth = coco_truth(items, category_ids)
    annotations = truth["annotations"]
    precisions = {"map": coco_precision(truth, coco_results(answers, category_ids, "bbox"), "bbox", limit)}

    with_mask = sum(a["segmentation"] is not None for a in annotations)
    if answers_have_masks and with_mask:
        if with_mask < len(annotations):
            raise Refusal(f"only {with_mask} of {len(annotations)} labeled objects have a mask: "
                          "give one to all or to none")
        precisions["mask_map"] = coco_precision(truth, coco_results(answers, category_ids, "segm"), "segm", limit)

    counts = collections.Counter(a["name"] for a in annotations if not a["iscrowd"])
    classes = [{"Name": name, "Count": counts[name], "Metrics": mean_precisions(precisions, index)}
               for index, name in enumerate(category_ids)]
    main = "mask_map" if "mask_map" in precisions else "map"
    return Score(main, mean_precisions(precisions, slice(None)), classes)


def coco_truth(items, category_ids: dict[str, int]) -> dict:
    """Returns the labels as a COCO data set. pycocotools miscounts with large, repeated or zero IDs, so all are new."""
    images, annotations = [], []
    for image_id, item in enumerate(items, 1):
        width, height = item.size or (1, 1)
        images.append({"id": image_id, "width": width, "height": height})
        for labeled in item.truth:
            annotations.append({
                **labeled,
                "id": len(annotations) + 1,
                "image_id": image_id,
                "category_id": category_ids[labeled["name"]],
                "area": labeled["bbox"][2] * labeled["bbox"][3],
            })

    categories = [{"id": category_id} for category_id in category_ids.values()]
    return {"info": {}, "images": images, "annotations": annotations, "categories": categories}


def coco_results(answers: list[Objects], category_ids: dict[str, int], kind: str) -> list[dict]:
    """Returns the objects of the labeled classes in COCO's results format. kind is "bbox" or "segm"."""
    results = []
    for image_id, answer in enumerate(answers, 1):
        for found in answer:
            if found["label"] not in category_ids:
                continue
            result = {"image_id": image_id, "category_id": category_ids[found["label"]], "score": found["probability"]}
            if kind == "bbox":
                result["bbox"] = coco_box(found)
            else:
                result["segmentation"] = dict(found["mask"])
            results.append(result)
    return results


def mean_precisions(precisions: dict[str, np.ndarray], classes) -> dict[str, float]:
    """Averages results of coco_precision into metrics such as map and map50. classes is an index or a slice."""
    metrics = {}
    for name, precision in precisions.items():
        for suffix, overlaps in MAP_OVERLAPS.items():
            values = precision[overlaps, :, classes]
            known = values[values >= 0]
            metrics[name + suffix] = float(known.mean()) if known.size else 0.0
    return metrics


def coco_precision(truth, results, kind, limit):
    """Returns the precision by overlap, recall and class, for objects of all sizes. -1 stands for none."""
    if not results:  # pycocotools raises an error
        return np.zeros((10, 101, len(truth["categories"])))
    with contextlib.redirect_stdout(io.StringIO()):
        labels = COCO()
        labels.dataset = copy.deepcopy(truth)
        labels.createIndex()
        evaluation = COCOeval(labels, labels.loadRes(results), kind)
        evaluation.params.areaRng, evaluation.params.maxDets = evaluation.params.areaRng[:1], [limit]
        evaluation.evaluate()
        evaluation.accumulate()
    return evaluation.eval["precision"][:, :, :, 0, 0]


def confident(answer, threshold=THRESHOLD) -> Objects:
    """Returns the objects of an answer whose probability exceeds the threshold."""
    threshold = max(threshold, float(np.float32(threshold)))  # the worker compares in float32
    return [] if isinstance(answer, Failure) else [o for o in answer if o["probability"] > threshold]


def pair_objects(truth: Annotations, found: Objects) -> list[tuple[str, str]]:
    """Returns the true and the answered class of each object in a photo. What is found in a crowd does not count."""
    pairs = []
    left = {i for i, a in enumerate(truth) if not a["iscrowd"]}
    overlaps = masks.iou([coco_box(o) for o in found], [a["bbox"] for a in truth], [a["iscrowd"] for a in truth])
    for row, o in enumerate(found):
        near = [i for i in range(len(truth)) if overlaps[row][i] >= IOU]
        if free := left.intersection(near):
            i = max(free, key=lambda i: (truth[i]["name"] == o["label"], overlaps[row][i]))
            left.remove(i)
            pairs.append((truth[i]["name"], o["label"]))
        elif not any(truth[i]["iscrowd"] for i in near):
            pairs.append((NOTHING, o["label"]))
    return pairs + [(truth[i]["name"], NOTHING) for i in left]


def counted(texts):
    return ", ".join(f"{n} {text}" for text, n in sorted(collections.Counter(texts).items())) or "nothing"


def describe_mistake(true: str, answered: str) -> str:
    if answered == NOTHING:
        return f"{true} missed"
    if true == NOTHING:
        return f"{answered} invented"
    return f"{true} as {answered}"


def details(worker, items, answers, result):
    """Returns the contents of details.json."""
    confusion, mistakes = collections.Counter(), []
    for item, answer in zip(items, answers):
        if worker.task in OBJECT_TASKS:
            pairs = pair_objects(item.truth, confident(answer, worker.threshold)[:worker.top_k])
            truth = counted(a["name"] for a in item.truth)
            text = counted(describe_mistake(true, answered) for true, answered in pairs if true != answered)
        else:
            truth, text = item.truth, best_class(answer)
            pairs = [(truth, text)]
        confusion.update(pairs)
        if isinstance(answer, Failure):
            mistakes.append((item, truth, f"failed: {answer}"))
        elif any(t != a for t, a in pairs):
            mistakes.append((item, truth, text))

    listed = []
    for item, truth, text in heapq.nsmallest(MAX_MISTAKES, mistakes, key=lambda m: m[0].key):
        listed.append({"Key": item.key[-MAX_TEXT:], "Truth": truth[:MAX_TEXT], "Answer": text[:MAX_TEXT]})
        if worker.takes != "photos":
            listed[-1]["Text"] = str(item.content)[:MAX_TEXT]
        elif len(listed) <= MAX_PHOTOS and (small := thumbnail(item)):
            listed[-1]["Photo"] = small
    return {
        "Classes": result.classes, "Mistakes": listed, "Complete": len(listed) == len(mistakes), "Curve": result.curve,
        "Confusion": [{"Truth": t, "Answer": a, "Count": n} for (t, a), n in confusion.most_common(MAX_MISTAKES)],
    }


def thumbnail(item):
    """Returns a small JPEG file of a photo in Base64, or None if it cannot be read."""
    photo, file = item.open(), io.BytesIO()
    if photo is None:
        return None
    try:
        with photo:
            photo.thumbnail((160, 160), reducing_gap=1)
            ImageOps.exif_transpose(photo).convert("RGB").save(file, "JPEG", quality=70, icc_profile=None, comment=b"")
    except (OSError, ValueError, SyntaxError):
        return None
    return base64.b64encode(file.getvalue()).decode()


def agreement(task, original, other):
    """Returns for each input how much of the original's answer the other model keeps, from 0 to 1.

    The original must have answered all inputs. Photos in which neither model finds an object are left out.
    """
    if task == "embed":
        return neighbor_agreement(original, other)
    if task not in OBJECT_TASKS:
        return np.array([best_class(a) == best_class(b) for a, b in zip(original, other)], float)

    shares = []
    for a, b in zip(original, other):
        kept = has_twin(a, b) + has_twin(b, a) if not isinstance(b, Failure) else [False]
        if kept:
            shares.append(np.mean(kept))
    return np.array(shares)


def has_twin(answer, other):
    """Reports for each confident object whether the other answer has it too, even if it is just below the threshold."""
    def overlap(a, b):
        return masks.iou(*([o["mask"] if "mask" in o else coco_box(o)] for o in (a, b)), [0])[0][0]

    others = confident(other, THRESHOLD / 2)
    return [any(a["label"] == b["label"] and overlap(a, b) >= IOU for b in others) for a in confident(answer)]


def neighbor_agreement(original, other):
    """Returns the share of each input's nearest neighbors that stay the same. Ties with the last of them count too."""
    def unit(vectors):
        rows = np.array([np.zeros_like(original[0]) if isinstance(v, Failure) else v for v in vectors])
        return rows / np.maximum(np.linalg.norm(rows, axis=1, keepdims=True), 1e-12)

    a, b, shares = unit(original), unit(other), []
    k = min(NEIGHBORS, len(a) - 1)
    for i in range(len(a)):
        before, after = a @ a[i], b @ b[i]
        before[i] = after[i] = -np.inf
        nearest = np.argpartition(-after, k - 1)[:k]
        shares.append(np.mean(before[nearest] >= np.partition(before, -k)[-k] - 1e-6))
    return np.array(shares)
