"""An ordinary script for Ultralytics. Only its output and resume options know the checkpoint directory."""

import os
import pathlib
import sys
import time

from PIL import Image
from ultralytics import YOLO

data = pathlib.Path(sys.argv[1])
for split in "train", "val":
    for color in "red", "blue":
        (data / split / color).mkdir(parents=True, exist_ok=True)
        for i in range(4):
            Image.new("RGB", (32, 32), color).save(data / split / color / f"{i}.png")


def slowly(trainer):
    print("\nbegins", trainer.epoch, flush=True)
    time.sleep(4)


path = os.environ.get("RX_CHECKPOINT_PATH")
model = YOLO(path or "yolo11n-cls.yaml")
model.add_callback("on_train_epoch_start", slowly)
out = os.environ["RX_CHECKPOINT_DIR"]
model.train(data=str(data), epochs=7, imgsz=32, workers=0, plots=False, resume=bool(path), save_dir=f"{out}/train")
