"""Serves the models that reference.py has exported, and compares their answers with those of their libraries.

check.py BINARY DIR [CASE...] fails if an answer is wrong. A model may be refused, with the flag that would decide; it is
then compared with that flag. Without cases, the script also writes the tables in docs/reference/vision-models.md, and fails
if they have changed.
"""

import contextlib
import json
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

import cv2
import numpy as np
from pycocotools import mask as coco

import answers

PAGE = Path(__file__).parents[3] / "docs/reference/vision-models.md"
MARK = "<!-- `make test-models` writes the rest of this page. -->\n"
DECISIONS = [["--detector", "yolo-end2end"], ["--activation", "none"]]  # that a refusal may ask for


class Refused(Exception):
    pass


class Server:
    def __init__(self, process, port):
        self.process, self.url = process, f"http://127.0.0.1:{port}"

    def post(self, path, body):
        try:
            with urllib.request.urlopen(self.url + path, body) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            raise Refused(error.read().decode()) from None

    def photo(self, task, file, **options):
        query = {name: json.dumps(value) if isinstance(value, list) else value for name, value in options.items()}
        return self.post(f"/v1/models/m/{task}?{urllib.parse.urlencode(query)}", Path(file).read_bytes())


@contextlib.contextmanager
def serve(binary, folder, flags=()):
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    with tempfile.TemporaryFile("w+") as log:
        process = subprocess.Popen([binary, "serve", "--listen", f"127.0.0.1:{port}", "--model", "m", folder / "model.onnx",
                                    *flags], stdout=log, stderr=log)
        try:
            server = Server(process, port)
            while not is_ready(server):
                if process.poll() is not None:
                    log.seek(0)
                    raise Refused(log.read())
                time.sleep(0.05)
            yield server
        finally:
            process.terminate()
            process.wait()


def is_ready(server):
    try:
        return bool(urllib.request.urlopen(server.url + "/v2/health/ready"))
    except OSError:
        return False


def check_polygons(outlined, masked):
    """Checks that pycocotools turns the polygons into the masks, without their holes."""
    for polygons, mask in zip(outlined["classes"], masked["classes"], strict=True):
        want = np.ascontiguousarray(coco.decode(mask["mask"]))
        cv2.fillPoly(want, cv2.findContours(want, cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_SIMPLE)[0], 1)
        got = coco.decode(coco.merge(coco.frPyObjects(polygons["polygons"], *want.shape)))
        if (got != want).any():
            raise ValueError(f"{(got != want).sum()} pixels of the polygons differ from the mask")


def compare(binary, folder, case, flags):
    """Returns the largest differences."""
    worst, results = {}, 0
    with serve(binary, folder, flags) as server:
        for request in case["requests"]:
            if request["answer"] is None:  # the library fails
                continue
            try:
                if "text" in request:
                    got = server.post("/v1/embeddings", json.dumps({"model": "m", "input": request["text"]}).encode())["data"][0]
                else:
                    task = request.get("task", case["task"])
                    got = server.photo(task, request["photo"], **request["options"])
                answers.compare(got, request["answer"], worst)
                if case["task"] == "segment" and not request["options"]:
                    check_polygons(server.photo("segment", request["photo"], masks="polygons"), got)
            except ValueError as error:
                raise ValueError(f"{request.get('photo', request.get('text'))!r} {request.get('options', '')}: {error}") from None
            results += len(got.get("classes", got.get("segments", [got])))
    if results < 3:
        raise ValueError(f"only {results} results were compared")
    return worst | {"results": results}


def verdict(binary, folder, case):
    flags = case.get("flags", [])
    try:
        worst = compare(binary, folder, case, flags)
        text = f"Equal with `{' '.join(flags)}`" if flags else "Equal"
    except Refused as refusal:
        flags = next((flags for flags in DECISIONS if f"set {flags[0]} " in str(refusal)), None)
        if not flags:
            raise ValueError(f"refused: {refusal}") from None
        worst = compare(binary, folder, case, flags)
        text = f"Refused; equal with `{' '.join(flags)}`"
    print(f"{folder.name}: {text}; " + ", ".join(f"{name} {value:.3g}" for name, value in worst.items()), flush=True)
    return text


def table(heading, rows):
    return "\n".join("| " + " | ".join(map(str, row)) + " |" for row in [heading, ["---"] * len(heading), *rows]) + "\n"


def page(cases):
    models = sorted({(c["library"], c["model"], f"`{c['task']}`", c["weights"], "See below" if "export" in c else c["verdict"])
                     for c in cases}, key=lambda row: (row[0].lower(), row[1:]))
    exports = [c for c in cases if "export" in c]
    rows = sorted([*map(str, c["export"].values()), c["verdict"]] for c in exports)
    return (f"\n## Models\n\n{table(['Library', 'Model', 'Task', 'Weights', 'Result'], models)}"
            f"\n## Exports of Ultralytics\n\n{table([*exports[0]['export'], 'Result'], rows)}")


def main(binary, out, *names):
    cases, wrong = [], 0
    for file in sorted(Path(out, "tasks").glob("*/case.json")):
        if file.parent.name.startswith(names or ""):
            cases.append(json.loads(file.read_text()))
            try:
                cases[-1]["verdict"] = verdict(binary, file.parent, cases[-1])
            except ValueError as error:
                print(f"{file.parent.name}: WRONG: {error}", flush=True)
                wrong += 1
    if wrong or not cases:
        sys.exit(f"{wrong} of {len(cases)} models are wrong")
    if not names:
        before = PAGE.read_text()
        PAGE.write_text(before[:before.index(MARK)] + MARK + page(cases))
        if PAGE.read_text() != before:
            sys.exit(f"the results have changed: review and commit {PAGE.name}")


if __name__ == "__main__":
    main(*sys.argv[1:])
