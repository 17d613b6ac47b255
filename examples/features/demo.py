"""demo.py [RXVISION] defines features, trains on Feast's join, exports to ONNX and serves the model by entity key.

Run it beside `rxvision dev --feature-store examples/features`; see `make demo-features`. It starts redis-server unless
one listens at the address in feature_store.yaml, checks every answer, and exits with 1 if one is wrong.
"""

import contextlib
import json
import os
import pathlib
import shutil
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request

import numpy as np
import pandas as pd
from feast import FeatureStore
from skl2onnx import to_onnx
from sklearn.datasets import load_diabetes
from sklearn.linear_model import Ridge

import definitions

HERE = pathlib.Path(__file__).resolve().parent
DATA = HERE / "data"
RXVISION = sys.argv[1] if len(sys.argv) > 1 else "rxvision"
GATEWAY = "http://" + os.environ.get("RXVISION_GATEWAY", "127.0.0.1:8080").removeprefix("http://")
NOW = pd.Timestamp.now(tz="UTC").floor("s")


def call(path, body=None):
    """Returns the gateway's status and JSON response."""
    try:
        with urllib.request.urlopen(GATEWAY + path, body and json.dumps(body).encode(), timeout=120) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        return error.code, json.load(error)


def predict(patients):
    keys = {"name": "patient_id", "datatype": "INT64", "shape": [len(patients)], "data": patients}
    return call("/v2/models/progression/infer", {"inputs": [keys]})


def wait(what, ready):
    end = time.time() + 120
    while not ready():
        if time.time() > end:
            sys.exit(f"timed out waiting for {what}")
        time.sleep(0.2)


def check_gateway():
    try:
        catalog = call("/v1/features")[1]
    except OSError:
        catalog = {}
    if "clinic" not in [project["name"] for project in catalog.get("projects") or []]:
        sys.exit(f"no gateway at {GATEWAY} has the project: first run `rxvision dev --feature-store {HERE}`")


@contextlib.contextmanager
def redis(address):
    """Runs Redis unless it is running, and yields whether it had to."""
    host, port = address.split(":")

    def listens():
        with socket.socket() as s:
            return s.connect_ex((host, int(port))) == 0

    if listens():
        yield False
        return
    if not shutil.which("redis-server"):
        sys.exit("the example needs Redis: install the package redis-server")
    server = subprocess.Popen(["redis-server", "--bind", host, "--port", port, "--save", ""], stdout=subprocess.DEVNULL)
    try:
        wait("Redis", listens)
        yield True
    finally:
        server.terminate()
        server.wait()


def write_sources():
    """Writes a Parquet file for each view, and returns the patients with their outcomes. The data has no dates."""
    data = load_diabetes(as_frame=True, scaled=False).frame
    data.columns = [f.name for view in (definitions.body, definitions.blood) for f in view.features] + ["outcome"]
    data = data.astype({"age": "int64", "sex": "int64"}).assign(patient_id=data.index + 1)
    data["time"] = NOW - pd.Timedelta(days=7)
    for view in (definitions.body, definitions.blood):
        data[["patient_id", "time"] + [f.name for f in view.features]].to_parquet(DATA / f"{view.name}.parquet")
    return data[["patient_id", "outcome"]].assign(event_timestamp=NOW - pd.Timedelta(days=1))


def train(store, patients):
    """Trains on the point-in-time join, writes the ONNX file, and returns the prediction for each patient."""
    service = store.get_feature_service("progression")
    rows = store.get_historical_features(patients, service, full_feature_names=True).to_df().sort_values("patient_id")
    columns = [f"{p.name}__{f.name}" for p in service.feature_view_projections for f in p.features]
    x = rows[columns].to_numpy(np.float32)
    model = Ridge().fit(x[:350], rows.outcome[:350])
    print(f"Trained on 350 patients; R² on the other {len(x) - 350} is {model.score(x[350:], rows.outcome[350:]):.2f}.")

    # The order of the columns becomes part of the model, so that it cannot change between training and serving.
    exported = to_onnx(model, x[:1])
    exported.metadata_props.add(key="rxvision.features", value=json.dumps({"X": columns}))
    (DATA / "progression.onnx").write_bytes(exported.SerializeToString())
    return model.predict(x)


def main():
    check_gateway()
    DATA.mkdir(exist_ok=True)
    (DATA / "registry.db").unlink(missing_ok=True)  # Feast cannot materialize twice with a file registry
    patients = write_sources()
    store = FeatureStore(HERE)
    with redis(store.config.online_store.connection_string) as started:
        store.apply([definitions.patient, definitions.body, definitions.blood, definitions.progression])
        store.materialize(NOW - pd.Timedelta(days=30), NOW)
        expected = train(store, patients)

        subprocess.run([RXVISION, "model", "push", "progression", DATA / "progression.onnx"], check=True)
        subprocess.run([RXVISION, "job", "run", HERE / "serve.nomad.hcl"], check=True)
        wait("the gateway to find the model and its features", lambda: predict([1])[0] == 200)
        served = np.array(predict(patients.patient_id.tolist())[1]["outputs"][0]["data"])
        if not np.allclose(served, expected, atol=0.01):
            sys.exit(f"the answers differ from scikit-learn's by up to {abs(served - expected).max()}")
        print(f"Served {len(served)} patients by their ID. "
              f"All answers equal scikit-learn's; the first is {served[0]:.1f}.")
        print("An unknown patient gets", *predict([9999]))

        if started and sys.stdin.isatty():
            print(f"\nTry:\n  curl -d '{{\"instances\": [1, 2, 3]}}' {GATEWAY}/v1/models/progression:predict")
            print(f"  {RXVISION} feature list\n\nPress Ctrl-C to stop Redis.")
            with contextlib.suppress(KeyboardInterrupt):
                time.sleep(365 * 86400)


if __name__ == "__main__":
    main()
