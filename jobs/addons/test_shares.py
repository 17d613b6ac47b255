"""Tests the teams' shares with the real MLflow, on a small disk. Run it as root, with `make test-training`."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

import requests

ADDRESS = "http://127.0.0.1:5000"
MIB = 1 << 20


class SharesTest(unittest.TestCase):
    """The disk has 100 MiB, so a team gets 9.9 MiB of artifacts and 1.1 MiB of the database."""

    @classmethod
    def setUpClass(cls):
        cls.root = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=100m,nr_inodes=3000", "none", cls.root], check=True)
        cls.addClassCleanup(subprocess.run, ["umount", "--lazy", cls.root])
        cls.addClassCleanup(cls.stop)
        cls.start()

    @classmethod
    def start(cls):
        environment = {
            "PATH": f"{Path(sys.executable).parent}:{os.defpath}",
            "RX_CHECKPOINT_DIR": cls.root,
            "MLFLOW_TRACKING_URI": ADDRESS,
            "MLFLOW_DISABLE_TELEMETRY": "true",
            "MLFLOW_SERVER_ENABLE_JOB_EXECUTION": "false",
        }
        cls.addon = subprocess.Popen([sys.executable, "-B", Path(__file__).with_name("run_mlflow.py")], env=environment)
        while cls.addon.poll() is None:
            with contextlib.suppress(requests.ConnectionError):
                return requests.get(f"{ADDRESS}/health").raise_for_status()
            time.sleep(0.2)
        raise RuntimeError("MLflow has ended")

    @classmethod
    def stop(cls):
        cls.addon.send_signal(signal.SIGTERM)
        cls.addon.wait()

    def join(self, team):
        requests.post(f"{ADDRESS}/api/3.0/mlflow/workspaces", json={"name": team})
        self.headers = {"X-Mlflow-Workspace": team}
        self.experiment = self.call("experiments/create", name=str(time.time())).json()["experiment_id"]
        info = self.call("runs/create", experiment_id=self.experiment).json()["run"]["info"]
        self.run_id = info["run_id"]
        self.folder = f"{ADDRESS}/api/2.0/mlflow-artifacts/artifacts{info['artifact_uri'].split(':')[1]}"

    def call(self, route, **body):
        return requests.post(f"{ADDRESS}/api/2.0/mlflow/{route}", json=body, headers=self.headers)

    def put(self, name, data):
        return requests.put(f"{self.folder}/{name}", data=data, headers=self.headers)

    def expect_ok(self, response):
        self.assertEqual(response.status_code, 200, response.text)

    def fill(self, resource, write):
        refusal = next((r.text for r in map(write, range(500)) if not r.ok), "no refusal")
        self.assertIn(f"has no room in MLflow ({resource})", refusal)

    def test_artifacts(self):
        self.join("red")
        self.expect_ok(self.put("first", bytes(6 * MIB)))
        self.assertIn("of its share of 9.90 MiB", self.put("second", bytes(6 * MIB)).text)
        self.assertIn("no room", self.put("chunked", (bytes(MIB) for _ in range(60))).text)
        upload = f"{ADDRESS}/ajax-api/2.0/mlflow/upload-artifact?run_uuid={self.run_id}&path=posted"
        self.assertIn("no room", requests.post(upload, data=bytes(6 * MIB), headers=self.headers).text)
        self.expect_ok(self.call("runs/log-metric", run_id=self.run_id, key="loss", value=1, timestamp=1))

        self.stop()
        shutil.rmtree(self.root / "live")  # as on another node
        self.start()
        self.assertIn("no room", self.put("second", bytes(6 * MIB)).text)
        self.expect_ok(requests.delete(f"{self.folder}/first", headers=self.headers))
        self.expect_ok(self.put("second", bytes(6 * MIB)))

        self.expect_ok(self.call("runs/delete", run_id=self.run_id))
        for team in "red", "default":
            self.join(team)
            self.expect_ok(self.put("third", bytes(6 * MIB)))

    def test_database(self):
        def log(i):
            return self.call("runs/log-parameter", run_id=self.run_id, key=f"k{i}", value="v" * 5000)

        self.join("rows")
        self.fill("database", log)
        self.expect_ok(self.call("runs/search", experiment_ids=[self.experiment]))
        self.expect_ok(self.call("runs/update", run_id=self.run_id, status="FAILED"))

        self.expect_ok(self.call("experiments/delete", experiment_id=self.experiment))
        self.join("rows")
        self.expect_ok(log(0))

    def test_rows_without_a_foreign_key(self):
        self.join("outputs")
        models = [{"model_id": f"{i:05000}", "step": 0} for i in range(500)]
        self.fill("database", lambda i: self.call("runs/outputs", run_id=self.run_id, models=[models[i]]))

    def test_empty_files(self):
        self.join("files")
        self.fill("files", lambda i: self.put(f"{i}/" * 20 + "file", b""))
        self.assertGreater(requests.get(f"{ADDRESS}/rxvision/status").json()["Used"]["files"]["files"], 0.5)

    def test_paths(self):
        self.join("paths")
        for name, path in {"deep": "d/" * 300, "escaped": "d%252F" * 100, "long": ("d" * 200 + "/") * 6}.items():
            with self.subTest(name):
                self.assertIn("is too long", self.put(path + "file", b"").text)


if __name__ == "__main__":
    if "--isolated" not in sys.argv:  # MLflow's port is fixed
        script = 'ip link set lo up && exec "$0" -B "$1" --isolated'
        os.execvp("unshare", ["unshare", "--mount", "--net", "sh", "-c", script, sys.executable, __file__])
    unittest.main(argv=sys.argv[:1])
