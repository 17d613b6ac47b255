"""openapi.py CHECKOUT SERVER GATEWAY checks openapi.json against a platform that serves the sample model as "shop"."""

import sys
from pathlib import Path

import hypothesis
import schemathesis
from schemathesis.checks import not_a_server_error
from schemathesis.specs.openapi import checks

root, server, gateway = Path(sys.argv[1]), *sys.argv[2:]
api = schemathesis.openapi.from_path(root / "docs/reference/openapi.json")
CHECKS = [not_a_server_error, checks.content_type_conformance, checks.response_schema_conformance]
KNOWN = {"model": "shop", "version": "1", "task": "classify"}


def is_inference(operation):
    return "inference" in (operation.tags or [])


def send(case):
    """Sends a request about the sample model, and checks the response."""
    case.path_parameters.update({name: value for name, value in KNOWN.items() if "{" + name + "}" in case.path})
    case.query.pop("namespace", None)
    case.headers.clear()
    return case.call_and_validate(base_url=gateway if is_inference(case.operation) else server, checks=CHECKS)


def succeed(method, path, **request):
    response = send(api[path][method].Case(**request))
    assert response.status_code == 200, f"{method} {path}: {response.status_code} {response.text}"
    return response.json()


def generate(operation):
    @hypothesis.settings(max_examples=10, derandomize=True, database=None, deadline=None,
                         phases=[hypothesis.Phase.generate], suppress_health_check=list(hypothesis.HealthCheck))
    @hypothesis.given(operation.as_strategy())
    def check(case):
        send(case)

    check()


# Generated requests are mostly refused, so these cover the successful responses.
JSON = "application/json"
(port,) = succeed("GET", "/v2/models/{model}")["inputs"]
row = [[[0] * 28] * 28]
succeed("POST", "/v2/models/{model}/infer", media_type=JSON,
        body={"inputs": [{**port, "shape": [1, 1, 28, 28], "data": [row]}]})
succeed("POST", "/v1/models/{model}:predict", media_type=JSON, body={"instances": [row]})
succeed("POST", "/v1/models/{model}/{task}", media_type="application/octet-stream",
        body=(root / "examples/fashion/images/0000-9.png").read_bytes())
for step in "check", "print", "submit":
    succeed("PUT", "/v1/planner/" + step, media_type=JSON, body={"Deploy": {"Model": "shop"}})
too_large = {"Run": {"Command": ["true"]}, "Resources": {"MemoryMiB": 1 << 23}}
assert succeed("PUT", "/v1/planner/check", media_type=JSON, body=too_large)["Unfit"]

for result in api.get_all_operations():
    operation = result.ok()
    if is_inference(operation) or operation.path.startswith("/v1/planner/"):
        generate(operation)
