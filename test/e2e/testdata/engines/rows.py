"""The models of TestLLMEngines. It runs in an empty folder.

rows.py write ROW                 writes the folder "model"
rows.py check ROW GATEWAY SERVER  compares the deployed model ROW with its library, and the gateway with the server
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import requests

HERE = Path(__file__).parent
OUT = HERE.parents[3] / "out"
MODEL = Path("model")
QUESTION = [{"role": "user", "content": "What is the capital of France?"}]
TOOLS = [{"type": "function", "function": {"name": "weather", "parameters": {"type": "object"}}}]
# These differ between any two calls, or name the model.
VARYING = {"id", "created", "model", "timings", "prompt_tokens_details", "cache_read_input_tokens", "stack_trace"}


def equal(got, want):
    assert got == want, f"\n got {got!r}\nwant {want!r}"


def content(response):
    """Returns the status, and the body or its events."""

    def parse(text):
        try:
            return json.loads(text, object_hook=lambda o: {k: v for k, v in o.items() if k not in VARYING})
        except ValueError:
            return text

    if "event-stream" not in response.headers.get("Content-Type", ""):
        return response.status_code, parse(response.text)
    events = [line[6:] for line in response.text.splitlines() if line.startswith("data: ")]
    return response.status_code, [parse(event) for event in events if event != "[DONE]"]


def plain(path, method="POST", **request):
    """Sends a request to a plain HTTP service, directly and through the gateway. It returns the common answer."""
    want = content(requests.request(method, server + path, **request))
    equal(content(requests.request(method, f"{gateway}/v1/models/{row}/http{path}", **request)), want)
    return want


def openai(path, files=None, **body):
    """Does the same for the OpenAI API."""

    def call(url, name):
        fields = {"data" if files else "json": {"model": name, **body}}
        status, answer = content(requests.post(f"{url}/v1/{path}", files=files, **fields))
        if status >= 400:  # the gateway gives all errors OpenAI's form
            answer = answer.get("detail") or answer["error"]["message"]
        elif row == "vllm" and isinstance(answer, list):  # it joins the tokens that are ready into one event
            choices = [choice for event in answer for choice in event["choices"]]
            answer = "".join(c["delta"].get("content") or "" for c in choices), choices[-1]["finish_reason"]
        return status, answer

    want = call(server, "./" if row in ("safetensors", "whisper") else row)
    equal(call(gateway, row), want)
    return want


def chat(messages=QUESTION, **body):
    return openai("chat/completions", **{"messages": messages, "temperature": 0, "max_tokens": 7, **body})


def compare_chats(**common):
    """Sends the requests that all engines for language models get."""
    equal(chat(stream=True, **common)[0], 200)
    equal(chat(stream=True, stream_options={"include_usage": True}, **common)[0], 200)
    equal(openai("completions", prompt="«One, two», three,", temperature=0, max_tokens=3)[0], 200)
    chat(stop=[" of"], **common)
    chat(tools=TOOLS, **common)
    chat(unknown_field=1, **common)
    equal(chat(messages=[{"role": "user", "content": "too long " * 5000}])[0], 400)


def compare_with_transformers(answer):
    from transformers import AutoModelForCausalLM, AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(OUT / "llm/smol")
    model = AutoModelForCausalLM.from_pretrained(OUT / "llm/smol", dtype="float32")
    prompt = tokenizer.apply_chat_template(QUESTION, add_generation_prompt=True, return_tensors="pt")
    length = prompt["input_ids"].shape[1]
    tokens = model.generate(**prompt, max_new_tokens=7, do_sample=False)[0, length:]
    equal(answer["usage"]["prompt_tokens"], length)
    equal(answer["choices"][0]["message"]["content"], tokenizer.decode(tokens, skip_special_tokens=True))


def write_gguf():
    split = OUT / "tools/llama/bin/llama-gguf-split"
    subprocess.run([split, "--split-max-size", "80M", OUT / "llm/smol.gguf", MODEL / "smol"], check=True)


def check_gguf():
    compare_chats(cache_prompt=False)  # the cache changes the last digits
    chat(logprobs=True, stop=[" is"], cache_prompt=False)
    chat(response_format={"type": "json_object"}, cache_prompt=False)
    equal(openai("messages/count_tokens", messages=QUESTION)[0], 200)
    compare_with_transformers(chat(cache_prompt=False)[1])


def write_safetensors():
    """The test deploys it from the hub."""


def check_safetensors():
    compare_chats()
    other = requests.post(server + "/v1/completions", json={"model": "/", "prompt": "a"})
    assert "pinned" in other.text, other.text
    compare_with_transformers(chat()[1])


def write_whisper():
    subprocess.run(["espeak-ng", "-s", "130", "-w", "speech.wav", "Hello, how are you today?"], check=True)


def check_whisper():
    from transformers import AutoProcessor, WhisperForConditionalGeneration
    from transformers.audio_utils import load_audio

    processor = AutoProcessor.from_pretrained("openai/whisper-tiny")
    model = WhisperForConditionalGeneration.from_pretrained("openai/whisper-tiny")
    tokens = model.generate(**processor(load_audio("speech.wav"), sampling_rate=16000, return_tensors="pt"))
    want = processor.decode(tokens[0], skip_special_tokens=True)
    assert "today" in want, want
    files = {"file": ("speech.wav", Path("speech.wav").read_bytes())}
    equal(openai("audio/transcriptions", files), (200, {"text": want}))
    openai("audio/transcriptions", files, unknown_field="1")


def write_vllm():
    for file in [*OUT.glob("llm/smol/*.json"), HERE / "scripted.py", HERE / "sitecustomize.py"]:
        shutil.copy(file, MODEL)
    (MODEL / "model.safetensors").write_bytes((2).to_bytes(8, "little") + b"{}")
    template = json.loads((MODEL / "tokenizer_config.json").read_text())["chat_template"]
    (MODEL / "chat_template.jinja").write_text("{% if tools %}Use <tool_call>.{% endif %}" + template)


def check_vllm():
    def quote(text):
        return [{"role": "user", "content": f"«{text}»"}]

    compare_chats(messages=quote("The capital of France"))
    equal(chat(quote("SHARE"))[1]["choices"][0]["message"]["content"], "0.45")
    call = quote('<tool_call>{"name": "weather", "arguments": {"city": "Paris, the capital of France"}}</tool_call>')
    equal(chat(call, tools=TOOLS, max_tokens=99)[1]["choices"][0]["finish_reason"], "tool_calls")
    equal(chat(call, tools=TOOLS, max_tokens=22)[1]["choices"][0]["finish_reason"], "length")
    equal(chat(response_format={"type": "json_schema", "json_schema": {"name": "a", "schema": {"type": "no"}}})[0], 400)
    equal(chat(quote("Twice"), n=2, temperature=1)[0], 200)
    equal(openai("messages/count_tokens", messages=QUESTION)[0], 200)


def write_mlflow():
    import mlflow
    import pandas as pd
    import sklearn
    from sklearn import compose, impute, linear_model, pipeline, preprocessing

    flats = pd.DataFrame({"town": ["a", "b", "a", "b"], "area": [30, 50, None, 90]})
    columns = compose.make_column_transformer(
        (preprocessing.OneHotEncoder(), ["town"]), (impute.SimpleImputer(), ["area"]))
    model = pipeline.make_pipeline(columns, linear_model.Ridge()).fit(flats, [1, 3, 2, 5])
    mlflow.sklearn.save_model(model, MODEL, input_example=flats, serialization_format="cloudpickle",
                              pip_requirements=["scikit-learn==" + sklearn.__version__])
    Path("want.json").write_text(json.dumps(model.predict(flats).tolist()))


def check_mlflow():
    def predict(*rows):
        return plain("/invocations", json={"dataframe_split": {"columns": ["town", "area"], "data": rows}})

    got = predict(["a", 30], ["b", 50], ["a", None], ["b", 90])[1]["predictions"]
    equal([round(n, 9) for n in got], [round(n, 9) for n in json.loads(Path("want.json").read_text())])
    equal(predict(["unknown", 1])[0], 400)
    equal(plain("/invocations", data="town,area\na,1.5\n", headers={"Content-Type": "text/csv"})[0], 200)
    equal(plain("/invocations", data="{", headers={"Content-Type": "application/json"})[0], 400)
    equal(plain("/invocations", data="a", headers={"Content-Type": "image/png"})[0], 415)
    equal(plain("/version", "GET")[0], 200)


def write_fastapi():
    (MODEL / "requirements.txt").write_text("fastapi\nuvicorn\n")
    (MODEL / "app.py").write_text("""
from fastapi import FastAPI, responses
api = FastAPI()

@api.post("/price")
def price(areas: list[float | None], rate: int = 2):
    return [area and area * rate for area in areas]

@api.get("/count")
def count():
    return responses.StreamingResponse((f"data: {i}\\n\\n" for i in range(3)), media_type="text/event-stream")
""")


def check_fastapi():
    equal(plain("/price?rate=3", json=[1.5, None]), (200, [4.5, None]))
    equal(plain("/count", "GET"), (200, [0, 1, 2]))
    equal(plain("/price", json="text")[0], 422)
    equal(plain("/price", "DELETE")[0], 405)
    equal(plain("/missing")[0], 404)


def write_litserve():
    (MODEL / "requirements.txt").write_text("litserve==0.2.19\n")
    (MODEL / "server.py").write_text("""
import os, litserve

class Square(litserve.LitAPI):
    def predict(self, request):
        return {"y": request["x"] ** 2}

if __name__ == "__main__":
    litserve.LitServer(Square(), accelerator="cpu").run(host=os.environ["HOST"], port=os.environ["PORT"])
""")


def check_litserve():
    equal(plain("/predict", json={})[0], 500)
    equal(plain("/predict", json={"x": 3}), (200, {"y": 9}))


if __name__ == "__main__":
    step, row = sys.argv[1:3]
    gateway, server = sys.argv[3:] or (None, None)
    MODEL.mkdir(exist_ok=True)
    globals()[f"{step}_{row}"]()
