"""Scores a model on labeled data, and writes result.json, details.json and the predictions."""

import json
import os
import shutil
from pathlib import Path

import dataset
import predictions
import scores
import serving
from serving import OBJECT_TASKS, Failure, Refusal, Worker

SCORED_TASKS = ("classify", "zero-shot", *OBJECT_TASKS)
MAX_COUNTED_CLASSES = 2000


def print_classes(result, limit=20):
    """Prints the metrics of the worst classes."""
    columns = list(result.classes[0]["Metrics"])
    order = "f1" if "f1" in columns else result.main
    worst = sorted(result.classes, key=lambda c: c["Metrics"][order])[:limit]
    width = max(5, *(len(c["Name"][:40]) for c in worst))
    print("CLASS".ljust(width), "COUNT".rjust(7), *(name.upper().rjust(10) for name in columns))
    for c in worst:
        print(c["Name"][:40].ljust(width), f"{c['Count']:7}", *(f"{value:10.4f}" for value in c["Metrics"].values()))
    if len(result.classes) > limit:
        print(f"and {len(result.classes) - limit} better classes")


def arguments():
    parser = dataset.parser(__doc__)
    parser.add_argument("--threshold", type=float)
    parser.add_argument("--earlier", help="digest that the predictions in the folder 'earlier' must have")
    parser.add_argument("--shard", type=int, help="only predict this share of the inputs, for another job")
    parser.add_argument("--shards", type=int)
    return parser.parse_args()


def open_model(settings):
    worker = Worker(os.environ["RXVISION_MODEL_DIR"], settings)
    if worker.task not in SCORED_TASKS:
        raise Refusal(f"the model's task is {worker.task}, but only classes, boxes and masks can be scored")
    if worker.task in OBJECT_TASKS and worker.limits:
        print("the version's own settings limit the objects that count:", json.dumps(worker.limits))
    if settings.threshold is not None:
        if worker.takes == "columns":
            raise Refusal("--threshold does not apply to a model that takes columns")
        worker.threshold = settings.threshold
    return worker


def report(data, worker, items, answers):
    """Prints the scores, writes details.json, and returns the contents of result.json."""
    scores.check_answers(worker, items, answers)
    result = scores.score(worker, items, answers)
    if data.settings.scoring:
        scores.add_served(result, worker, items, answers)
    print_classes(result)
    if result.curve:
        print(f"precision and recall are for the threshold {worker.threshold:g} and at most {worker.top_k} objects; "
              f"the best F1 score is at {result.curve['Best']:g}")
        print(f"mAP counts up to {worker.object_limit} objects of a class in a photo")
    Path("details.json").write_text(json.dumps(scores.details(worker, items, answers, result)))

    labeled = {c["Name"]: c["Count"] for c in result.classes}
    counts = [{"Name": name[:50], "Labeled": labeled[label], "Found": result.found[label]}
              for name, label in sorted(data.labels.items())]
    data.ignored["classes in the check for lost ones"] = len(counts[MAX_COUNTED_CLASSES:])
    return {
        "DataDigest": data.digest(), "Inputs": len(items), "Failed": sum(isinstance(a, Failure) for a in answers),
        "Main": result.main, "Metrics": result.metrics, "Ignored": data.describe_ignored(),
        "Classes": counts[:MAX_COUNTED_CLASSES] if data.settings.scoring else None,
    }


def main():
    settings = arguments()
    data = dataset.Data(settings)
    worker = open_model(settings)
    items = data.items(worker)
    dataset.rename_classes(data, items, worker)
    print(f"evaluating {len(items)} inputs of {len(dataset.class_names(items))} classes")

    # Users can replace the files of other jobs. The servers know the digest of the earlier predictions, and check
    # those of the workers when they record the result.
    workers = {folder: digest for folder in sorted(Path().glob("worker-*")) if (digest := predictions.digest(folder))}
    earlier = ["earlier"] if settings.earlier and predictions.digest("earlier") == settings.earlier else []
    result = {"FromWorkers": list(workers.values())}
    if settings.shards:
        predictions.collect(worker, items[settings.shard::settings.shards], earlier)
    else:
        answers = serving.in_order(items, predictions.collect(worker, items, [*workers, *earlier]))
        result |= report(data, worker, items, answers)

    Path("result.json").write_text(json.dumps({**result, "Predictions": predictions.digest(".")}))
    shutil.rmtree(serving.ROWS, ignore_errors=True)


if __name__ == "__main__":
    serving.run(main)
