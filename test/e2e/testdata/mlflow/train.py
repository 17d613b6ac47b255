"""Logs a metric until the file STATE/finish exists, and then registers a model. It saves and exits on SIGTERM."""

import os
import pathlib
import signal
import sys
import time

import mlflow
from client import linear, register

state = pathlib.Path(sys.argv[1])
pause = float(sys.argv[2]) if len(sys.argv) > 2 else 0.2
stop = []
signal.signal(signal.SIGTERM, lambda *_: stop.append(True))

step = int((state / "saved").read_text()) if (state / "saved").exists() else 0
mlflow.log_param("rate", 0.1)
while not (state / "finish").exists():
    mlflow.log_metric("loss", 1 / (step + 1), step=step)
    step += 1
    (state / "next").write_text(str(step))
    os.replace(state / "next", state / "step")
    if stop:
        (state / "saved").write_text(str(step))
        sys.exit(143)
    time.sleep(pause)

checkpoints = os.environ["RX_CHECKPOINT_DIR"]
pathlib.Path(checkpoints, "last.tmp").write_text(str(step))
os.replace(f"{checkpoints}/last.tmp", f"{checkpoints}/last")
with mlflow.start_run(nested=True):
    mlflow.log_metric("accuracy", 0.9)
register("linear", linear(2))
