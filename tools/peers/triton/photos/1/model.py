"""Classifies an image file with ONNX Runtime. Pillow prepares it as timm does, or OpenCV as Ultralytics does."""

import io
from pathlib import Path

import cv2
import numpy as np
import onnxruntime
import triton_python_backend_utils as triton
from PIL import Image, ImageOps

SHORTER, SIDE = 235, 224
YOLO_SIDE, GRAY = 640, (114, 114, 114)
MEAN = np.float32([0.485, 0.456, 0.406]) * 255
STD = np.float32([0.229, 0.224, 0.225]) * 255


def crop(file):
    image = Image.open(io.BytesIO(file))
    ImageOps.exif_transpose(image, in_place=True)
    if image.mode != "RGB":
        image = image.convert("RGB")
    width, height = (side * SHORTER // min(image.size) for side in image.size)
    left, top = round((width - SIDE) / 2), round((height - SIDE) / 2)
    image = image.resize((width, height), Image.Resampling.BICUBIC).crop((left, top, left + SIDE, top + SIDE))
    return ((np.asarray(image, dtype=np.float32) - MEAN) / STD).transpose(2, 0, 1)[None]


def letterbox(file):
    image = cv2.imdecode(np.frombuffer(file, np.uint8), cv2.IMREAD_COLOR)
    height, width = (round(side * YOLO_SIDE / max(image.shape[:2])) for side in image.shape[:2])
    if (height, width) != image.shape[:2]:
        image = cv2.resize(image, (width, height), interpolation=cv2.INTER_LINEAR)
    left, top = (YOLO_SIDE - width) // 2, (YOLO_SIDE - height) // 2
    bottom, right = YOLO_SIDE - height - top, YOLO_SIDE - width - left
    image = cv2.copyMakeBorder(image, top, bottom, left, right, cv2.BORDER_CONSTANT, value=GRAY)
    tensor = image.transpose(2, 0, 1)[None, ::-1].astype(np.float32, order="C")
    tensor /= 255
    return tensor


class TritonPythonModel:
    def initialize(self, _):
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = 1
        self.session = onnxruntime.InferenceSession(Path(__file__).with_name("model.onnx"), options)
        self.preprocess = letterbox if self.session.get_inputs()[0].shape[-1] == YOLO_SIDE else crop
        cv2.setNumThreads(0)

    def execute(self, requests):
        return [self.classify(triton.get_input_tensor_by_name(r, "image").as_numpy()[0]) for r in requests]

    def classify(self, file):
        logits = self.session.run(None, {"pixel_values": self.preprocess(file)})[0][0]
        scores = np.exp(logits - logits.max())
        best = np.argsort(-scores)[:5]
        return triton.InferenceResponse([triton.Tensor("index", best), triton.Tensor("probability", scores[best] / scores.sum())])
