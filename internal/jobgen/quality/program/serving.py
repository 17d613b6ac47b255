"""Starts the node's worker for a model, and sends it inputs as a client would."""

import base64
import collections
import contextlib
import http.client
import json
import os
import secrets
import subprocess
import tempfile
import threading
import time
import urllib.parse
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np

PROCESSORS = min(4, len(os.sched_getaffinity(0)))  # each costs memory
CLIENTS = 4 * PROCESSORS
BUSY_SECONDS = 600  # after which a worker that has no room for a request is given up
PROGRESS_SECONDS = 10
POLL_SECONDS = 0.05
OBJECT_TASKS = ("detect", "segment", "pose")
DATATYPES = {"FP16": "<f2", "FP32": "<f4", "FP64": "<f8", "UINT8": "u1", "INT32": "<i4", "INT64": "<i8", "BOOL": "?"}


class Refusal(Exception):
    """A reason to stop, which the user can act on."""


class Failure(Exception):
    """The error of one input, which takes the place of its answer."""


def listening_port(pid):
    """Returns the TCP port on which a process listens, or None. Another task could take a port chosen in advance."""
    files = set()
    with contextlib.suppress(OSError):  # it has closed a file meanwhile, or has exited
        files = {os.readlink(link) for link in Path(f"/proc/{pid}/fd").iterdir()}
    listening = "0A"
    for line in Path("/proc/self/net/tcp").read_text().splitlines()[1:]:
        columns = line.split()
        address, state, inode = columns[1], columns[3], columns[9]
        if state == listening and f"socket:[{inode}]" in files:
            return int(address.split(":")[1], 16)
    return None


class Worker:
    """A worker process for a model in a Triton repository. Only this process knows its token.

    takes is "photos", "texts" or "columns". labels lists the model's classes, or is None if it does not state them.
    features lists the features that each of a photo's further inputs holds.
    """

    def __init__(self, repository, name):
        self.repository, self.name = repository, name
        self.token = secrets.token_hex()
        self.local = threading.local()
        self.log = collections.deque(maxlen=10)
        self.candidates = None  # the classes for a zero-shot model to choose from

    def __enter__(self):
        with tempfile.NamedTemporaryFile("w") as tokens:
            print(self.token, file=tokens, flush=True)
            command = [os.environ["RXVISION_WORKER"], "serve", "--repository", self.repository,
                       *os.environ.get("RXVISION_WORKER_FLAGS", "--provider cpu").split(),
                       "--listen", "127.0.0.1:0", "--token-file", tokens.name, "--processors", str(PROCESSORS)]
            self.process = subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
            try:
                self._await_model()
                self._describe()
            except BaseException:
                self.__exit__()
                raise
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()

    def _await_model(self):
        reader = threading.Thread(target=self.log.extend, args=[self.process.stderr], daemon=True)
        reader.start()
        while not (port := listening_port(self.process.pid)):
            if self.process.poll() is not None:
                reader.join()
                raise Refusal("the worker does not start:\n" + "".join(self.log))
            time.sleep(POLL_SECONDS)
        self.address = f"127.0.0.1:{port}"

        while True:
            index = {model["name"]: model for model in self._post("/v2/repository/index", {})}
            model = index.get(self.name, {"state": "UNAVAILABLE", "reason": "its files are missing"})
            if model.get("state") == "READY":
                return
            if model.get("state") == "UNAVAILABLE":
                raise Refusal("the model does not load: " + model["reason"])
            time.sleep(POLL_SECONDS)

    def _describe(self):
        metadata = json.loads(self._call("GET", f"/v2/models/{self.name}")[0])
        properties = metadata.get("properties") or {}
        self.inputs = metadata["inputs"]
        self.labels = json.loads(properties.get("rxvision.labels") or properties.get("rxvision_photo_labels") or "null")
        self.takes, self.task = "columns", "classify"
        self.features = json.loads(properties.get("rxvision.features") or "{}")
        if self.features and properties.get("rxvision_photo_task") != "classify":
            raise Refusal("the model takes features, which a job supports only for a classifier of photos")
        if properties.get("rxvision.refusal"):
            raise Refusal("the model takes no photos: " + properties["rxvision.refusal"])

        if properties.get("rxvision_photo_task"):
            self.takes, self.task = "photos", properties["rxvision_photo_task"]
            settings = json.loads(properties.get("rxvision.postprocess", "{}"))
            self.limits = {name.lower(): value for name, value in settings.items()
                           if name.lower() in ("threshold", "top_k") and value}
        elif properties.get("rxvision_text_rerank"):
            self.takes, self.task = "texts", "rerank"
        elif properties.get("rxvision_text_classes"):
            self.takes = "texts"
            self.labels = self._post("/v1/classify", {"model": self.name, "input": ["a"]})["labels"]
        elif properties.get("rxvision_text_embedding"):
            self.takes, self.task = "texts", "embed"

    def _call(self, method, path, body=None, headers=None):
        """Returns the body and the headers of a response. Raises Failure if the input is at fault."""
        headers = {"Authorization": "Bearer " + self.token, **(headers or {})}
        deadline, may_reconnect = time.monotonic() + BUSY_SECONDS, True
        while True:
            if not hasattr(self.local, "connection"):
                self.local.connection = http.client.HTTPConnection(self.address)
            try:
                self.local.connection.request(method, path, body, headers)
            except ConnectionError:
                pass  # the worker refuses a large body before it has read it, and that response can still be read
            try:
                response = self.local.connection.getresponse()
                text = response.read()
            except (OSError, http.client.HTTPException) as error:
                self.local.connection.close()
                if not may_reconnect or self.process.poll() is not None:
                    raise Refusal(f"the worker has stopped ({error}); if it lacked memory, raise --memory\n"
                                  + "".join(self.log)) from None
                may_reconnect = False
                continue

            if response.status == 200:
                return text, response.headers
            if response.status != 429 or time.monotonic() > deadline:
                break
            time.sleep(0.02)

        error = json.loads(text)["error"]
        message = error["message"] if isinstance(error, dict) else error
        if response.status in (429, 503, 504):  # counting these as wrong would make a score depend on the node
            raise Refusal(f"the worker is unavailable: {message}")
        raise Failure(message)

    def _post(self, path, request):
        return json.loads(self._call("POST", path, json.dumps(request).encode())[0])

    def answer(self, item):
        """Returns the classes, best first, or else the objects or the embedding. Returns a Failure for a bad input."""
        try:
            if self.features:
                return self._answer_with_features(item)
            return getattr(self, "_answer_" + self.takes)(item.read())
        except Failure as failure:
            return failure.with_traceback(None)  # its frames hold the photo

    def _answer_photos(self, photo):
        query = {}
        if self.task in OBJECT_TASKS:
            # Precision is averaged over all thresholds. But clients never get what the version's own limits cut off.
            query = {"threshold": 0.001, "top_k": 300, **self.limits}
        elif self.task != "embed":
            query = {"top_k": 5}
        if self.task == "segment":
            query["masks"] = "rle"
        if self.candidates:
            query["labels"] = json.dumps(self.candidates)

        path = f"/v1/models/{self.name}/{self.task}?{urllib.parse.urlencode(query)}"
        result = json.loads(self._call("POST", path, photo)[0])
        if self.task == "embed":
            return np.float32(result["embedding"])
        return result["classes"] if self.task in OBJECT_TASKS else [c["label"] for c in result["classes"]]

    def _answer_with_features(self, item):
        inputs = []
        for spec in self.inputs:
            if (values := item.features.get(spec["name"])) is None:
                continue
            if any(value is None or value != value for value in values):  # which a gateway refuses by default
                raise Failure(f"a feature of the input {spec['name']!r} is missing")
            data = values[0] if isinstance(values[0], list) else values
            inputs.append({**spec, "shape": [1, len(data)][:len(spec["shape"])], "data": data})

        body, _ = self._infer(item, inputs, {"name": "label"}, {"task": "classify", "top_k": 5})
        return json.loads(body)["outputs"][0]["data"]

    def _infer(self, item, inputs, output, parameters):
        """Sends a photo and further inputs in the Open Inference Protocol. Returns what _call does."""
        photo = item.read()
        content = len(photo).to_bytes(4, "little") + photo
        image = {"name": "rxvision.image", "datatype": "BYTES", "shape": [1],
                 "parameters": {"binary_data_size": len(content)}}
        header = json.dumps({"inputs": [image, *inputs], "outputs": [output], "parameters": parameters}).encode()
        return self._call("POST", f"/v2/models/{self.name}/infer", header + content,
                          {"Inference-Header-Content-Length": str(len(header))})

    def _answer_texts(self, text):
        if not isinstance(text, str):
            raise Failure(f"expected a text, got {text!r:.50}")
        if self.task == "embed":
            result = self._post("/v1/embeddings", {"model": self.name, "input": [text], "encoding_format": "base64"})
            return np.frombuffer(base64.b64decode(result["data"][0]["embedding"]), "<f4")
        probabilities = self._post("/v1/classify", {"model": self.name, "input": [text]})["data"][0]["probs"]
        return [self.labels[i] for i in np.argsort(-np.array(probabilities), kind="stable")[:5]]

    def _answer_columns(self, values):
        if None in values:
            raise Failure("a column is null")
        if len(values) > len(self.inputs):
            values = [values]
        instance = {}
        for spec, value in zip(self.inputs, values):
            is_column = len(spec["shape"]) == 2 and not isinstance(value, list)  # as in exports from scikit-learn
            instance[spec["name"]] = [value] if is_column else value

        prediction = self._post(f"/v1/models/{self.name}:predict", {"instances": [instance]})["predictions"][0]
        if isinstance(prediction, dict):
            prediction = prediction.get("label", prediction.get("output_label", prediction))
        if isinstance(prediction, list) and len(prediction) == 1:
            prediction = prediction[0]
        if not isinstance(prediction, (str, int)):
            raise Refusal(f'the model answers {prediction!r:.80}, which is no class: it needs an output "label"')
        return [str(prediction)]

    def answers(self, items, what):
        """Returns the answer for each item, and prints the progress."""
        answers, start = [], time.monotonic()
        report = start + PROGRESS_SECONDS
        pool = ThreadPoolExecutor(CLIENTS)
        try:
            for answer in pool.map(self.answer, items):
                answers.append(answer)
                if time.monotonic() > report:
                    report = time.monotonic() + PROGRESS_SECONDS
                    rate = len(answers) / (time.monotonic() - start)
                    left = (len(items) - len(answers)) / rate
                    print(f"{what}: {len(answers)} of {len(items)} inputs, {rate:.1f}/s, {left:.0f} s left")
        finally:
            pool.shutdown(cancel_futures=True)
        return answers

    def tensors(self, item):
        """Returns the model's inputs for a photo, by name, as the worker prepares them. Raises Failure."""
        body, headers = self._infer(item, [], {"name": "rxvision.tensors"}, {"binary_data_output": True})
        offset, tensors = int(headers["Inference-Header-Content-Length"]), {}
        for t in json.loads(body[:offset])["outputs"]:
            end = offset + t["parameters"]["binary_data_size"]
            tensors[t["name"]] = np.frombuffer(body[offset:end], DATATYPES[t["datatype"]]).reshape(t["shape"])
            offset = end
        return tensors
