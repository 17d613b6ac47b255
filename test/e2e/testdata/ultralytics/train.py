"""Trains a tiny detector of colored pills. Writes photo.png, and prints what Ultralytics finds on it."""

import json
import random
import tempfile
from pathlib import Path

from PIL import Image, ImageDraw
from ultralytics import YOLO

SIDE, PILL = 64, 24
COLORS = ["red", "blue"]

random.seed(0)
data = Path(tempfile.mkdtemp())
(data / "images").mkdir()
(data / "labels").mkdir()
for i in range(64):
    x, y = random.randrange(SIDE - PILL), random.randrange(SIDE - PILL)
    image = Image.effect_noise((SIDE, SIDE), 20).convert("RGB")
    ImageDraw.Draw(image).ellipse((x, y, x + PILL, y + PILL), COLORS[i % 2])
    image.save(data / f"images/{i}.png")
    box = [value / SIDE for value in (x + PILL / 2, y + PILL / 2, PILL, PILL)]
    (data / f"labels/{i}.txt").write_text(" ".join(map(str, [i % 2, *box])))
(data / "data.yaml").write_text(f"train: images\nval: images\nnames: {COLORS}\n")
image.save("photo.png")

model = YOLO("yolo11n.yaml")
model.train(data=data / "data.yaml", imgsz=SIDE, epochs=8, batch=4, nbs=4, warmup_epochs=0, mosaic=0, workers=0,
            val=False, plots=False, amp=False)
boxes = YOLO(model.trainer.best).predict("photo.png", conf=0.001, max_det=3)[0].boxes.data.tolist()
print(json.dumps([{"label": COLORS[int(kind)], "probability": score, "box": box} for *box, score, kind in boxes]))
