"""Chat, streaming and tools through LlamaIndex's `OpenAILike`. `tests/clients/run llama-index`."""

import os

from llama_index.core.llms import ChatMessage
from llama_index.core.tools import FunctionTool
from llama_index.llms.openai_like import OpenAILike

from report import test

llm = OpenAILike(model=os.environ["IZAR_MODEL"], api_base=os.environ["IZAR_URL"] + "/v1", api_key=os.environ["IZAR_KEY"],
                 is_chat_model=True, is_function_calling_model=True, max_tokens=100, temperature=0, timeout=300)
question = [ChatMessage(role="user", content="What is the capital of France?")]


def weather(city: str) -> str:
    """Tells the weather in a city."""
    return f"It is sunny in {city}."


tool = FunctionTool.from_defaults(weather)


@test
def chat():
    assert llm.chat(question).message.content


@test
def complete():
    assert llm.complete("The capital of France is").text


@test
def streaming():
    pieces = [piece.delta for piece in llm.stream_chat(question)]
    assert len(pieces) > 2 and "".join(filter(None, pieces)) == llm.chat(question).message.content, pieces


@test
def tools():
    answer = llm.chat_with_tools([tool], user_msg="What is the weather in Paris?", tool_required=True)
    calls = llm.get_tool_calls_from_response(answer)
    assert [call.tool_name for call in calls][:1] == ["weather"] and isinstance(calls[0].tool_kwargs["city"], str), calls


@test
def tools_that_are_run():
    answer = llm.predict_and_call([tool], user_msg="What is the weather in Paris?", tool_required=True)
    assert "sunny" in str(answer), answer
