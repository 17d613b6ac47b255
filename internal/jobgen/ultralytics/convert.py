"""Exports a checkpoint of Ultralytics to ONNX, with that library's own exporter.

convert.py MODEL OUT reads the only .pt file in the folder MODEL, and writes to the folder OUT:

    model.onnx          the graph, for any batch size, with the library's properties
    test_data_set_N/    inputs, and what PyTorch computes from them

The checkpoint is a pickle, so loading it runs its author's code. This job has no more rights than a user's own.
"""

import os
import tempfile

# The libraries read these when they are imported. Offline, Ultralytics sends no events and looks for no updates.
SCRATCH = tempfile.TemporaryDirectory()
os.environ.update(YOLO_OFFLINE="true", YOLO_AUTOINSTALL="false", YOLO_VERBOSE="false", YOLO_CONFIG_DIR=SCRATCH.name,
                  MPLCONFIGDIR=SCRATCH.name, ORT_DISABLE_TELEMETRY="1", CUDA_VISIBLE_DEVICES="")

import copy
import shutil
import sys
import warnings
from pathlib import Path

import numpy as np
import onnx
import onnxruntime
import torch
import ultralytics

TASKS = ("classify", "detect", "segment", "pose", "obb", "semantic", "depth")  # those that workers serve
SAMPLE_ROWS = (1, 2)
TOLERANCE = 0.005
ATTEMPTS_IF_SORTED = 20


class Refusal(Exception):
    """The model cannot be converted, for a reason that needs no traceback."""


def load(folder):
    files = list(folder.glob("*.pt"))
    if len(files) != 1:
        raise Refusal(f"expected one .pt file, got {len(files)}")
    try:
        # The exporter writes beside the checkpoint, and the library draws conclusions from its name.
        model = ultralytics.YOLO(shutil.copyfile(files[0], Path(SCRATCH.name, "model.pt")))
    except (ImportError, AttributeError) as error:
        raise Refusal(f"it needs code that Ultralytics lacks ({error}): export it where it was trained, with "
                      "`yolo export format=onnx dynamic=True`") from error
    if model.task not in TASKS:
        raise Refusal(f"its task is {model.task!r}, and workers serve only {', '.join(TASKS)}")
    return model


def export(model, file):
    """Writes the graph. Returns the module as it was before the exporter traced it, and the shape of one image."""
    seen = []
    model.add_callback("on_export_start", lambda e: seen.append((copy.deepcopy(e.model), e.im.shape[1:])))
    shutil.move(model.export(format="onnx", dynamic=True, device="cpu"), file)
    return seen[0]


def pictures(rows, shape):
    """Returns colored patches with some noise."""
    patches = torch.nn.functional.interpolate(torch.rand(rows, shape[0], 5, 5), size=shape[1:])
    return 0.8 * patches + 0.2 * torch.rand(rows, *shape)


def agree(got, want):
    """Is stricter than the push, whose tolerance grows with an output's mean: here, pixels and scores share one."""
    if got.shape != want.shape:
        return False
    if want.dtype.kind != "f":  # classes, which rounding flips where two are tied
        return np.mean(got != want) <= TOLERANCE
    return np.allclose(got, want, rtol=TOLERANCE, atol=TOLERANCE)


def find_sample(module, session, rows, shape):
    """Returns images and PyTorch's outputs for them, which the export reproduces."""
    # Some heads sort their boxes, and rounding swaps those with nearly equal scores.
    sorts = getattr(module, "end2end", False) or "RTDETR" in type(module.model[-1]).__name__
    for _ in range(ATTEMPTS_IF_SORTED if sorts else 1):
        images = pictures(rows, shape)
        with torch.no_grad():
            answer = module(images)
        want = [tensor.numpy() for tensor in ([answer] if torch.is_tensor(answer) else answer)]
        got = session.run(None, {"images": images.numpy()})
        if len(got) == len(want) and all(map(agree, got, want)):
            return images.numpy(), want
    raise Refusal(f"the export does not reproduce PyTorch's answers for a batch of {rows}")


def convert(folder, out):
    shutil.rmtree(out, ignore_errors=True)  # a preempted run may have left some files
    out.mkdir()

    print(f"1/3 loading the model, with Ultralytics {ultralytics.__version__} (AGPL-3.0, or their commercial license)")
    model = load(folder)
    print(f"2/3 exporting it to ONNX, for the task {model.task}")
    module, shape = export(model, out / "model.onnx")

    print(f"3/3 comparing the answers for batches of {SAMPLE_ROWS[0]} and {SAMPLE_ROWS[1]}")
    torch.manual_seed(0)
    session = onnxruntime.InferenceSession(out / "model.onnx", providers=["CPUExecutionProvider"])
    for number, rows in enumerate(SAMPLE_ROWS):
        images, outputs = find_sample(module, session, rows, shape)
        sample = out / f"test_data_set_{number}"
        sample.mkdir()
        onnx.save_tensor(onnx.numpy_helper.from_array(images, "images"), sample / "input_0.pb")
        for i, (port, values) in enumerate(zip(session.get_outputs(), outputs)):
            onnx.save_tensor(onnx.numpy_helper.from_array(values, port.name), sample / f"output_{i}.pb")


def main(folder, out):
    sys.stdout.reconfigure(line_buffering=True)
    warnings.simplefilter("ignore")  # they address the authors of the libraries
    ultralytics.settings.update(sync=False)
    try:
        convert(Path(folder), Path(out))
    except Refusal as refusal:
        sys.exit(f"cannot convert the model: {refusal}")


if __name__ == "__main__":
    main(*sys.argv[1:])
