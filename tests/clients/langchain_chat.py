"""LangChain's own standard tests of chat models, with `ChatOpenAI` and Izar behind it. `tests/clients/run langchain`."""

import os

import openai
import pytest
from langchain_openai import ChatOpenAI, OpenAIEmbeddings
from langchain_tests.integration_tests import ChatModelIntegrationTests

CONNECTION = {"base_url": os.environ["IZAR_URL"] + "/v1", "api_key": os.environ["IZAR_KEY"]}


def test_a_long_conversation_is_refused_unless_it_asks_for_truncation():
    messages = [("user", "tax law " * 9000), ("assistant", "Noted."), ("user", "What is the capital of France?")]
    settings = {"model": os.environ["IZAR_MODEL"], "temperature": 0, "max_tokens": 20, **CONNECTION}
    with pytest.raises(openai.BadRequestError, match="truncation"):
        ChatOpenAI(**settings).invoke(messages)
    assert "Paris" in ChatOpenAI(**settings, extra_body={"truncation": "auto"}).invoke(messages).text


def test_embeddings_work_with_the_setting_that_the_manual_names():
    embeddings = OpenAIEmbeddings(model=os.environ["IZAR_EMBEDDER"], check_embedding_ctx_length=False, **CONNECTION)
    assert [len(vector) for vector in embeddings.embed_documents(["a cat", "a kitten"])] == [384, 384]


class TestIzar(ChatModelIntegrationTests):
    @property
    def chat_model_class(self):
        return ChatOpenAI

    @property
    def chat_model_params(self):
        return {
            **CONNECTION,
            "model": os.environ["IZAR_MODEL"],
            "stream_usage": True,
            "max_tokens": 200,
            "timeout": 300,
        }

    # Only text is served.
    supports_image_inputs = supports_image_urls = supports_image_tool_message = False
    supports_pdf_inputs = supports_pdf_tool_message = supports_audio_inputs = False
    supports_json_mode = True
