"""compare.py FOLDER CURVES fails unless the API's curves, as a JSON file, equal what TensorBoard serves for a folder."""

import contextlib
import json
import sys
import time
import urllib.request

import numpy
from tensorboard import program

board = program.TensorBoard()
board.configure(logdir=sys.argv[1], load_fast="true", port=0)
address = board.launch() + "data/plugin/scalars/scalars?run=logs&tag=loss"
points = []
deadline = time.monotonic() + 120
while not points or points[-1][1] != 199:
    assert time.monotonic() < deadline, f"TensorBoard has only {points}"
    time.sleep(0.2)
    with contextlib.suppress(OSError):
        points = json.load(urllib.request.urlopen(address))

with open(sys.argv[2]) as file:
    [ours] = json.load(file)["Items"][0]["Curves"]
_, steps, values = zip(*points)
numpy.testing.assert_array_equal(ours["Steps"], steps)
numpy.testing.assert_array_equal(numpy.float32(ours["Values"]), numpy.float32(values))
print(len(steps), "points equal TensorBoard's")
