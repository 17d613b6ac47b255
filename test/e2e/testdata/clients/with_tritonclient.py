"""Call the models of clients_test.go with tritonclient: with_tritonclient.py ADDRESS."""
import faulthandler
import queue
import sys

import numpy as np
import tritonclient.grpc as grpc
import tritonclient.http as http
from tritonclient.utils import InferenceServerException, np_to_triton_dtype

address = sys.argv[1]
faulthandler.dump_traceback_later(150, exit=True)  # shows where it hangs, before the test kills it


def equal(got, want):
    assert np.array_equal(got, want), f"got {got!r}, want {want!r}"


def fails(statuses, text, call):
    try:
        call()
    except InferenceServerException as e:
        assert e.status() in statuses and text in e.message(), f"got {e}, want {statuses} with {text!r}"
    else:
        raise AssertionError(f"succeeded, want {statuses} with {text!r}")


def inputs(api, options=None, **arrays):
    return [
        api.InferInput(name, a.shape, np_to_triton_dtype(a.dtype)).set_data_from_numpy(a, **(options or {}))
        for name, a in arrays.items()
    ]


BAD = ["400", "StatusCode.INVALID_ARGUMENT"]
DENIED = ["403", "StatusCode.PERMISSION_DENIED"]
UNKNOWN = ["404", "StatusCode.NOT_FOUND"]
x = np.array([[1, 2]], "f4")
large = np.ones((50_000, 2), "f4")

for api, as_json in (http, {}), (grpc, {"as_json": True}):
    client = api.InferenceServerClient(address)
    assert client.is_server_live() and client.is_server_ready() and client.is_model_ready("scale")
    assert not client.is_model_ready("other") and not client.is_model_ready("scale", "9")
    equal(int(client.get_model_metadata("half", **as_json)["inputs"][1]["shape"][0]), 1)
    assert client.get_model_config("scale") and client.get_inference_statistics("scale")

    client.unregister_system_shared_memory()
    client.unregister_cuda_shared_memory("old")
    assert not client.get_system_shared_memory_status(**as_json)
    assert not client.get_cuda_shared_memory_status(**as_json)
    fails(UNKNOWN, 'no region "a"', lambda: client.get_system_shared_memory_status("a"))
    fails(BAD, "shared memory is not supported", lambda: client.register_system_shared_memory("a", "/a", 8))

    assert "OFF" in str(client.get_trace_settings())
    assert "OFF" in str(client.update_trace_settings("scale", {"trace_level": ["OFF"], "trace_rate": None}))
    fails(DENIED, "OTEL_EXPORTER", lambda: client.update_trace_settings(settings={"trace_level": ["TENSORS"]}))
    fails(UNKNOWN, '["half" "scale"]', lambda: client.get_trace_settings("other"))
    settings = client.get_log_settings(**as_json)
    assert settings.get("settings", settings)["log_error"] in (True, {"bool_param": True}), settings
    client.update_log_settings({"log_error": True, "log_verbose_level": 0})
    fails(DENIED, "cannot change log_error", lambda: client.update_log_settings({"log_error": False}))

    equal(client.infer("scale", inputs(api, x=x)).as_numpy("y"), 2 * x)
    equal(client.infer("scale", inputs(api, x=x, k=np.array([10], "f4"))).as_numpy("y"), 10 * x)
    for s in np.array(3, "f2"), np.array([3], "f2"):
        equal(client.infer("half", inputs(api, x=x.astype("f2"), s=s)).as_numpy("y"), 3 * x)
    fails(BAD, 'cannot process "x" of shape [1 3]', lambda: client.infer("scale", inputs(api, x=np.ones((1, 3), "f4"))))
    fails(BAD, 'the model has "x" and optionally "k"', lambda: client.infer("scale", inputs(api, z=x)))
    fails(UNKNOWN, '["half" "scale"]', lambda: client.infer("other", inputs(api, x=large.repeat(50, 0))))

client = http.InferenceServerClient(address)
as_text = [http.InferRequestedOutput("y", binary_data=False)]
equal(client.infer("half", inputs(http, x=x.astype("f2"), s=np.array([3], "f2")), outputs=as_text).as_numpy("y"), 3 * x)
for coding in "gzip", "deflate":
    result = client.infer(
        "scale", inputs(http, x=large), request_compression_algorithm=coding, response_compression_algorithm=coding
    )
    equal(result.as_numpy("y"), 2 * large)
    body, length = client.generate_request_body(inputs(http, x=large))
    headers = {"Inference-Header-Content-Length": length, "Accept-Encoding": coding}
    response = client._post("v2/models/scale/infer", body, headers, None)  # infer does not show the headers
    equal(response.get("Content-Encoding"), coding)
    response.read()

# A raw request has a binary response, unless it asks for JSON.
for accept, binary in ("*/*", True), ("application/json", False):
    headers = {"Inference-Header-Content-Length": 0, "Accept": accept}
    result = http.InferResult(client._post("v2/models/scale/infer", x.tobytes(), headers, None), False)
    equal(result.as_numpy("y"), 2 * x)
    equal("data" not in result.get_output("y"), binary)

client = grpc.InferenceServerClient(address)
answers = queue.Queue()
client.start_stream(lambda result, error: answers.put(result or error))
for model in "scale", "other", "scale":
    client.async_stream_infer(model, inputs(grpc, x=x), enable_empty_final_response=True)
client.stop_stream()
first, failure, last = (answers.get_nowait() for _ in range(3))
assert answers.empty() and "other" in failure.message(), failure
for result in first, last:
    equal(result.as_numpy("y"), 2 * x)
    assert result.get_response().parameters["triton_final_response"].bool_param
