"""Izar's side of the step `features`: the requests of each feature, through a cluster."""

import base64
import io
import json
import random
import struct
import wave
import zlib

import numpy

from kit import workloads
from kit.cluster import COMPLETIONS, Cluster, Json, form
from kit.processes import Deadline, Failure, in_parallel
from kit.workloads import Sizes, Work

SAMPLE_RATE_HZ = 16_000
FIELDS: dict[str, Json] = {
    "top-p": {"temperature": 1, "top_p": workloads.TOP_P},
    "schema": {"structured_outputs": {"json": workloads.SCHEMA}, "ignore_eos": False},
    "logprobs": {"logprobs": workloads.TOP_LOGPROBS},
}


def prepare(cluster: Cluster, deadline: Deadline, sizes: Sizes, feature: str, models: list[str]) -> Work:
    """Makes new inputs, and returns the work to time. Streams take the `models` in turn."""

    def post(route: str, body: Json | bytes) -> Json:
        with cluster.request(deadline, route, body) as response:
            return dict(json.load(response))

    body: Json = {"model": models[0]}
    if feature == "embeddings":
        body |= {"input": sizes.new_texts(), "encoding_format": "base64"}
        return lambda: len(post("/v1/embeddings", body)["data"])
    if feature == "reranking":
        body |= {"query": workloads.QUERY, "documents": sizes.new_texts(), "return_documents": False}
        return lambda: len(post("/v1/rerank", body)["results"])
    if feature == "images":
        url = "data:image/png;base64," + base64.b64encode(new_image(sizes.image_pixels)).decode()
        content = [{"type": "image_url", "image_url": {"url": url}}]
        body |= {"messages": [{"role": "user", "content": content}], "max_tokens": 1}
        return lambda: len(post("/v1/chat/completions", body)["choices"])
    if feature == "speech":
        # At this temperature, a text that repeats itself gets no further attempts.
        upload = form({"model": models[0], "language": "en", "temperature": "1"}, new_recording())

        def transcribe() -> int:
            if not post("/v1/audio/transcriptions", upload)["text"]:
                raise Failure("the recording was taken for silence")
            return 1

        return transcribe

    body |= {"temperature": 0, "max_tokens": sizes.answer_tokens, "ignore_eos": True} | FIELDS.get(feature, {})
    prompts = enumerate(sizes.new_prompts(feature))
    bodies = [body | {"prompt": prompt, "model": models[index % len(models)]} for index, prompt in prompts]
    return lambda: sum(in_parallel(lambda own: int(post(COMPLETIONS, own)["usage"]["completion_tokens"]), bodies))


def new_image(side: int) -> bytes:
    """Returns a PNG file of random stripes."""

    def chunk(kind: bytes, content: bytes) -> bytes:
        return struct.pack(">I", len(content)) + kind + content + struct.pack(">I", zlib.crc32(kind + content))

    header = struct.pack(">IIBBBBB", side, side, 8, 2, 0, 0, 0)
    rows = zlib.compress((b"\0" + random.randbytes(3 * side)) * side, 1)
    return b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", header) + chunk(b"IDAT", rows) + chunk(b"IEND", b"")


def new_recording() -> bytes:
    """Returns a WAV file of 30 s. Its bursts of noise pass for speech, which steady noise would not."""
    is_loud = numpy.arange(30 * SAMPLE_RATE_HZ) % SAMPLE_RATE_HZ < SAMPLE_RATE_HZ // 2
    samples = numpy.random.default_rng().normal(0, 3000, len(is_loud)) * is_loud
    file = io.BytesIO()
    with wave.open(file, "wb") as recording:
        recording.setparams((1, 2, SAMPLE_RATE_HZ, 0, "NONE", ""))
        recording.writeframes(samples.astype("<i2").tobytes())
    return file.getvalue()
