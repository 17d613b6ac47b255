"""Records what Pillow, transformers, timm, torchvision and Ultralytics compute for small inputs.

The tests in internal/inference/photo compare rxvision with these files. The photo is NASA's portrait of Eileen Collins, which is in
the public domain.
"""

import hashlib
import io
import json
import struct
import tempfile
import types
import zlib
from pathlib import Path

import cv2
import numpy as np
import pillow_heif
import timm
import torch
import torchvision
import transformers
from PIL import Image, ImageOps, PngImagePlugin
from transformers.image_utils import load_image
from ultralytics.data.augment import LetterBox, classify_transforms
from ultralytics.models import yolo
from ultralytics.utils.patches import imread

from answers import regions, sampled_depth
from yolo import answer

PHOTOS = ["landscape.jpg", "portrait.jpg", "strip.jpg"]


def exif(orientation):
    block = Image.Exif()
    block[0x112] = orientation
    return block


def encode(image, kind, **options):
    file = io.BytesIO()
    image.save(file, kind, **options)
    return file.getvalue()


def sample_files(photo):
    """Returns small files in the forms that cameras and editors write, by name."""
    rgb = photo.resize((37, 27))
    rgba = rgb.copy()
    rgba.putalpha(Image.linear_gradient("L").resize(rgb.size))
    wide = np.asarray(rgb, dtype=np.uint16) * 251
    wide_gray = Image.fromarray(wide[..., 0] // 128)
    palette = rgb.quantize(60)
    xmp = b'<x:xmpmeta xmlns:x="adobe:ns:meta/"><rdf:Description tiff:Orientation="8"/></x:xmpmeta>'
    png_xmp = PngImagePlugin.PngInfo()
    png_xmp.add_itxt("XML:com.adobe.xmp", xmp.decode())
    jpeg = encode(rgb, "JPEG")
    png = encode(rgb, "PNG")
    late = b"eXIf" + exif(6).tobytes()[6:]
    late = struct.pack(">I", len(late) - 4) + late + struct.pack(">I", zlib.crc32(late))
    gif = encode(palette, "GIF", transparency=3)

    def more():  # a frame keeps the options of the format in which it was last saved, so each file needs a new one
        return {"save_all": True, "append_images": [ImageOps.invert(rgb)]}

    def opencv(suffix, pixels, *options):
        return cv2.imencode(suffix, pixels, list(options))[1].tobytes()

    files = {f"turned-{n}.jpg": encode(rgb, "JPEG", exif=exif(n)) for n in range(1, 9)}
    return files | {
        "444.jpg": encode(rgb, "JPEG", subsampling=0),
        "422.jpg": encode(rgb, "JPEG", subsampling=1),
        "411.jpg": opencv(".jpg", np.asarray(rgb), cv2.IMWRITE_JPEG_SAMPLING_FACTOR, 0x411111),
        "440.jpg": opencv(".jpg", np.asarray(rgb), cv2.IMWRITE_JPEG_SAMPLING_FACTOR, 0x121111),
        "progressive-restarts.jpg": encode(rgb, "JPEG", progressive=True, restart_marker_rows=1),
        "gray.jpg": encode(rgb.convert("L"), "JPEG"),
        "rgb.jpg": encode(rgb, "JPEG", keep_rgb=True),
        "cmyk.jpg": encode(Image.merge("CMYK", rgba.split()), "JPEG"),
        "xmp.jpg": encode(rgb, "JPEG", xmp=xmp),
        "two-frames.jpg": encode(rgb, "MPO", **more()),
        "trailer.jpg": jpeg + b"a phone's own data",
        "truncated.jpg": jpeg[:-100],
        "alpha.png": encode(rgba, "PNG"),
        "gray-alpha.png": encode(rgba.convert("LA"), "PNG"),
        "palette.png": encode(palette, "PNG", transparency=3),
        "bits.png": encode(rgb.convert("1"), "PNG"),
        "16.png": opencv(".png", wide),
        "gray-16.png": encode(wide_gray, "PNG"),
        "x-ray.png": encode(Image.fromarray(wide[..., 0]), "PNG"),
        "x-ray.tiff": encode(Image.fromarray(wide[..., 0]), "TIFF"),
        "turned.png": encode(rgb, "PNG", exif=exif(5)),
        "turned-late.png": png[:-12] + late + png[-12:],
        "xmp.png": encode(rgb, "PNG", pnginfo=png_xmp),
        "animated.png": encode(rgb, "PNG", **more()),
        "truncated.png": png[:-500],
        "lossy.webp": encode(rgb, "WEBP"),
        "alpha.webp": encode(rgba, "WEBP"),
        "lossless-turned.webp": encode(rgba, "WEBP", lossless=True, exact=True, exif=exif(7)),
        "animated.webp": encode(rgb, "WEBP", **more()),
        "transparent.gif": gif,
        "larger-screen.gif": gif[:6] + struct.pack("<HH", 40, 30) + gif[10:],
        "animated.gif": encode(rgb, "GIF", **more()),
        "rgb.bmp": encode(rgb, "BMP"),
        "alpha.bmp": encode(rgba, "BMP"),
        "palette.bmp": encode(palette, "BMP"),
        "bits.bmp": encode(rgb.convert("1"), "BMP"),
        "turned.tiff": encode(rgb, "TIFF", compression="tiff_lzw", exif=exif(6)),
        "alpha.tiff": encode(rgba, "TIFF", compression="tiff_adobe_deflate"),
        "cmyk.tiff": encode(Image.merge("CMYK", rgba.split()), "TIFF"),
        "palette.tiff": encode(palette, "TIFF", compression="tiff_lzw"),
        "fax.tiff": encode(rgb.convert("1"), "TIFF", compression="group4"),
        "jpeg.tiff": encode(rgb.convert("YCbCr"), "TIFF", compression="jpeg"),
        "ycbcr.tiff": encode(rgb.convert("YCbCr"), "TIFF"),
        "big-turned.tiff": encode(rgb.convert("L"), "TIFF", big_tiff=True, exif=exif(3)),
        "gray-16.tiff": encode(wide_gray, "TIFF"),
        "pages.tiff": encode(rgb.convert("L"), "TIFF", **more()),
    }


def modern_files(photo):
    """Returns AVIF and HEIC files. Their decoders differ slightly, so each comes with a PNG of what Pillow sees."""
    pillow_heif.register_heif_opener()
    rgb = photo.resize((64, 48))
    faded = Image.merge("RGBA", [*rgb.split(), Image.linear_gradient("L").resize(rgb.size).point(lambda v: 128 + v // 2)])
    files = {
        "premultiplied.avif": encode(faded, "AVIF", subsampling="4:4:4", alpha_premultiplied=True),
        "444.avif": encode(rgb, "AVIF", subsampling="4:4:4"),
        "turned.avif": encode(rgb, "AVIF", exif=exif(6)),
        "mirrored.avif": encode(rgb, "AVIF", subsampling="4:4:4", exif=exif(5)),
        "limited-gray.avif": encode(rgb.convert("L"), "AVIF", subsampling="4:0:0", range="limited"),
        "turned.heic": encode(rgb, "HEIF", exif=exif(6).tobytes()),
        "mirrored.heic": encode(rgb, "HEIF", exif=exif(7).tobytes(), chroma=444),
    }
    return files | {name + ".png": encode(load_image(Image.open(io.BytesIO(file))), "PNG") for name, file in files.items()}


def exact(file, settings, change):
    """Returns a case that must match byte for byte. Settings are fields of rxvision.preprocess, or None."""
    case = {"file": file.name, "settings": settings}
    try:
        image = change(load_image(str(file)))
    except OSError:
        return case
    return case | {"size": image.size, "sha256": hashlib.sha256(image.tobytes()).hexdigest()[:16]}


def pixel_cases(folder, names):
    for name in names:
        if name != "ycbcr.tiff":  # rxvision refuses it
            yield exact(folder / name, None, lambda image: image)
    for name in "x-ray.png", "x-ray.tiff", "16.png":
        yield exact(folder / name, {"width": 37, "height": 27, "gray16": "scale"},
                    lambda _: Image.fromarray(imread(folder / name)[..., ::-1]))
    for name in PHOTOS + [f"turned-{n}.jpg" for n in range(1, 9)]:
        crop = {"width": 14, "height": 14, "resize": "crop", "crop_pct": 0.8, "filter": "bicubic"}
        resize = torchvision.transforms.Resize(17, torchvision.transforms.InterpolationMode.BICUBIC)
        yield exact(folder / name, crop, lambda image: torchvision.transforms.CenterCrop(14)(resize(image)))
    for number, name in enumerate(["nearest", "lanczos", "bilinear", "bicubic", "box", "hamming"]):
        for file, size in zip(PHOTOS * 2, [(58, 40), (31, 57), (100, 77), (290, 131), (240, 333), (1, 1)]):
            stretch = {"width": size[0], "height": size[1], "filter": name}
            yield exact(folder / file, stretch, lambda image: image.resize(size, number))
    for file in PHOTOS + ["turned-3.jpg", "turned-7.jpg"]:
        for size in (48, 75), (333, 200), (20, 9):
            yield exact(folder / file, {"width": size[0], "height": size[1], "filter": "opencv"},
                        lambda image: Image.fromarray(cv2.resize(np.asarray(image), size)))
    for file in PHOTOS:  # for these sizes, Pillow runs the vertical pass first
        stretch = {"width": 390, "height": 20, "filter": "bicubic"}
        yield exact(folder / file, stretch, lambda image: image.resize((390, 20), Image.Resampling.BICUBIC))


def sampled(name, folder, transform, **model):
    """Returns a case with 24 evenly scattered values of the tensor for each photo."""
    tensors = []
    for photo in PHOTOS:
        tensor = np.asarray(transform(load_image(str(folder / photo))), dtype=np.float64)
        values = tensor.ravel()[np.arange(1, 25) * 1_000_003 % tensor.size]
        tensors.append({"file": photo, "shape": tensor.shape, "values": values.round(4).tolist()})
    return {"name": name, **model, "tensors": tensors}


def square(side):
    return {"height": side, "width": side}


# Each class is recorded with its defaults and with these changes. Most are from published repositories.
IMAGENET = {"image_mean": [0.485, 0.456, 0.406], "image_std": [0.229, 0.224, 0.225]}
PROCESSORS = {
    "ViT": [{"size": 384, "resample": 3, **IMAGENET}, {"do_normalize": False, "size": {"height": 96, "width": 64}},
            {"do_rescale": False, "image_mean": 127.5, "image_std": 64}, {"rescale_factor": 0.01, "size": [50, 70]},
            {"do_rescale": None, "do_normalize": None},
            {"size": {"shortest_edge": 101}, "do_center_crop": True, "crop_size": 90}],
    "DeiT": [{"size": 438, "crop_size": 384}, {"size": 224, "do_center_crop": False},
             {"do_center_crop": None}],
    "Beit": [{"size": 224, "crop_size": 224, "do_center_crop": False, "resample": 2}, {"size": 250, "do_center_crop": True}],
    "ConvNext": [{"size": 224, "crop_pct": 0.875, **IMAGENET}, {"size": 384, "crop_pct": None},
                 {"size": {"shortest_edge": 288}, "crop_pct": 0.95}, {"size": 224}],
    "Bit": [{"size": {"shortest_edge": 256}, **IMAGENET}, {"size": 448, "crop_size": square(448), "resample": 2}],
    "CLIP": [{"size": 336, "crop_size": 336}, {"size": square(224), "do_center_crop": False}],
    "Siglip": [{"size": square(256), "resample": 2}],
    "MobileNetV1": [{"size": 224, "crop_size": 192}],
    "MobileNetV2": [{"size": {"shortest_edge": 128}, "crop_size": square(96)}],
    "MobileViT": [{"size": 288, "resample": 2, "do_normalize": True, **IMAGENET},
                  {"size": 288, "do_flip_channel_order": False}],
    "Detr": [{"size": 300, "max_size": 400}, {"size": {"shortest_edge": 131, "longest_edge": 800}},
             {"size": square(200), "do_center_crop": True, "crop_size": 100}],
    "ConditionalDetr": [{"size": 200}],
    "DeformableDetr": [{"size": 200, "max_size": 250}],
    "Yolos": [{"size": {"shortest_edge": 512, "longest_edge": 1333}}],
    "RfDetr": [{"size": square(96)}],
    "DINOv3ViT": [{"size": square(256), "do_center_crop": True, "crop_size": square(224)}],
    "Segformer": [{"size": 128, "do_center_crop": True, "crop_size": 100}],
    "DPT": [{"size": 518, "keep_aspect_ratio": True, "ensure_multiple_of": 14, **IMAGENET},
            {"size": {"height": 100, "width": 150}, "ensure_multiple_of": 32}],
    "EfficientNet": [{"size": 224, "resample": 0, **IMAGENET}, {"rescale_offset": True, "include_top": False, "do_center_crop": True}],
    "RTDetr": [{"do_normalize": True, "size": square(320)}],
}
MODEL_TYPES = "vit swin swinv2 deit beit convnext resnet regnet bit dinov2 clip detr".split()


def transformers_case(name, folder, files):
    with tempfile.TemporaryDirectory() as model:
        for file, content in files.items():
            Path(model, file).write_text(json.dumps(content))
        processor = transformers.AutoImageProcessor.from_pretrained(model)
    return sampled(name, folder, lambda image: processor(image, return_tensors="pt").pixel_values[0], files=files)


def tensor_cases(folder):
    for name, changes in PROCESSORS.items():
        # MobileViT's default crop is larger than its resized image, which rxvision refuses.
        for i, change in enumerate(changes if name == "MobileViT" else [{}] + changes):
            file = {"image_processor_type": name + "ImageProcessor", **change}
            case = transformers_case(f"{name} {i}", folder, {"preprocessor_config.json": file})
            yield case | ({"levels": 1} if name in ("RfDetr", "DINOv3ViT") else {})  # they resize without rounding
    for kind in MODEL_TYPES:
        files = {"config.json": {"model_type": kind}, "preprocessor_config.json": {"size": 256}}
        yield transformers_case("model type " + kind, folder, files)
    old = {"feature_extractor_type": "ConvNextFeatureExtractor", "size": 224}
    yield transformers_case("feature extractor", folder, {"preprocessor_config.json": old})
    nested = {"image_processor": {"image_processor_type": "CLIPImageProcessor", "size": 240}}
    yield transformers_case("processor", folder, {"processor_config.json": nested})

    for size, pct, mode, interpolation in [((224, 224), 0.95, "center", "bicubic"), ((160, 160), 0.875, "center", "bilinear"),
                                           ((384, 384), 1.0, "squash", "bicubic"), ((96, 128), 0.9, "squash", "lanczos"),
                                           ((96, 128), 0.9, "center", "bicubic")]:
        config = {"input_size": [3, *size], "crop_pct": pct, "crop_mode": mode, "interpolation": interpolation,
                  "mean": IMAGENET["image_mean"], "std": IMAGENET["image_std"]}
        transform = timm.data.create_transform(**timm.data.resolve_data_config(config))
        yield sampled(f"timm {size} {mode}", folder, transform, files={"config.json": {"pretrained_cfg": config}})

    for weights, pct in (torchvision.models.ResNet50_Weights.IMAGENET1K_V1, 0.875), \
            (torchvision.models.ResNet50_Weights.IMAGENET1K_V2, 0.9655):
        flags = {"preset": "photo", "width": 224, "height": 224, "crop_pct": pct,
                 "mean": IMAGENET["image_mean"], "std": IMAGENET["image_std"]}
        yield sampled(f"torchvision {weights.name}", folder, weights.transforms(),
                      properties={"rxvision.preprocess": json.dumps(flags)})

    def letterbox(**options):
        return lambda image: LetterBox(stride=32, **options)(image=np.asarray(image)).transpose(2, 0, 1) / 255

    def metadata(side, task="detect", **more):
        return {"names": "{0: 'a', 1: 'b', 2: 'c'}", "stride": "32", "task": task, "imgsz": f"[{side}, {side}]",
                "head": "Any", "end2end": "False", **more}

    for side in 64, 640:
        yield sampled(f"YOLO {side}", folder, letterbox(new_shape=side), properties=metadata(side), input=[1, 3, side, side])
        yield sampled(f"YOLO {side} dynamic", folder, letterbox(new_shape=side, auto=True), properties=metadata(side))
    yield sampled("Ultralytics RT-DETR", folder, letterbox(new_shape=96, scale_fill=True),
                  properties=metadata(96, head="RTDETRDecoder"))
    yield sampled("YOLO classifier", folder, classify_transforms(64), properties=metadata(64, "classify"))


def detections(boxes, scores, classes):
    found = [{"index": int(c), "probability": round(float(s), 5), "box": [round(float(v), 2) for v in box]}
             for box, s, c in zip(boxes, scores, classes)]
    return sorted(found, key=lambda d: -d["probability"])


def ultralytics_answer(task, outputs, size, end2end=False):
    """Returns what the library's predictor makes of the outputs for an input of 64×64, and a photo of the given size."""
    kind = {"detect": yolo.detect.DetectionPredictor, "segment": yolo.segment.SegmentationPredictor,
            "pose": yolo.pose.PosePredictor, "obb": yolo.obb.OBBPredictor, "depth": yolo.depth.DepthPredictor,
            "semantic": yolo.semantic.SemanticSegmentationPredictor}[task]
    predictor = kind(overrides={"task": task, "retina_masks": True, "conf": 0.25})
    predictor.model = types.SimpleNamespace(names=dict(enumerate("abc")), kpt_shape=[2, 3], end2end=end2end)
    predictor.batch = [["photo"]]
    outputs = [t.clone() for t in outputs]
    photo = np.zeros((size[1], size[0], 3), np.uint8)
    return answer(predictor.postprocess(outputs, torch.zeros(1, 3, 64, 64), [photo])[0])


def answer_cases():
    """Returns random outputs with the library's interpretation."""
    random = torch.Generator().manual_seed(1)

    def uniform(*shape):
        return torch.rand(*shape, generator=random).round(decimals=3)

    def tensors(**outputs):
        return [{"name": name, "shape": t.shape, "values": [round(v, 4) for v in t.ravel().tolist()]} for name, t in outputs.items()]

    def hub(name, kind, architecture, outputs, size, want):
        config = {"architectures": [architecture], "model_type": kind, "id2label": dict(enumerate("abc"))}
        return {"name": kind, "outputs": tensors(**outputs), "size": size, "want": want,
                "files": {"config.json": config, "preprocessor_config.json": {"image_processor_type": name + "ImageProcessor"}}}

    for kind, name, scores in [("detr", "Detr", 4), ("table-transformer", "Detr", 4), ("yolos", "Yolos", 4),
                               ("conditional_detr", "ConditionalDetr", 3), ("deformable_detr", "DeformableDetr", 3),
                               ("rt_detr", "RTDetr", 3), ("rt_detr_v2", "RTDetr", 3), ("rf_detr", "RfDetr", 3)]:
        outputs = {"logits": uniform(1, 8, scores) * 8 - 6, "pred_boxes": uniform(1, 8, 4)}
        processor = getattr(transformers, name + "ImageProcessor")()
        found = processor.post_process_object_detection(types.SimpleNamespace(**outputs), target_sizes=[(601, 1000)])[0]
        want = {"classes": detections(found["boxes"], found["scores"], found["labels"])}
        yield hub(name, kind, name + "ForObjectDetection", outputs, [1000, 601], want)

    outputs = {"logits": uniform(1, 3, 5, 6)}
    found = transformers.SegformerImageProcessor().post_process_semantic_segmentation(types.SimpleNamespace(**outputs), [(37, 50)])
    yield hub("Segformer", "segformer", "SegformerForSemanticSegmentation", outputs, [50, 37], {"segments": regions(found[0].numpy())})
    outputs = {"predicted_depth": uniform(1, 5, 6)}
    found = transformers.DPTImageProcessor().post_process_depth_estimation(types.SimpleNamespace(**outputs), [(37, 50)])
    yield hub("DPT", "dpt", "DPTForDepthEstimation", outputs, [50, 37], {"depth": sampled_depth(found[0]["predicted_depth"].numpy(), 32)})

    def ultralytics(name, task, size, *outputs, end2end=False):
        want = ultralytics_answer(task, outputs, size, end2end)
        if "depth" in want:
            want["depth"]["samples"] = want["depth"]["samples"][:32]
        properties = {"names": "['a', 'b', 'c']", "stride": "32", "task": task, "head": "Any", "end2end": str(end2end)}
        return {"name": f"YOLO {name}", "outputs": tensors(**{f"output{i}": t for i, t in enumerate(outputs)}), "size": size,
                "want": json.loads(json.dumps(want), parse_float=lambda text: round(float(text), 3)), "input": [1, 3, 64, 64],
                "properties": properties | ({"kpt_shape": "[2, 3]"} if task == "pose" else {})}

    def columns(count, *extra):
        return torch.cat([uniform(1, 2, count) * 10 + 27, uniform(1, 2, count) * 10 + 30, uniform(1, 3, count) / 2, *extra], 1)

    def filtered(*extra):
        corners = uniform(1, 8, 4) * 4 + torch.tensor([10, 10, 50, 50])
        scores = uniform(1, 8, 1).sort(1, descending=True).values
        return torch.cat([corners, scores, (uniform(1, 8, 1) * 2).round(), *extra], 2)

    yield ultralytics("detect", "detect", [1000, 601], columns(30))
    yield ultralytics("detect, end to end", "detect", [1000, 601], filtered(), end2end=True)
    points = uniform(1, 6, 12) * torch.tensor([64, 64, 1] * 2)[:, None]
    yield ultralytics("pose", "pose", [601, 1000], columns(12, points))
    yield ultralytics("obb", "obb", [1000, 601], columns(30, uniform(1, 1, 30) * 3) * torch.tensor([1, 1, 0.5] + [1] * 5)[:, None])
    yield ultralytics("obb, end to end", "obb", [1000, 601], filtered(uniform(1, 8, 1)), end2end=True)
    prototypes = uniform(1, 2, 16, 16).round(decimals=1) - 0.35
    for size in [80, 40], [80, 45], [43, 50]:  # the borders need the factors 1, 2 and 4
        yield ultralytics(f"segment {size}", "segment", size, columns(3, uniform(1, 2, 3)), prototypes)
    classes = (uniform(1, 4, 4) * 2).round().repeat_interleave(16, 1).repeat_interleave(16, 2)
    yield ultralytics("semantic", "semantic", [101, 60], classes) | {"integers": True}
    yield ultralytics("depth", "depth", [50, 37], uniform(1, 1, 4, 4))


def write(folder, photo):
    folder.mkdir(exist_ok=True)
    photo = photo.convert("RGB")
    files = sample_files(photo) | {
        "landscape.jpg": encode(photo.resize((203, 131)), "JPEG"),
        "portrait.jpg": encode(photo.resize((150, 97)), "JPEG", exif=exif(6)),
        "strip.jpg": encode(photo.resize((401, 45)), "JPEG"),
    }
    for name, content in (files | modern_files(photo)).items():
        (folder / name).write_bytes(content)
    for name, cases in {"pixels": pixel_cases(folder, files), "tensors": tensor_cases(folder),
                        "answers": answer_cases()}.items():
        lines = [json.dumps(case, separators=(",", ":")) for case in cases]
        (folder / f"{name}.json").write_text("[\n" + ",\n".join(lines) + "\n]\n")
        print(f"models: {len(lines)} golden cases in {name}.json", flush=True)
