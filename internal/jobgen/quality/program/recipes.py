"""Quantizes ONNX models to int8, with ONNX Runtime's tools."""

import logging

import onnx
from onnxruntime import quantization as q

PRODUCTS = ("Conv", "MatMul", "Gemm")
INTEGER_OPERATORS = ("QuantizeLinear", "DynamicQuantizeLinear", "MatMulInteger", "ConvInteger", "QLinearConv")
PER_CHANNEL_OPSET = 13

logging.getLogger().setLevel(logging.ERROR)  # the tools advise steps that make no difference here


class Samples(q.CalibrationDataReader):
    def __init__(self, tensors):
        self.tensors = iter(tensors)

    def get_next(self):
        return next(self.tensors, None)


def is_quantized(model):
    return any(node.op_type in INTEGER_OPERATORS for node in model.graph.node)


def last_nodes(graph):
    """Returns the names of the nodes whose results reach no further product, so the last products are among them.

    They stay in float. Otherwise the best score would be cut off at the calibration's maximum, and a detector's boxes
    and scores would share one scale.
    """
    needed, names = set(), []
    for node in reversed(graph.node):
        feeds_product = not needed.isdisjoint(node.output)
        if not feeds_product:
            names.append(node.name)
        if feeds_product or node.op_type in PRODUCTS:
            needed.update(node.input)
    return names


def load(file):
    model = onnx.load(file)
    opset = next(o.version for o in model.opset_import if o.domain in ("", "ai.onnx"))
    if opset < PER_CHANNEL_OPSET:
        model = onnx.version_converter.convert_version(model, PER_CHANNEL_OPSET)
    for i, node in enumerate(model.graph.node):  # the tools tell nodes apart by name
        node.name = f"{node.name or node.op_type}_{i}"
    del model.graph.value_info[:]  # the tools rewrite Gemm with a transposed weight, which would contradict it
    return model


def quantize(recipe, source, target, tensors):
    """Writes a quantized copy of a model. Static recipes calibrate on the inputs that the function tensors yields.

    Weights have 7 bits (reduce_range), because CPUs without VNNI otherwise overflow: the result holds on every node.
    """
    model = load(source)
    properties = {p.key: p.value for p in model.metadata_props}
    careful = {"per_channel": True, "reduce_range": True, "weight_type": q.QuantType.QInt8}
    if recipe == "static":
        q.quantize_static(model, target, Samples(tensors()), activation_type=q.QuantType.QUInt8,
                          nodes_to_exclude=last_nodes(model.graph), **careful)
    elif recipe == "dynamic":
        q.quantize_dynamic(model, target, op_types_to_quantize=["MatMul"], **careful)
    elif recipe == "static-defaults":
        q.quantize_static(model, target, Samples(tensors()))
    else:
        q.quantize_dynamic(model, target)

    model = onnx.load(target)
    if not is_quantized(model):
        raise ValueError("it finds nothing to quantize")
    onnx.helper.set_model_props(model, properties)
    onnx.save(model, target)
