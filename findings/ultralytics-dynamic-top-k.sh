#!/usr/bin/env bash
# Ultralytics 8.4.190: an export with dynamic=True and nms=False fails on a wide photo, even at its own imgsz.
#
# The graph takes the best max_det anchors, and the export fixes that number. For a dynamic model, the library pads a
# photo only to a multiple of 32, so a wide one has fewer anchors than that. The checkpoint takes the same photo.
#
# Output seen, for imgsz=128:
#   128×128: checkpoint runs, export runs
#   128×72: checkpoint runs, export fails: k argument [300] should not be greater than specified axis dim value [252]
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv env
env/bin/pip install --quiet --disable-pip-version-check uv==0.13.15
env/bin/uv pip install --quiet --python env/bin/python torch==2.16.0 torchvision==0.29.2 ultralytics==8.4.190 onnx==1.24.0 onnxruntime==1.32.0

export ORT_DISABLE_TELEMETRY=1 YOLO_OFFLINE=true YOLO_CONFIG_DIR=$work YOLO_VERBOSE=false YOLO_AUTOINSTALL=false
env/bin/python - >seen 2>log <<'END' || { cat log; exit 1; }
import numpy as np
from ultralytics import YOLO

def attempt(model, photo):
    try:
        model.predict(photo, imgsz=128, nms=False)
        return "runs"
    except Exception as error:
        return "fails: " + str(error).split("Status Message: ")[-1].strip()

file = YOLO("yolo26n.yaml").export(format="onnx", imgsz=128, dynamic=True, nms=False, simplify=False)
for height in 128, 72:
    photo = np.zeros((height, 128, 3), np.uint8)
    print(f"128×{height}: checkpoint {attempt(YOLO('yolo26n.yaml'), photo)}, export {attempt(YOLO(file), photo)}")
END
cat seen
diff - seen <<'END'
128×128: checkpoint runs, export runs
128×72: checkpoint runs, export fails: k argument [300] should not be greater than specified axis dim value [252]
END
