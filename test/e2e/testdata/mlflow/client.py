"""Runs the Python statements on each line of the input with the real MLflow client, and prints a line of JSON for each.

The line has the value of the variable "result", or the error. Importing MLflow takes seconds, so one process serves
a whole test.
"""

import contextlib
import json
import sys
import traceback

import mlflow
import numpy as np
from onnx import TensorProto, helper, numpy_helper


def linear(scale, size=32, output="y"):
    """Returns a model that multiplies a batch of vectors by scale. Its weights take 4 * size * size bytes."""
    weights = numpy_helper.from_array(np.eye(size, dtype=np.float32) * np.float32(scale), "w")
    x, y = (helper.make_tensor_value_info(name, TensorProto.FLOAT, ["n", size]) for name in ("x", output))
    graph = helper.make_graph([helper.make_node("MatMul", ["x", "w"], [output])], "linear", [x], [y], [weights])
    return helper.make_model(graph, ir_version=10, opset_imports=[helper.make_opsetid("", 20)])


def register(name, model, **options):
    """Logs a model as the next version of a registered model, and returns the version's number."""
    info = mlflow.onnx.log_model(model, name="model", registered_model_name=name, pip_requirements=[], **options)
    return int(info.registered_model_version)


if __name__ == "__main__":
    client = mlflow.MlflowClient()
    for line in sys.stdin:
        result = None
        try:
            with contextlib.redirect_stdout(sys.stderr):
                exec(json.loads(line))
            print(json.dumps({"Result": result}), flush=True)
        except Exception:
            print(json.dumps({"Error": traceback.format_exc()}), flush=True)
