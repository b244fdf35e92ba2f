"""Chat, streaming and a loop with a tool through the `anthropic` package. `tests/clients/run anthropic`."""

import json
import os

from anthropic import Anthropic

from report import test

api = Anthropic(base_url=os.environ["IZAR_URL"], api_key=os.environ["IZAR_KEY"], max_retries=0, timeout=300)
MODEL = os.environ["IZAR_MODEL"]
QUESTION = [{"role": "user", "content": "What is the weather in Paris?"}]
TOOL = {
    "name": "weather",
    "description": "Tells the weather in a city.",
    "input_schema": {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"]},
}


def ask(messages=QUESTION, **more):
    return api.messages.create(model=MODEL, max_tokens=100, messages=messages, **more)


@test
def chat():
    answer = ask(system="Be brief.")
    assert answer.content[0].text and answer.usage.output_tokens > 0, answer


@test
def streaming():
    # An external engine rounds differently once the prompt is in its cache, so both answers must find it there.
    ask()
    with api.messages.stream(model=MODEL, max_tokens=100, messages=QUESTION) as stream:
        pieces = list(stream.text_stream)
        final = stream.get_final_message()
    assert len(pieces) > 2 and final.content[0].text == "".join(pieces) == ask().content[0].text, final


@test
def tools():
    answer = ask(tools=[TOOL], tool_choice={"type": "any"})
    call = answer.content[-1]
    assert answer.stop_reason == "tool_use" and call.type == "tool_use" and isinstance(call.input["city"], str), answer
    result = {"type": "tool_result", "tool_use_id": call.id, "content": "It is sunny."}
    messages = QUESTION + [{"role": "assistant", "content": answer.content}, {"role": "user", "content": [result]}]
    assert ask(messages, tools=[TOOL]).content


@test
def streamed_tools():
    choice = {"type": "tool", "name": "weather"}
    with api.messages.stream(model=MODEL, max_tokens=100, messages=QUESTION, tools=[TOOL], tool_choice=choice) as stream:
        final = stream.get_final_message()
    assert final.stop_reason == "tool_use" and isinstance(final.content[-1].input["city"], str), final


@test
def structured_output():
    schema = {"type": "object", "properties": {"sunny": {"type": "boolean"}}, "required": ["sunny"], "additionalProperties": False}
    answer = ask(output_config={"format": {"type": "json_schema", "schema": schema}})
    assert isinstance(json.loads(answer.content[0].text)["sunny"], bool), answer
