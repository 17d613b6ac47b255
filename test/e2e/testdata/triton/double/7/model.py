"""Doubles numbers and capitalizes texts, for TestRealTriton."""
import numpy as np
import triton_python_backend_utils as pb


class TritonPythonModel:
    def execute(self, requests):
        responses = []
        for request in requests:
            x, text = (pb.get_input_tensor_by_name(request, name).as_numpy() for name in ("x", "text"))
            upper = np.array([[row[0].upper()] for row in text], object)
            responses.append(pb.InferenceResponse([pb.Tensor("y", 2 * x), pb.Tensor("upper", upper)]))
        return responses
