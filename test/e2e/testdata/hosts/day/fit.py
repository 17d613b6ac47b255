"""Writes a curve. A second attempt repeats steps 60 to 99 with other values, and ends once the file "done" exists."""

import random
import time
from pathlib import Path

from tensorboardX import SummaryWriter

with SummaryWriter("logs") as writer:
    for step in range(60, 200) if Path("step-60.pkl").exists() else range(100):
        writer.add_scalar("loss", 20 / (step + 20) + random.random() / 20, step)
        print(f"\rstep {step}", end="")
print()
Path("step-60.pkl").write_text("saved")
while not Path("done").exists():
    time.sleep(0.2)
