#!/usr/bin/env bash
# datumaro 1.13.12: if two subsets each have an item named frame_000000, as frames of two videos do, the Pascal VOC
# export keeps one of the photos and lists it in both subsets, without a warning. So the validation set can hold a
# training photo. Which photo is lost changes from run to run, with Python's hash seed. The COCO export keeps both.
#
# Output seen, as the widths of the photos in train and val:
#   coco_instances 300 200
#   voc 200 200
#   voc 300 300
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install -q --no-compile --disable-pip-version-check datumaro==1.13.12 numpy==2.4.6

cat >round_trip.py <<'PY'
import tempfile

import datumaro
import numpy as np


def item(subset, width):
    photo = datumaro.Image.from_numpy(np.zeros((100, width, 3), np.uint8), ext=".png")
    box = datumaro.Bbox(10, 20, 30, 40, label=0)
    return datumaro.DatasetItem("frame_000000", subset=subset, media=photo, annotations=[box])


for form in ("coco_instances", "voc"):
    with tempfile.TemporaryDirectory() as folder:
        data = datumaro.Dataset.from_iterable([item("train", 300), item("val", 200)], categories=["dog"])
        data.export(folder, form, save_media=True)
        widths = {i.subset: i.media.data.shape[1] for i in datumaro.Dataset.import_from(folder, form)}
        print(form, widths["train"], widths["val"])
PY
seen=$(for seed in 1 2 3 4 5 6; do PYTHONHASHSEED=$seed venv/bin/python round_trip.py 2>&1; done | sort -u)
echo "$seen"
[ "$seen" = $'coco_instances 300 200\nvoc 200 200\nvoc 300 300' ] || { echo changed; exit 1; }
echo "as described"
