"""Scores a model on labeled data, and writes result.json and details.json."""

import json
import os
import sys
from pathlib import Path

import dataset
import scores
from serving import OBJECT_TASKS, Failure, Refusal, Worker

SCORED_TASKS = ("classify", "zero-shot", *OBJECT_TASKS)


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


def main():
    data = dataset.Data(dataset.parser(__doc__).parse_args())
    with Worker(os.environ["RXVISION_MODEL_DIR"], data.settings.model) as worker:
        if worker.task not in SCORED_TASKS:
            raise Refusal(f"the model's task is {worker.task}, but only classes, boxes and masks can be scored")
        items = data.items(worker)
        dataset.rename_classes(data, items, worker)
        print(f"evaluating {len(items)} inputs of {len(dataset.class_names(items))} classes")
        if worker.task in OBJECT_TASKS and worker.limits:
            print("the version's own settings limit the objects that count:", json.dumps(worker.limits))
        answers = worker.answers(items, "predicting")

    scores.check_answers(worker, items, answers)
    result = scores.score(worker.task, items, answers)
    print_classes(result)
    Path("details.json").write_text(json.dumps(scores.details(worker, items, answers, result)))
    Path("result.json").write_text(json.dumps({
        "DataDigest": data.digest(), "Inputs": len(items), "Failed": sum(isinstance(a, Failure) for a in answers),
        "Main": result.main, "Metrics": result.metrics,
    }))


if __name__ == "__main__":
    try:
        main()
    except Refusal as refusal:
        sys.exit(f"error: {refusal}")
