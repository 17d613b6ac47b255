"""Fits a line with plain Python. It saves in ./runs, and continues from there."""

import argparse
import json
import pathlib
import random
import signal
import sys
import time

parser = argparse.ArgumentParser()
parser.add_argument("--lr", type=float, default=0.1)
parser.add_argument("--steps", type=int, default=20)
args = parser.parse_args()

file = pathlib.Path("runs/line.json")
file.parent.mkdir(exist_ok=True)
step, slope = 0, 0.0
if file.exists():
    step, slope = json.loads(file.read_text())
    print("resumed at step", step)

signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # this code says that the saved files are complete

while step < args.steps:
    x = random.random()
    slope -= args.lr * (slope * x - 3 * x) * x
    step += 1
    print(f"\rstep {step}: slope {slope:.3f}", end="")
    file.with_suffix(".tmp").write_text(json.dumps([step, slope]))
    file.with_suffix(".tmp").replace(file)  # so that it is never half written
    time.sleep(0.1)
print()
