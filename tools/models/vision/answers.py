"""Writes results in the form of rxvision's answers, and decides whether two answers are equal.

Equal means: the same objects, points within a pixel, masks with an IoU of 0.99, 99.9 % of the semantic pixels, and
scores within 0.01. Depths may differ by a thousandth of their range, and embeddings need a cosine of 0.9999.
"""

import base64

import numpy as np
from pycocotools import mask as coco

DEPTH_SAMPLES = 4096


def encode_mask(pixels):
    rle = coco.encode(np.asfortranarray(pixels, dtype=np.uint8))
    return {"size": rle["size"], "counts": rle["counts"].decode()}


def regions(classes):
    return [{"index": int(c), "mask": encode_mask(classes == c)} for c in np.unique(classes)]


def sampled_depth(depth, count=DEPTH_SAMPLES):
    depth = np.squeeze(depth)
    samples = depth.ravel()[np.arange(count) * 1_000_003 % depth.size]
    return {"height": depth.shape[0], "width": depth.shape[1], "samples": [round(float(v), 6) for v in samples]}


def distance(got, want):
    """Returns the largest difference between the points of two objects, in pixels."""
    if got["index"] != want["index"]:
        return np.inf
    keys = [key for key in ("box", "corners", "keypoints") if key in want]
    return max((np.abs(np.subtract(got[key], want[key])).max() for key in keys), default=0)


def object_differences(got, want):
    if len(got) != len(want):
        raise ValueError(f"got {len(got)} results, want {len(want)}")
    left = list(got)
    for one in want:
        nearest = left.pop(min(range(len(left)), key=lambda i: (
            distance(left[i], one) + abs(left[i]["probability"] - one["probability"]))))
        yield "pixels", distance(nearest, one)
        yield "score", abs(nearest["probability"] - one["probability"])
        for ours, theirs in zip(nearest.get("keypoints", []), one.get("keypoints", [])):
            yield "score", np.abs(np.subtract(ours[2:], theirs[2:])).max(initial=0)
        if "mask" in one:
            yield "mask", 1 - coco.iou([nearest["mask"]], [one["mask"]], [False])[0, 0]


def differences(got, want):
    """Yields measures that LIMITS bounds."""
    if "classes" in want:
        yield from object_differences(got["classes"], want["classes"])
    if "segments" in want:
        ours = {segment["index"]: segment["mask"] for segment in got["segments"]}
        pixels = np.prod(want["segments"][0]["mask"]["size"])
        if sum(int(coco.area(mask)) for mask in ours.values()) != pixels:
            raise ValueError("the segments do not cover the photo once")
        shared = [coco.merge([s["mask"], ours[s["index"]]], intersect=True) for s in want["segments"] if s["index"] in ours]
        yield "semantic", 1 - sum(int(coco.area(mask)) for mask in shared) / pixels
    if "depth" in want:
        values = np.frombuffer(base64.b64decode(got["depth"]["values"]), "<f4")
        ours = sampled_depth(values.reshape(want["depth"]["height"], want["depth"]["width"]), len(want["depth"]["samples"]))
        yield "depth", np.abs(np.subtract(ours["samples"], want["depth"]["samples"])).max() / np.ptp(want["depth"]["samples"])
    if "embedding" in want:
        a, b = np.array(got["embedding"]), np.array(want["embedding"])
        yield "cosine", 1 - a @ b / np.linalg.norm(a) / np.linalg.norm(b)


LIMITS = {"pixels": 1, "score": 0.01, "mask": 0.01, "semantic": 0.001, "depth": 0.001, "cosine": 0.0001}


def compare(got, want, worst):
    """Raises ValueError unless two answers are equal. Keeps the largest value of each measure in worst."""
    for measure, value in differences(got, want):
        if not value <= LIMITS[measure]:
            raise ValueError(f"{measure}: differs by {value:.4g}, want at most {LIMITS[measure]}")
        worst[measure] = max(worst.get(measure, 0), float(value))
