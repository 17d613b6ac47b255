"""Writes model.onnx, config.json and the photos in this directory. Run it with the environment of `make python`.

The graph holds no weights. Each of its initializers points into the publisher's model.safetensors.
"""

import json
import struct
from pathlib import Path

import numpy as np
import onnx
import onnxruntime
import skimage
import timm
import torch
from huggingface_hub import hf_hub_download
from PIL import Image

REPOSITORY = "timm/resnet18.a1_in1k"
HERE = Path(__file__).parent


def remove_biases(graph):
    """Removes the zeros that the exporter computes for a convolution without a bias.

    ONNX Runtime does not fold them, and then cannot fuse the convolution with its batch normalization.
    """
    weights = {tensor.name for tensor in graph.initializer}
    used = {output.name for output in graph.output}
    for node in reversed(list(graph.node)):
        if node.op_type == "Conv" and node.input[-1] not in weights:
            del node.input[2:]
        if used.isdisjoint(node.output):
            graph.node.remove(node)
        else:
            used.update(node.input)


def write_graph(model, weights):
    """Exports the model without folding its constants, so that the tensors keep their names."""
    program = torch.onnx.export(model, (torch.zeros(2, 3, 224, 224),), input_names=["images"], output_names=["logits"],
                                dynamic_shapes=({0: torch.export.Dim("batch")},), optimize=False, verbose=False)
    proto = program.model_proto
    remove_biases(proto.graph)
    with weights.open("rb") as file:
        (length,) = struct.unpack("<Q", file.read(8))
        header = json.loads(file.read(length))

    used = {name for node in proto.graph.node for name in node.input}
    for tensor in list(proto.graph.initializer):
        if tensor.name not in used:
            proto.graph.initializer.remove(tensor)
            continue
        start, end = header[tensor.name]["data_offsets"]
        onnx.external_data_helper.set_external_data(tensor, weights.name, 8 + length + start, end - start)
        tensor.ClearField("raw_data")
    for part in [*proto.graph.node, *proto.graph.initializer, *proto.graph.input, *proto.graph.output, proto.graph]:
        part.ClearField("metadata_props")  # they hold the paths of source files
    proto.graph.ClearField("value_info")
    (HERE / "model.onnx").write_bytes(proto.SerializeToString())


def check(model, weights):
    """Compares the graph with PyTorch."""
    options = onnxruntime.SessionOptions()
    data = weights.read_bytes()
    options.add_external_initializers_from_files_in_memory([weights.name], [data], [len(data)])
    images = torch.randn(3, 3, 224, 224)
    (got,) = onnxruntime.InferenceSession(HERE / "model.onnx", options).run(None, {"images": images.numpy()})
    np.testing.assert_allclose(got, model(images).detach().numpy(), atol=1e-4)


def write_config():
    """Writes the preprocessing, and the first name of each class."""
    published = json.loads(Path(hf_hub_download(REPOSITORY, "config.json")).read_text())
    keys = ["input_size", "interpolation", "crop_pct", "crop_mode", "mean", "std"]
    classes = timm.data.ImageNetInfo()
    names = [classes.index_to_description(i).split(",")[0] for i in range(1000)]
    config = {"num_classes": 1000, "pretrained_cfg": {k: published["pretrained_cfg"][k] for k in keys},
              "label_names": names}
    (HERE / "config.json").write_text(json.dumps(config) + "\n")


def write_photos():
    for name, source in {"cat": "chelsea", "coffee": "coffee", "tripod": "camera"}.items():
        photo = Image.fromarray(getattr(skimage.data, source)())
        photo.thumbnail((400, 400))
        photo.save(HERE / "photos" / f"{name}.jpg", quality=85)


if __name__ == "__main__":
    resnet = timm.create_model("hf_hub:" + REPOSITORY, pretrained=True).eval()
    safetensors = Path(hf_hub_download(REPOSITORY, "model.safetensors"))
    write_graph(resnet, safetensors)
    check(resnet, safetensors)
    write_config()
    write_photos()
    print("the weights are those in", safetensors)
