#!/usr/bin/env bash
# Ultralytics 8.4.190: whether non-maximum suppression merges two boxes depends on the index of their class.
#
# To keep classes apart, the library moves each box by 7,680 pixels times its class index, in float32. That rounds the
# coordinates: to 1/16 pixel for class 79, the last of COCO, and to a whole pixel for class 1,202, the last of LVIS.
#
# Output seen, for 1,000 pairs of boxes of 8 pixels, whose IoU is between 0.6 and 0.8, at the default threshold of 0.7:
#   class 0: 0 pairs are decided wrongly
#   class 79: 13 pairs are decided wrongly
#   class 1202: 223 pairs are decided wrongly
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
python3 -m venv env
env/bin/pip install --quiet --disable-pip-version-check uv==0.13.15
env/bin/uv pip install --quiet --python env/bin/python torch==2.16.0 torchvision==0.29.2 ultralytics==8.4.190

export YOLO_OFFLINE=true YOLO_CONFIG_DIR=$work YOLO_VERBOSE=false YOLO_AUTOINSTALL=false
env/bin/python - >seen 2>log <<'END' || { cat log; exit 1; }
import random

import torch
from ultralytics.utils.nms import non_max_suppression

SIDE = 8
rng = random.Random(1)
pairs = [(rng.uniform(50, 600), rng.uniform(0.6, 0.8)) for _ in range(1000)]
for index in 0, 79, 1202:
    wrong = 0
    for x, iou in pairs:
        output = torch.zeros(1, 4 + 1203, 2)
        output[0, :4] = torch.tensor([[x, x + SIDE * (1 - iou) / (1 + iou)], [100, 100], [SIDE, SIDE], [SIDE, SIDE]])
        output[0, 4 + index] = torch.tensor([0.9, 0.8])
        merged = len(non_max_suppression(output, iou_thres=0.7)[0]) == 1
        wrong += merged != (iou > 0.7)
    print(f"class {index}: {wrong} pairs are decided wrongly")
END
cat seen
diff - seen <<'END'
class 0: 0 pairs are decided wrongly
class 79: 13 pairs are decided wrongly
class 1202: 223 pairs are decided wrongly
END
