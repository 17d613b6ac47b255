"""Calls llama-server and `transformers serve` through a gateway: with_openai.py URL."""

import json
import sys

import openai

client = openai.OpenAI(base_url=sys.argv[1] + "/v1", api_key="none", max_retries=0)
question = [{"role": "user", "content": "What is the capital of France?"}]


def fails(kind, call, **arguments):
    try:
        call(**arguments)
    except kind as error:
        assert error.body["message"], error.body
        return
    raise AssertionError(f"no {kind.__name__} for {arguments}")


models = ["Org/llama", "Org/transformers"]
assert [m.id for m in client.models.list()] == models
for model in models:
    assert client.models.retrieve(model).id == model
    ask = dict(model=model, messages=question, max_tokens=12, temperature=0)

    whole = client.chat.completions.create(**ask)
    openai.types.chat.ChatCompletion.model_validate(whole.to_dict())
    assert "Paris" in whole.choices[0].message.content, whole
    assert whole.model == model and whole.usage.completion_tokens > 0, whole

    chunks = list(client.chat.completions.create(**ask, stream=True))
    assert all(c.choices and c.model == model for c in chunks), chunks
    assert "Paris" in "".join(c.choices[0].delta.content or "" for c in chunks), chunks
    *_, last = client.chat.completions.create(**ask, stream=True, stream_options={"include_usage": True})
    assert last.usage.prompt_tokens == whole.usage.prompt_tokens, last

    text = client.completions.create(model=model, prompt="One, two, three,", max_tokens=3, temperature=0)
    assert "four" in text.choices[0].text and text.usage.completion_tokens == 3, text

    ask = dict(model=model, input=question[0]["content"], max_output_tokens=12, temperature=0)
    response = client.responses.create(**ask)
    assert "Paris" in response.output_text and response.model == model, response
    events = list(client.responses.create(**ask, stream=True))
    assert events[-1].response.usage.output_tokens > 0, events[-1]
    print(model, "works")

llama = dict(model=models[0], messages=question, max_tokens=30)
two = client.chat.completions.create(**llama | {"max_tokens": 3}, n=2, logprobs=True)
assert [len(c.logprobs.content) for c in two.choices] == [3, 3], two
two = client.chat.completions.create(**llama | {"max_tokens": 3}, n=2)
assert two.usage.completion_tokens == 6, two
assert two.usage.prompt_tokens == client.chat.completions.create(**llama).usage.prompt_tokens, two

schema = {"type": "object", "properties": {"big": {"type": "boolean"}}, "required": ["big"], "additionalProperties": False}
form = {"type": "json_schema", "json_schema": {"name": "city", "schema": schema}}
assert "big" in json.loads(client.chat.completions.create(**llama, response_format=form).choices[0].message.content)

create = client.chat.completions.create
fails(openai.NotFoundError, client.moderations.create, input="no such route")
fails(openai.NotFoundError, create, model="nope", messages=question)
fails(openai.UnprocessableEntityError, create, model=models[1], messages=question, extra_body={"unknown": 1})
for _ in range(8):
    fails(openai.APIStatusError, create, **llama, tools=[{"type": "nonsense"}])
create(**llama)
print("all passed")
