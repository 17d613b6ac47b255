"""Writes the event files in logs/ with real writers, and what TensorBoard shows for them to tensorboard.json.

Run it in this folder, with torch and the packages of tools/peers/tensorboard.
"""

import json
import math
import pathlib
import shutil
import time
import urllib.parse
import urllib.request

import numpy
import tensorboardX
from tensorboard import program, summary
from torch.utils.tensorboard import SummaryWriter


def keep(folder, number):
    """Gives the new file a name without the host's."""
    target = pathlib.Path("logs", folder)
    target.mkdir(parents=True, exist_ok=True)
    next(pathlib.Path("new").iterdir()).rename(target / f"events.out.tfevents.{number}")


shutil.rmtree("logs", ignore_errors=True)
for attempt, steps in enumerate([range(12), range(6, 9), range(8, 10)]):
    with SummaryWriter("new", purge_step=6 if attempt == 1 else None) as writer:
        for step in steps:
            writer.add_scalar("train/loss", attempt + 1 / (step + 1), step)
            writer.add_scalar("tensor", step / 3, step, new_style=True)
            if attempt == 0:
                writer.add_scalar("only first", step, step)
        writer.add_text("text", "no scalar")
        writer.add_image("image", numpy.zeros((3, 2, 2)))
        writer.add_histogram("histogram", numpy.arange(3), bins=2)
    keep("resumed", attempt)

with tensorboardX.SummaryWriter("new") as writer:
    for step, value in [(-1, 1), (0, 0), (5, 2), (5, 3), (6, math.nan), (7, math.inf), (1 << 40, 1e-30)]:
        writer.add_scalar("größe", value, step)
keep("x/odd", 0)

writer = summary.Writer("new")
for step in range(3):
    writer.add_scalar("own", step / 7, step)
writer.close()
keep(".", 0)
shutil.rmtree("new")

board = program.TensorBoard()
board.configure(logdir="logs", load_fast="true", port=0)
address = board.launch()
time.sleep(5)


def get(route, **query):
    return json.load(urllib.request.urlopen(f"{address}data/plugin/scalars/{route}?{urllib.parse.urlencode(query)}"))


curves = []
for tag, run in sorted((tag, run) for run, tags in get("tags").items() for tag in tags):
    times, steps, values = zip(*get("scalars", run=run, tag=tag))
    values = [v if math.isfinite(float(v)) else None for v in values]
    curves.append({"Folder": run, "Tag": tag, "Steps": steps, "Times": [int(t * 1000) for t in times], "Values": values})
pathlib.Path("tensorboard.json").write_text("[\n" + ",\n".join(map(json.dumps, curves)) + "\n]\n")
