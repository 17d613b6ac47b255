"""Fits a line, slowly until it gets SIGUSR1. Like most scripts, it resumes only with a flag."""

import argparse
import os
import pickle
import random
import signal
import sys
import time

STEPS = 50_000

parser = argparse.ArgumentParser()
parser.add_argument("--resume")
parser.add_argument("--fast", action="store_true")
args = parser.parse_args()

signals = set()
for number in (signal.SIGTERM, signal.SIGUSR1):
    signal.signal(number, lambda number, _: signals.add(number))

step, slope, offset, data = 0, 0.0, 0.0, random.Random(1)
if args.resume:
    with open(args.resume, "rb") as f:
        step, slope, offset, data = pickle.load(f)


def note(text):
    print(text)
    with open("attempts.log", "a") as f:
        print(text, file=f)


def save():
    with open("last.tmp", "wb") as f:
        pickle.dump((step, slope, offset, data), f)
    os.replace("last.tmp", "last.pkl")


note(f"started at step {step} on {os.environ.get('CUDA_VISIBLE_DEVICES')}")
while step < STEPS:
    # With so small a rate, the result depends on every step.
    x = data.gauss(0, 1)
    error = slope * x + offset - (3 * x + data.gauss(1, 1))
    slope -= 1e-5 * error * x
    offset -= 1e-5 * error
    step += 1

    if signal.SIGTERM in signals:
        time.sleep(3)  # a real save takes time
        save()
        note(f"stopped at step {step}")
        sys.exit(0)
    if not args.fast and signal.SIGUSR1 not in signals:
        time.sleep(0.1)
        if step % 40 == 0:
            save()

with open("weights.txt", "w") as f:
    print(slope.hex(), offset.hex(), file=f)
