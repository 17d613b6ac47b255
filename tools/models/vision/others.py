"""Exports models of transformers and torchvision, and records what their libraries answer.

Only SigLIP and SigLIP 2 have their published weights. The others are small, with random weights.
"""

import shutil

import onnxruntime
import torch
import torchvision
import transformers as hf
from huggingface_hub import hf_hub_download
from transformers.image_utils import load_image

from answers import regions, sampled_depth

PHOTOS = ["chelsea.png", "portrait.jpg", "coffee.webp"]
LABELS = ["a cat", "a dog", "an astronaut", "Espresso, in a cup (2.5 fl/oz)", "une fusée 🚀", "猫"]
TEXTS = LABELS + ["", "  It's <two>  spaces\tand a tab\n", "- first", "long " * 100]
IMAGENET = {"image_mean": [0.485, 0.456, 0.406], "image_std": [0.229, 0.224, 0.225]}


def export(model, folder, example, outputs, axes, **options):
    """Writes folder/model.onnx, with the inputs in the dict example and the named outputs."""

    class Named(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.model = model

        def forward(self, inputs):
            result = self.model(**dict(zip(example, inputs)))
            return tuple(result[name] for name in outputs)

    torch.onnx.export(Named().eval(), (list(example.values()),), folder / "model.onnx", input_names=list(example),
                      output_names=outputs, dynamic_shapes=([axes[name] for name in example],), verbose=False, **options)


def each_photo(out, answer, photos=PHOTOS, **options):
    with torch.no_grad():
        return [{"photo": str(out / "photos" / name), "options": options, "answer": answer(load_image(str(out / "photos" / name)))}
                for name in photos]


def randomized(model, deviation=None):
    """Makes an untrained model's outputs depend on its input."""
    for module in model.modules():
        if isinstance(module, torch.nn.BatchNorm2d):
            module.momentum = 1
            torch.nn.init.ones_(module.weight)
        if deviation and isinstance(module, (torch.nn.Linear, torch.nn.Conv2d)):
            torch.nn.init.normal_(module.weight, std=deviation / module.weight[0].numel() ** 0.5)
    return model.eval()


def small(out, folder, title, task, model, processor, outputs, interpret, any_size=False, **options):
    """Exports a model of transformers with random weights. interpret takes its outputs and the photo's height and width."""
    photos = [load_image(str(out / "photos" / name)).resize((640, 480)) for name in PHOTOS]
    pixels = processor(photos, return_tensors="pt").pixel_values
    if any(isinstance(module, torch.nn.BatchNorm2d) for module in model.modules()):
        with torch.no_grad():
            model.train()(pixel_values=pixels)
    model.eval().save_pretrained(folder)
    (folder / "model.safetensors").unlink()
    processor.save_pretrained(folder)
    axes = {0: "n", 2: "h", 3: "w"} if any_size else {0: "n"}
    export(model, folder, {"pixel_values": pixels}, outputs, {"pixel_values": axes})

    def answer(image):
        return interpret(model(pixel_values=processor(image, return_tensors="pt").pixel_values), image.size[::-1])

    return {"library": "transformers", "model": title, "task": task, "weights": "random",
            "requests": each_photo(out, answer, **options)}


def segformer(out, folder):
    config = hf.SegformerConfig(num_labels=150, depths=[1, 1, 1, 1], decoder_hidden_size=32)
    processor = hf.SegformerImageProcessor()
    return small(out, folder, "SegFormer", "semantic", randomized(hf.SegformerForSemanticSegmentation(config), 1), processor,
                 ["logits"],
                 lambda o, size: {"segments": regions(processor.post_process_semantic_segmentation(o, [size])[0].numpy())})


def depth(out, folder, title, model, processor, any_size):
    torch.nn.init.constant_([m for m in model.head.modules() if isinstance(m, torch.nn.Conv2d)][-1].bias, 5)
    return small(out, folder, title, "depth", model, processor, ["predicted_depth"], lambda o, size: {
        "depth": sampled_depth(processor.post_process_depth_estimation(o, [size])[0]["predicted_depth"].numpy())}, any_size)


TINY = {"hidden_size": 32, "num_hidden_layers": 4, "num_attention_heads": 2}


def dpt(out, folder):
    config = hf.DPTConfig(**TINY, intermediate_size=32, backbone_out_indices=[0, 1, 2, 3], neck_hidden_sizes=[8] * 4,
                          fusion_hidden_size=16)
    return depth(out, folder, "DPT", randomized(hf.DPTForDepthEstimation(config), 1), hf.DPTImageProcessor(), False)


def depth_anything(out, folder):
    backbone = hf.Dinov2Config(**TINY, image_size=518, out_indices=[1, 2, 3, 4], reshape_hidden_states=False)
    config = hf.DepthAnythingConfig(backbone_config=backbone, reassemble_hidden_size=32, neck_hidden_sizes=[8] * 4,
                                    fusion_hidden_size=16, head_hidden_size=8)
    processor = hf.DPTImageProcessor(size=518, keep_aspect_ratio=True, ensure_multiple_of=14, **IMAGENET)
    hf.models.depth_anything.modeling_depth_anything.int = torch.sym_int  # see findings/depth-anything-export-size.sh
    return depth(out, folder, "Depth Anything", randomized(hf.DepthAnythingForDepthEstimation(config), 1), processor, True)


def dinov3(out, folder):
    model = randomized(hf.DINOv3ViTModel(hf.DINOv3ViTConfig(**TINY, intermediate_size=32, num_register_tokens=4)), 1)
    return small(out, folder, "DINOv3", "embed", model, hf.DINOv3ViTImageProcessor(), ["last_hidden_state", "pooler_output"],
                 lambda o, _: {"embedding": o.pooler_output[0].tolist()})


def efficientnet(out, folder):
    config = hf.EfficientNetConfig(num_labels=5, width_coefficient=0.25, depth_coefficient=0.25, hidden_dim=320, image_size=224)
    processor = hf.EfficientNetImageProcessor(size=224, resample=0, image_mean=IMAGENET["image_mean"],
                                              image_std=[0.47853944, 0.4732864, 0.47434163])  # as in google/efficientnet-b0
    return small(out, folder, "EfficientNet", "classify", randomized(hf.EfficientNetForImageClassification(config), 1),
                 processor, ["logits"],
                 lambda o, _: {"classes": [{"index": i, "probability": float(p)} for i, p in enumerate(o.logits[0].softmax(0))]})


def detections(found, count):
    return {"classes": [{"index": int(c), "probability": float(p), "box": b.tolist()}
                        for c, p, b in zip(found["labels"], found["scores"], found["boxes"])][:count]}


def rf_detr(out, folder):
    backbone = hf.RfDetrDinov2Config(**TINY, image_size=128, patch_size=16, num_windows=2, out_indices=[1, 2, 3, 4])
    config = hf.RfDetrConfig(backbone_config=backbone, num_labels=4, d_model=32, decoder_ffn_dim=32, decoder_layers=1,
                             num_queries=8, group_detr=1)
    processor = hf.RfDetrImageProcessor(size={"height": 128, "width": 128})
    model = hf.RfDetrForObjectDetection(config)
    for parameter in model.class_embed.parameters():
        torch.nn.init.normal_(parameter, std=0.2)

    # The processor does not round resized pixels, and random weights amplify that. These sizes need no rounding.
    photos = [folder / f"{i}.png" for i in range(len(PHOTOS))]
    for name, photo in zip(PHOTOS, photos):
        load_image(str(out / "photos" / name)).resize((640, 384)).save(photo)
    return small(out, folder, "RF-DETR", "detect", model, processor, ["logits", "pred_boxes"],
                 lambda o, size: detections(processor.post_process_object_detection(o, 0.01, [size])[0], 3),
                 photos=photos, threshold=0.01, top_k=3)


def torchvision_detector(out, folder, title, model, outputs):
    """Exports a detector as torchvision's documentation does, with a list of one photo of any size."""
    photos = [torchvision.transforms.functional.to_tensor(load_image(str(out / "photos" / name))) for name in PHOTOS]
    with torch.no_grad():
        randomized(model).backbone.train()(model.transform(photos)[0].tensors)
    torch.onnx.export(model.eval(), (photos[:1],), folder / "model.onnx", dynamo=False, input_names=["image"],
                      output_names=outputs, dynamic_axes={"image": [1, 2]})

    # The export is the reference, because it resizes some photos otherwise; see findings/torchvision-export-resize.sh.
    session = onnxruntime.InferenceSession(folder / "model.onnx")
    keys = list(model(photos[:1])[0])

    def answer(image):
        pixels = torchvision.transforms.functional.to_tensor(image).numpy()
        return detections(dict(zip(keys, session.run(None, {"image": pixels}))), 5)

    requests = each_photo(out, answer, top_k=5)
    return {"library": "torchvision", "model": title, "task": "detect", "weights": "random", "flags": ["--detector", "torchvision"],
            "requests": requests}


def faster_rcnn(out, folder):
    model = torchvision.models.detection.fasterrcnn_mobilenet_v3_large_320_fpn(weights_backbone=None, num_classes=4)
    return torchvision_detector(out, folder, "Faster R-CNN", model, ["boxes", "labels", "scores"])


def ssdlite(out, folder):
    model = torchvision.models.detection.ssdlite320_mobilenet_v3_large(weights_backbone=None, num_classes=4)
    return torchvision_detector(out, folder, "SSDlite", model, None)  # its scores come before its labels


def joint(out, folder, title, weights, model, processor, padding):
    """Exports a model for photos and texts, and records zero-shot classes and both kinds of embedding."""
    photos = [load_image(str(out / "photos" / name)) for name in PHOTOS[:2]]
    example = dict(processor.tokenizer(LABELS[:3], return_tensors="pt", **padding))
    example["pixel_values"] = processor.image_processor(photos, return_tensors="pt").pixel_values
    axes = {name: {0: "photos"} if name == "pixel_values" else {0: "texts", 1: "tokens"} for name in example}
    export(model, folder, example, ["logits_per_image", "text_embeds", "image_embeds"], axes)

    pipeline = hf.pipeline("zero-shot-image-classification", model, tokenizer=processor.tokenizer,
                           image_processor=processor.image_processor)

    def classes(image, **options):
        found = pipeline(image, candidate_labels=LABELS, **options)
        return {"classes": [{"index": LABELS.index(c["label"]), "probability": c["score"]} for c in found]}

    def embedding(image):
        pixels = processor.image_processor(image, return_tensors="pt")
        return {"embedding": model.get_image_features(**pixels).pooler_output[0].tolist()}

    requests = each_photo(out, classes, labels=LABELS)
    requests += each_photo(out, lambda image: classes(image, hypothesis_template="a photo of {}"), labels=LABELS,
                           template="a photo of {}")[:1]
    requests += [request | {"task": "embed"} for request in each_photo(out, embedding)]
    with torch.no_grad():
        vectors = model.get_text_features(**processor.tokenizer(TEXTS, return_tensors="pt", truncation=True, **padding))
    requests += [{"text": text, "answer": {"embedding": v.tolist()}} for text, v in zip(TEXTS, vectors.pooler_output)]
    return {"library": "transformers", "model": title, "task": "zero-shot", "weights": weights, "requests": requests}


def siglip(out, folder, title, repository, saved):
    """Takes the settings from save_pretrained, or else as they are published."""
    model, processor = hf.AutoModel.from_pretrained(repository), hf.AutoProcessor.from_pretrained(repository)
    if saved:
        model.config.save_pretrained(folder)
        processor.save_pretrained(folder)
    else:
        for file in "config.json", "preprocessor_config.json", "tokenizer.json", "tokenizer_config.json":
            shutil.copyfile(hf_hub_download(repository, file), folder / file)
    return joint(out, folder, title, "published", model, processor, {"padding": "max_length", "max_length": 64})


def clip(out, folder):
    tokenizer = hf.CLIPTokenizer(model_max_length=77).train_new_from_iterator(TEXTS + [__doc__, "this is a photo of"], 400)
    text = TINY | {"vocab_size": len(tokenizer), "eos_token_id": tokenizer.eos_token_id, "bos_token_id": tokenizer.bos_token_id}
    model = randomized(hf.CLIPModel(hf.CLIPConfig(text_config=text, vision_config=TINY, projection_dim=16)), 1)
    processor = hf.CLIPProcessor(hf.CLIPImageProcessor(), tokenizer)
    model.config.save_pretrained(folder)
    processor.save_pretrained(folder)
    return joint(out, folder, "CLIP", "random", model, processor, {"padding": True})


def cases():
    """Returns, by name, functions that export a model to a folder and return what its library answers."""
    plain = [segformer, dpt, depth_anything, dinov3, efficientnet, rf_detr, faster_rcnn, ssdlite, clip]
    return {prepare.__name__: prepare for prepare in plain} | {
        "siglip": lambda out, folder: siglip(out, folder, "SigLIP", "google/siglip-base-patch16-224", saved=True),
        "siglip2": lambda out, folder: siglip(out, folder, "SigLIP 2", "google/siglip2-base-patch16-224", saved=False),
    }
