"""Keeps a model's predictions, so that a later evaluation computes only those that it lacks.

The file's first line holds the settings. The others are rows of the engine, whose keys are digests of the inputs.
"""

import json
from pathlib import Path

from serving import file_digest

FILE = "predictions.jsonl"


def digest(folder):
    """Returns the digest of the predictions in a folder, or None if it has none."""
    file = Path(folder, FILE)
    return "sha256:" + file_digest(file).hex() if file.is_file() else None


def collect(worker, items, folders):
    """Writes the rows for some items to FILE, and returns the answers by ID. It takes what it can from the folders."""
    settings = json.dumps({"release": worker.release, **worker.request()}).encode() + b"\n"
    answers = dict.fromkeys(item.id for item in items if item.id)
    with open(FILE, "wb") as kept:
        kept.write(settings)

        def add(lines):
            for line in lines:
                row = json.loads(line)
                if row["key"] in answers and answers[row["key"]] is None:
                    answers[row["key"]] = worker.answer(row)
                    if row["error"] is None:  # a failure may be due to this task's memory
                        kept.write(line)

        for folder in folders:
            with Path(folder, FILE).open("rb") as lines:
                if lines.readline() == settings:
                    add(lines)
        if reused := sum(answer is not None for answer in answers.values()):
            print(f"{reused} of {len(answers)} different inputs already have a prediction")
        add(worker.predict(item for item in items if answers.get(item.id) is None))

    for key in [key for key, answer in answers.items() if answer is None]:
        del answers[key]
    return answers
