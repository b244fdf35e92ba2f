"""Fills a knowledge base through the API, and measures its search. Needs numpy.

The echo model's vectors have only 16 numbers, so this makes an embedding model with 384. Its one layer is
all zeros, which leaves the mean of a text's token vectors. A passage is a topic and some words that follow
Zipf's law, so vectors lie in one cluster for each topic, with about as much noise as signal.
"""

import json
import statistics
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import numpy as np

from .cluster import Cluster, age_s, restart, started, until

DIMENSIONS = 384
TOPICS = 1000
WORDS = 30_000
# The most frequent words have no vector, like "the".
STOP_WORDS = 100
TOPIC_REPEATS = 3
PASSAGE_WORDS = 16
QUERY_WORDS = 8
DOCUMENT_PASSAGES = 128
WARM_UP = 100
QUERIES = 1000
CHECKED = 100
RESULTS = 10
RESTARTS = 3
REMOVALS = 5
BY_MEANING = {"hybrid_search": {"embedding_weight": 1, "text_weight": 0}}


def measure(izar: Path, passages: int) -> dict[str, float]:
    """`p99_ms` is that of the default search, by meaning and words. `recall` is by meaning, from 0 to 1."""
    random = np.random.default_rng(1)
    table = random.standard_normal((WORDS + TOPICS, DIMENSIONS), dtype=np.float32)
    table /= np.linalg.norm(table, axis=1, keepdims=True)
    table[:STOP_WORDS] = 0
    stored = draw(random, passages, PASSAGE_WORDS)
    queries = draw(random, WARM_UP + QUERIES, QUERY_WORDS)

    with started(izar) as cluster, connect(cluster) as api:
        deploy(cluster, table)
        store = api.post("/vector_stores", json={"model": "mean"}).raise_for_status().json()["id"]
        index = cluster.folder / "c1/data/search"

        def search(tokens: np.ndarray, **fields: object) -> Any:
            body = {"query": text(tokens), "max_num_results": RESULTS, **fields}
            return api.post(f"/vector_stores/{store}/search", json=body).raise_for_status().json()["data"]

        def answers() -> bool:
            try:
                return bool(search(queries[0]))
            except httpx.HTTPError:
                return False

        began = time.monotonic()
        fill(api, store, stored)
        until("the index", answers)
        until("its merges", lambda: is_at_rest(cluster, index))
        fill_s = time.monotonic() - began

        restarts = []
        for _ in range(RESTARTS):
            restart(cluster)
            until("the first search", answers, pause=0.01)
            restarts.append(age_s(cluster.controller()["pid"]))

        def p99_ms(**fields: object) -> float:
            times = []
            for query in queries:
                began = time.monotonic()
                search(query, **fields)
                times.append(time.monotonic() - began)
            return 1000 * float(np.percentile(times[WARM_UP:], 99))

        speeds = {"p99_ms": p99_ms(), "filtered_ms": p99_ms(filters={"type": "eq", "key": "patient", "value": 0})}

        found = 0
        for query, best in zip(queries, nearest(table, stored, queries[:CHECKED]), strict=False):
            hits = {hit["content"][0]["text"].splitlines()[-1] for hit in search(query, ranking_options=BY_MEANING)}
            found += sum(text(tokens) in hits for tokens in stored[best])

        return {
            "restart_s": statistics.median(restarts),
            **speeds,
            "recall": found / (CHECKED * RESULTS),
            "fill_s": fill_s,
            "memory_mib": cluster.memory_mib(),
            "disk_mib": sum(file.stat().st_size for file in index.glob("*/*")) / 2**20,
            "removal_ms": statistics.median(removal_ms(cluster, store, patient) for patient in range(REMOVALS)),
        }


def removal_ms(cluster: Cluster, store: str, patient: int) -> float:
    words = f"knowledge --ready-file {cluster.folder}/ready.json remove {store} --where patient={patient} --yes"
    began = time.monotonic()
    subprocess.check_output([cluster.izar, *words.split()])
    return 1000 * (time.monotonic() - began)


def draw(random: np.random.Generator, count: int, words: int) -> np.ndarray:
    """The tokens of some texts, one row for each."""
    topics = WORDS + random.integers(TOPICS, size=(count, 1))
    return np.hstack([topics.repeat(TOPIC_REPEATS, axis=1), (WORDS ** random.random((count, words))).astype(int)])


def text(tokens: np.ndarray) -> str:
    return " ".join(f"w{token}" for token in tokens.tolist())


def nearest(table: np.ndarray, stored: np.ndarray, queries: np.ndarray) -> np.ndarray:
    """The exact results of each query, in f32."""

    def embed(tokens: np.ndarray) -> np.ndarray:
        sums = table[tokens].sum(axis=1)
        return np.asarray(sums / np.linalg.norm(sums, axis=1, keepdims=True))

    wanted = embed(queries)
    cosines = np.hstack([wanted @ embed(stored[at : at + 1000]).T for at in range(0, len(stored), 1000)])
    return np.array([row.argpartition(-RESULTS)[-RESULTS:].copy() for row in cosines])


def connect(cluster: Cluster) -> httpx.Client:
    headers = {"Authorization": f"Bearer {cluster.ready['key']}"}
    return httpx.Client(base_url=f"{cluster.ready['plaintext_endpoint']}/v1", headers=headers, timeout=120)


def deploy(cluster: Cluster, table: np.ndarray) -> None:
    folder = cluster.folder.with_name("model")
    write_model(folder, table)
    cluster.admin("tenants set default --context-mib 16384")
    cluster.admin(f"models import {folder} --name mean")
    cluster.admin("models deploy mean --quant f32 --wait")


def write_model(folder: Path, table: np.ndarray) -> None:
    special = ["[UNK]", "[CLS]", "[SEP]", "[PAD]", "[MASK]"]
    vocabulary = [f"w{token}" for token in range(len(table))] + special
    inner = 16
    config = {
        "model_type": "llama",
        "architectures": ["LlamaModel"],
        "vocab_size": len(vocabulary),
        "hidden_size": DIMENSIONS,
        "intermediate_size": inner,
        "head_dim": inner,
        "num_attention_heads": 1,
        "num_hidden_layers": 1,
        "max_position_embeddings": 128,
        "rms_norm_eps": 1e-6,
        "tie_word_embeddings": True,
    }
    modules = [("", "Transformer"), ("1_Pooling", "Pooling"), ("2_Normalize", "Normalize")]
    files = {
        "config.json": config,
        "tokenizer_config.json": {},
        "modules.json": [{"path": path, "type": f"sentence_transformers.models.{kind}"} for path, kind in modules],
        "1_Pooling/config.json": {"embedding_dimension": DIMENSIONS, "pooling_mode": "mean"},
    }
    (folder / "1_Pooling").mkdir(parents=True)
    for name, content in files.items():
        (folder / name).write_text(json.dumps(content))
    (folder / "vocab.txt").write_text("\n".join(vocabulary))

    tensors = {"embed_tokens": np.pad(table, [(0, len(special)), (0, 0)])}
    for name in ("norm", "layers.0.input_layernorm", "layers.0.post_attention_layernorm"):
        tensors[name] = np.ones(DIMENSIONS, np.float32)
    for name in ("self_attn.q", "self_attn.k", "self_attn.v", "mlp.gate", "mlp.up"):
        tensors[f"layers.0.{name}_proj"] = np.zeros((inner, DIMENSIONS), np.float32)
    for name in ("self_attn.o", "mlp.down"):
        tensors[f"layers.0.{name}_proj"] = np.zeros((DIMENSIONS, inner), np.float32)
    write_safetensors(folder / "model.safetensors", tensors)


def write_safetensors(file: Path, tensors: dict[str, np.ndarray]) -> None:
    entries = {}
    data = bytearray()
    for name, tensor in tensors.items():
        offsets = [len(data), len(data) + tensor.nbytes]
        entries[f"{name}.weight"] = {"dtype": "F32", "shape": tensor.shape, "data_offsets": offsets}
        data += tensor.tobytes()
    header = json.dumps(entries).encode()
    header += b" " * (-len(header) % 8)
    file.write_bytes(len(header).to_bytes(8, "little") + header + data)


def fill(api: httpx.Client, store: str, stored: np.ndarray) -> None:
    def add(first: int) -> None:
        # Each heading begins a passage. The model does not know its word.
        some = stored[first : first + DOCUMENT_PASSAGES]
        content = "".join(f"# s{number}\n{text(tokens)}\n" for number, tokens in enumerate(some))
        file = api.post("/files", data={"purpose": "assistants"}, files={"file": (f"{first}.md", content)})
        body = {"file_id": file.raise_for_status().json()["id"], "attributes": {"patient": first // DOCUMENT_PASSAGES}}
        api.post(f"/vector_stores/{store}/files", json=body).raise_for_status()

    def is_done() -> bool:
        counts = api.get(f"/vector_stores/{store}").raise_for_status().json()["file_counts"]
        if counts["failed"]:
            raise RuntimeError(api.get(f"/vector_stores/{store}/files?filter=failed&limit=1").text)
        return not counts["in_progress"]

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(add, range(0, len(stored), DOCUMENT_PASSAGES)))
    until("the documents", is_done, pause=0.5)


def is_at_rest(cluster: Cluster, index: Path) -> bool:
    """Whether the index is saved, its files stay the same for a while, and no thread is merging them."""
    before = set(index.glob("*/*"))
    time.sleep(2)
    try:
        threads = [file.read_text() for file in Path(f"/proc/{cluster.controller()['pid']}/task").glob("*/comm")]
    except (FileNotFoundError, ProcessLookupError):
        return False
    return "background\n" not in threads and any(index.glob("*/manifest")) and before == set(index.glob("*/*"))
