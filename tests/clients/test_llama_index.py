"""An index with LlamaIndex's default chunks, which are too long for the embedder. `tests/clients/run llama-index`."""

import os

from llama_index.core import Document, VectorStoreIndex
from llama_index.embeddings.openai_like import OpenAILikeEmbedding
from llama_index.llms.openai_like import OpenAILike
from report import test

CONNECTION = {"api_base": os.environ["IZAR_URL"] + "/v1", "api_key": os.environ["IZAR_KEY"], "timeout": 300}
FILLER = "Keep the package in a dry place, and out of the reach of children. " * 60


@test
def a_question_is_answered_from_long_documents():
    texts = [f"Velotrin is a drug. Adults take 35 mg a day. {FILLER}", f"The garage opens at six. {FILLER}"]
    embedder = OpenAILikeEmbedding(model_name=os.environ["IZAR_EMBEDDER"], **CONNECTION)
    index = VectorStoreIndex.from_documents([Document(text=text) for text in texts], embed_model=embedder)
    llm = OpenAILike(model=os.environ["IZAR_MODEL"], is_chat_model=True, max_tokens=30, temperature=0, **CONNECTION)
    answer = index.as_query_engine(llm=llm, similarity_top_k=1).query("How much Velotrin do adults take?")
    assert "35 mg" in answer.source_nodes[0].text and answer.response, answer
