"""Prints what the libraries answer for the models of TestConvert, as JSON.

It writes photo.png, and minilm/ with a model of sentence-transformers, to the working directory.
"""

import json

import sentence_transformers
import skimage
import timm
import torch
import transformers
from PIL import Image

TEXTS = ["A cat sleeps on the sofa.", "Les prix ont augmenté en mai, de 3 %.", "long " * 400]

photo = Image.fromarray(skimage.data.chelsea())
photo.save("photo.png")
r50 = transformers.pipeline("image-classification", "microsoft/resnet-50")(photo)

model = timm.create_model("hf_hub:timm/resnet18.a1_in1k", pretrained=True).eval()
transform = timm.data.create_transform(**timm.data.resolve_model_data_config(model))
with torch.no_grad():
    best = model(transform(photo)[None])[0].softmax(0).topk(5)
name = timm.data.ImageNetInfo().index_to_description

minilm = sentence_transformers.SentenceTransformer("sentence-transformers/all-MiniLM-L6-v2")
minilm.save("minilm", create_model_card=False)

print(json.dumps({
    "classes": {
        "r50": [{"label": c["label"], "probability": c["score"]} for c in r50],
        "r18": [{"label": name(int(i)), "probability": float(p)} for p, i in zip(best.values, best.indices)],
    },
    "texts": TEXTS,
    "embeddings": minilm.encode(TEXTS).tolist(),
}))
