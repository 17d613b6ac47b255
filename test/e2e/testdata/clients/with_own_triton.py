"""Call a real Triton through a gateway: with_own_triton.py ADDRESS VERSION."""
import queue
import sys

import numpy as np
import tritonclient.grpc as grpc
import tritonclient.http as http
from tritonclient.utils import InferenceServerException

address, version = sys.argv[1:]


def inputs(api, x, **options):
    text = np.array([[b"abc"]] * len(x), object)
    return [
        api.InferInput("x", x.shape, "FP32").set_data_from_numpy(x, **options),
        api.InferInput("text", text.shape, "BYTES").set_data_from_numpy(text, **options),
    ]


def check(result, x):
    assert np.array_equal(result.as_numpy("y"), 2 * x), result.as_numpy("y")
    assert result.as_numpy("upper")[0, 0] in (b"ABC", "ABC"), result.as_numpy("upper")


x = np.array([[1, 3, 2]], "f4")
for api, as_json in (http, {}), (grpc, {"as_json": True}):
    client = api.InferenceServerClient(address)
    metadata = client.get_model_metadata("double", **as_json)
    assert metadata["platform"] == "python" and metadata["inputs"][0]["name"] == "x", metadata
    assert version in metadata["versions"], metadata
    assert client.is_model_ready("double")
    assert "65536" in str(client.get_model_config("double", **as_json))

    for batch in x, np.ones((50_000, 3), "f4"):
        result = client.infer("double", inputs(api, batch), model_version=version, request_id="mine")
        check(result, batch)
        response = result.get_response(**as_json)
        assert (response["model_version"], response["id"]) == (version, "mine"), response
    top = client.infer("double", inputs(api, x), outputs=[api.InferRequestedOutput("y", class_count=1)])
    assert top.as_numpy("y")[0, 0].endswith(b":1"), top.as_numpy("y")
    stats = client.get_inference_statistics("double", version, **as_json)["model_stats"]
    assert stats[0]["version"] == version and int(stats[0]["inference_count"]) > 50_000, stats

    try:
        client.infer("double", inputs(api, np.ones((1, 4), "f4")))
        raise AssertionError("a wrong shape was accepted")
    except InferenceServerException as e:
        assert e.status() in ("400", "StatusCode.INVALID_ARGUMENT") and "unexpected shape" in e.message(), e

plain = [http.InferRequestedOutput(name, binary_data=False) for name in ("y", "upper")]
check(http.InferenceServerClient(address).infer("double", inputs(http, x, binary_data=False), outputs=plain), x)

results = queue.Queue()
client.start_stream(lambda result, error: results.put(error or result))
client.async_stream_infer("double", inputs(grpc, x))
check(results.get(timeout=60), x)
client.stop_stream()
