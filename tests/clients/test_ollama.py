"""Ollama's own Python package. `tests/clients/run ollama`."""

import json
import os

import ollama
from report import test

MODEL, EMBEDDER = os.environ["IZAR_MODEL"], os.environ["IZAR_EMBEDDER"]
client = ollama.Client(os.environ["IZAR_URL"], headers={"Authorization": f"Bearer {os.environ['IZAR_KEY']}"})
QUESTION = [{"role": "user", "content": "What is the capital of France?"}]
GREEDY = {"temperature": 0, "num_predict": 40}


def weather(city: str) -> str:
    """Tells the weather in a city.

    Args:
        city: Its name.
    """
    return f"It is sunny in {city}."


def refusal(call, *arguments, **more):
    try:
        call(*arguments, **more)
    except ollama.ResponseError as error:
        return error.status_code, error.error
    raise AssertionError("it was not refused")


@test
def chat_and_its_stream():
    answer = client.chat(MODEL, QUESTION, options=GREEDY, think=False)
    assert "Paris" in answer.message.content and answer.eval_count > 0 and answer.model == MODEL, answer
    pieces = list(client.chat(MODEL, QUESTION, options=GREEDY, stream=True))
    assert "".join(piece.message.content for piece in pieces) == answer.message.content, pieces
    assert [piece.done for piece in pieces] == [False] * (len(pieces) - 1) + [True] and len(pieces) > 2


@test
def generate_with_and_without_a_template():
    assert "Paris" in client.generate(f"{MODEL}:latest", QUESTION[0]["content"], options=GREEDY).response
    pieces = client.generate(MODEL, "one, two, three,", raw=True, stream=True, options=GREEDY | {"stop": ["six"]})
    assert "".join(piece.response for piece in pieces) == " four, five, "
    assert client.generate(MODEL).done_reason == "load"


@test
def formats():
    schema = {"type": "object", "properties": {"city": {"enum": ["Paris", "Rome"]}}, "required": ["city"]}
    answer = client.chat(MODEL, QUESTION, format=schema | {"additionalProperties": False}, options=GREEDY)
    assert json.loads(answer.message.content) == {"city": "Paris"}, answer
    assert client.chat(MODEL, QUESTION, format="json", options=GREEDY).message.content.startswith("{")


@test
def a_tool_and_its_result_reach_the_model():
    call = ollama.Message.ToolCall(function={"name": "weather", "arguments": {"city": "Paris"}})
    result = {"role": "tool", "tool_name": "weather", "content": weather("Paris")}
    messages = [*QUESTION, ollama.Message(role="assistant", tool_calls=[call]), result]
    asked = [(QUESTION, None), (QUESTION, [weather]), (messages, [weather])]
    counts = [client.chat(MODEL, said, tools=tools, options=GREEDY).prompt_eval_count for said, tools in asked]
    assert counts[0] + 30 < counts[1] < counts[2] - 20, counts


@test
def a_long_chat_is_refused_until_an_operator_has_it_cut():
    messages = [{"role": "user", "content": "tax law " * 9000}, {"role": "assistant", "content": "Noted."}, *QUESTION]
    status, message = refusal(client.chat, MODEL, messages, options=GREEDY)
    assert status == 400 and "--truncate-inputs" in message, message
    assert "Paris" in client.chat(os.environ["IZAR_TRUNCATING"], messages, options=GREEDY).message.content


@test
def embeddings():
    vectors = client.embed(EMBEDDER, ["a cat", "a kitten", "tax law " * 400], truncate=True).embeddings
    near, far = (sum(a * b for a, b in zip(vectors[0], other, strict=True)) for other in vectors[1:])
    assert near > far + 0.3 and client.embeddings(EMBEDDER, "a cat").embedding == vectors[0]
    assert refusal(client.embed, EMBEDDER, "tax law " * 400)[0] == 400


@test
def models():
    assert {f"{MODEL}:latest", f"{EMBEDDER}:latest"} <= {model.model for model in client.list().models}
    assert f"{MODEL}:latest" in [model.model for model in client.ps().models]
    assert "completion" in client.show(MODEL).capabilities and client.show(EMBEDDER).capabilities == ["embedding"]


@test
def errors_have_ollamas_form():
    status, message = refusal(client.chat, "absent", QUESTION)
    assert status == 404 and MODEL in message, message
    assert "izar models pull" in refusal(client.pull, "llama3")[1]
    assert "izar models undeploy" in refusal(client.delete, MODEL)[1]
    assert refusal(ollama.Client(os.environ["IZAR_URL"]).list)[0] == 401
