"""vLLM's flags and its streamed `/v1/completions` and `/inference/v1/generate`, with token ids in and out."""

import os
import re
import time
from uuid import uuid4

import faults
import schema as s
from engine import Answer, Engine
from schema import Json, Table, require
from wire import Connection, encode

OLDEST, NEWEST = "0.23.0", "0.36.0"
IMITATED = os.environ.get("MOCK_VERSION", NEWEST)

GRAMMAR_CONFIG: Table = {
    "backend": s.one_of("auto", "guidance", "xgrammar"),
    "disable_any_whitespace": s.boolean,
    "enable_in_reasoning": s.boolean,
}
FLAGS: Table = {
    "served-model-name": s.text,
    "uds": s.text,
    "host": s.text,
    "port": s.integer(1, 65535),
    "api-key": s.text,
    "max-model-len": s.integer(1),
    "max-num-seqs": s.integer(1),
    "tensor-parallel-size": s.integer(1),
    "pipeline-parallel-size": s.integer(1),
    "distributed-executor-backend": s.one_of("mp"),
    "nnodes": s.integer(1),
    "node-rank": s.integer(0),
    "master-addr": s.text,
    "master-port": s.integer(1, 65535),
    "headless": s.boolean,
    "scheduling-policy": s.one_of("fcfs", "priority"),
    "generation-config": s.one_of("auto", "vllm"),
    "structured-outputs-config": s.object_of(GRAMMAR_CONFIG),
    "enable-prompt-tokens-details": s.boolean,
    "enable-log-requests": s.boolean,
    "disable-uvicorn-access-log": s.boolean,
    "disable-log-stats": s.boolean,
    "gpu-memory-utilization": s.positive(1),
    "dtype": s.one_of("auto", "half", "float16", "bfloat16", "float", "float32"),
    "quantization": s.text,
    "kv-cache-dtype": s.text,
    "kv-cache-memory-bytes": s.integer(1),
    "block-size": s.integer(1),
    "max-num-batched-tokens": s.integer(1),
    "long-prefill-token-threshold": s.integer(0),
    "cpu-offload-gb": s.number(0),
    "kv-offloading-size": s.positive(),
    "reasoning-parser": s.one_of("deepseek_r1"),
    "attention-backend": s.text,
    "max-cudagraph-capture-size": s.integer(0),
    "optimization-level": s.integer(0, 3),
    "performance-mode": s.text,
    "spec-method": s.text,
    "spec-tokens": s.integer(1),
    "enforce-eager": s.boolean,
    "enable-prefix-caching": s.boolean,
    "enable-chunked-prefill": s.boolean,
    "enable-expert-parallel": s.boolean,
    "async-scheduling": s.boolean,
    "disable-custom-all-reduce": s.boolean,
    "language-model-only": s.boolean,
    "enable-scale-out": s.boolean,
}
GRAMMARS: Table = {
    "json": lambda value: isinstance(value, dict) or s.json_text(value),
    "json_object": s.one_of(True),
    "regex": s.text,
    "choice": s.list_of(s.text, 1),
    "grammar": s.text,
}
STREAM_OPTIONS: Table = {"include_usage": s.boolean, "continuous_usage_stats": s.boolean}
FIELDS: Table = {
    "model": s.optional(s.text),
    "prompt": s.list_of(s.integer(0), 1),
    "stream": s.one_of(True),
    "stream_options": s.object_of(STREAM_OPTIONS),
    "return_token_ids": s.one_of(True),
    "return_tokens_as_token_ids": s.optional(s.boolean),
    "max_tokens": s.integer(1),
    "min_tokens": s.integer(0),
    "temperature": s.number(0, 2),
    "top_p": s.positive(1),
    "top_k": s.integer(-1),
    "min_p": s.number(0, 1),
    "repetition_penalty": s.positive(),
    "frequency_penalty": s.number(-2, 2),
    "presence_penalty": s.number(-2, 2),
    "logit_bias": s.optional(lambda value: s.biases(value) and len(value) <= 1024),
    "logprobs": s.optional(s.integer(0, 20)),
    "echo": s.one_of(True),
    "seed": s.optional(s.integer()),
    "ignore_eos": s.boolean,
    "skip_special_tokens": s.boolean,
    "stop_token_ids": s.list_of(s.integer(0), 0, 128),
    "allowed_token_ids": s.optional(s.list_of(s.integer(0), 1, 1024)),
    "structured_outputs": s.optional(lambda value: s.object_of(GRAMMARS)(value) and len(value) == 1),
    "priority": s.integer(-(2**31), 2**31 - 1),
    "cache_salt": s.optional(lambda value: s.text(value) and bool(re.fullmatch(r"[^@/\\\x00]{1,128}", value))),
}
SHARED = ("model", "stream", "stream_options", "priority", "cache_salt")
ONLY_IN_COMPLETIONS = ("prompt", "echo", "return_token_ids", "return_tokens_as_token_ids")
SAMPLING: Table = {name: rule for name, rule in FIELDS.items() if name not in SHARED + ONLY_IN_COMPLETIONS}
GENERATE: Table = {name: FIELDS[name] for name in SHARED} | {
    "token_ids": FIELDS["prompt"],
    "content_parts": s.list_of(s.object_of({"type": s.one_of("image_url"), "url": s.pixmap}, "type", "url"), 1),
    "sampling_params": s.object_of(SAMPLING, "max_tokens"),
}


def flags_of(version: str) -> Table:
    return {name: rule for name, rule in FLAGS.items() if version == NEWEST or name != "enable-scale-out"}


class Vllm(Engine):
    routes: tuple[str, ...] = ("/v1/completions",)
    keep_alive_variable = "VLLM_HTTP_TIMEOUT_KEEP_ALIVE"
    default_port = 8000

    def __init__(self, arguments: list[str]) -> None:
        require(arguments and not arguments[0].startswith("-"), "the first argument must be the model")
        flags = s.parse_flags(arguments[1:], flags_of(IMITATED), negatable=True)
        cards = flags.get("tensor-parallel-size", 1) * flags.get("pipeline-parallel-size", 1)
        super().__init__(flags, arguments[0], flags.get("max-model-len"), flags.get("max-num-seqs", 256), cards)
        require(flags.get("headless", False) == (self.rank > 0), "exactly the ranks above 0 need --headless")
        self.head = flags.get("master-addr", "127.0.0.1"), flags.get("master-port", 29501)
        self.key = flags.get("api-key", os.environ.get("VLLM_API_KEY"))
        if flags.get("enable-scale-out") or IMITATED != NEWEST:
            self.routes += ("/inference/v1/generate",)

    def guards(self, path: str) -> bool:
        return path.startswith("/v1")

    def refusal(self, message: str, streaming: bool) -> Json:
        return {"error": {"message": message, "type": "BadRequestError", "param": None, "code": 400}}

    def get(self, path: str, connection: Connection) -> None:
        if path == "/version":
            connection.reply(200, {"version": IMITATED})
        elif path == "/metrics":
            gauges = {
                "num_requests_running": self.gauges.running,
                "num_requests_waiting": self.gauges.waiting,
                "kv_cache_usage_perc": self.gauges.used_tokens / self.capacity,
            }
            connection.reply_text("".join(f'vllm:{name}{{engine="0"}} {value}\n' for name, value in gauges.items()))
        else:
            super().get(path, connection)

    def applies_grammar(self, prompt: list[int]) -> bool:
        """With a reasoning parser, only once the thinking is closed. The mock itself never closes it."""
        is_forced = self.flags.get("structured-outputs-config", {}).get("enable_in_reasoning")
        if "reasoning-parser" not in self.flags or is_forced:
            return True
        markers = [token for token in prompt if token in (self.words["<think>"], self.words["</think>"])]
        return markers[-1:] == [self.words["</think>"]]

    def post(self, body: Json, connection: Connection) -> None:
        if "token_ids" in body:
            s.object_of(GENERATE, "token_ids", "stream", "sampling_params")(body)
            body = body | body["sampling_params"] | {"prompt": body["token_ids"], "return_tokens_as_token_ids": True}
        else:
            s.object_of(FIELDS, "prompt", "stream", "return_token_ids", "max_tokens")(body)
        if body.get("model") in (None, self.name):
            super().post(body, connection)
        else:
            error = {"message": f"The model `{body['model']}` does not exist.", "type": "NotFoundError"}
            connection.reply(404, {"error": error | {"param": "model", "code": 404}})

    def check(self, body: Json) -> None:
        # Stricter than vLLM, which clips max_tokens silently.
        total = len(body["prompt"]) + body["max_tokens"]
        require(total <= self.context, f"This model's maximum context length is {self.context} tokens.")
        require(body.get("min_tokens", 0) <= body["max_tokens"], "min_tokens must not exceed max_tokens")
        with_ids = body.get("return_tokens_as_token_ids")
        require(body.get("logprobs") is None or with_ids, "logprobs have no ids without return_tokens_as_token_ids")

    def answer(self, body: Json, connection: Connection) -> Answer:
        for name in ("prompt", "logit_bias", "allowed_token_ids", "stop_token_ids"):
            self.require_known(body.get(name) or [])
        prompt, top = body["prompt"], body.get("logprobs")
        cached = self.remember(prompt, body.get("cache_salt")) if self.flags.get("enable-prefix-caching", True) else 0
        identity = f"cmpl-{uuid4().hex[:16]}"
        common = {"id": identity, "object": "text_completion", "created": int(time.time()), "model": self.name}
        opening = encode(common)[:-1]
        # The oldest release has the route, but drops this field, which it does not know.
        parts = body.get("content_parts", []) if IMITATED == NEWEST else []
        read = self.prompt_length(prompt, [part["url"] for part in parts])
        is_counting = body.get("stream_options", {}).get("continuous_usage_stats")
        echoed = "null" if "token_ids" in body else encode(prompt[len(prompt) - read :])
        scores = self.logprobs_by_id if "token_ids" in body else self.logprobs

        def send(answer: Answer, new: list[int]) -> None:
            scored = None if top is None or faults.current() == "unscored" else scores(answer, new, top)
            if scored and body.get("echo") and len(new) == len(answer.tokens):
                before = self.logprobs(answer, prompt, top or 0)
                before["token_logprobs"][0] = before["top_logprobs"][0] = None
                scored = {name: before[name] + scored[name] for name in scored}
            # Encoding a whole object for every token would make the mock the bottleneck.
            connection.event(
                f'{opening},"choices":[{{"index":0,"text":"{" x" * len(new)}",'
                f'"logprobs":{encode(scored) if scored else "null"},'
                f'"finish_reason":{encode(answer.finish) if answer.finish else "null"},'
                f'"stop_reason":{new[-1] if answer.finish == "stop" else "null"},'
                f'"prompt_token_ids":{echoed if len(new) == len(answer.tokens) else "null"},'
                f'"token_ids":[{",".join(map(str, new))}]}}],"kv_transfer_params":null'
                f"""{f',"usage":{{"prompt_tokens":{read}}}' if is_counting else ""}}}"""
            )
            if answer.finish and body.get("stream_options", {}).get("include_usage"):
                written = len(answer.tokens)
                usage: Json = {"prompt_tokens": read, "total_tokens": read + written, "completion_tokens": written}
                if self.flags.get("enable-prompt-tokens-details"):
                    usage["prompt_tokens_details"] = {"cached_tokens": cached}
                last = {"choices": [], "usage": usage, "system_fingerprint": f"vllm-{IMITATED}"}
                connection.event(encode(common | last))

        priority = body.get("priority", 0) if self.flags.get("scheduling-policy") == "priority" else 0
        stops, least = body.get("stop_token_ids", []), body.get("min_tokens", 0)
        grammar = (body.get("structured_outputs") or {}).get("grammar")
        script = self.script(grammar if grammar and self.applies_grammar(prompt) else None, body.get("logit_bias"))
        return Answer(connection, prompt, body["max_tokens"], stops, least, priority, send, script)

    def logprobs(self, answer: Answer, new: list[int], top: int) -> Json:
        rows = [self.candidates(token, max(top, 1)) for token in new]
        places = range(len(answer.tokens) - len(new), len(answer.tokens))
        return {
            "text_offset": [place * len("token_id:1000") for place in places],
            "token_logprobs": [row[0][0] for row in rows],
            "tokens": [f"token_id:{token}" for token in new],
            "top_logprobs": [{f"token_id:{token}": logprob for logprob, token in row} for row in rows],
        }

    def logprobs_by_id(self, answer: Answer, new: list[int], top: int) -> Json:
        rows = [[{"token_id": one, "logprob": logprob} for logprob, one in self.candidates(n, top or 1)] for n in new]
        return {"content": [row[0] | {"top_logprobs": [row[0], *row]} for row in rows]}
