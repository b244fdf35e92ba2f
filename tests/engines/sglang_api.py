"""SGLang's flags and its streamed `/generate`, with token ids in and out."""

import asyncio
import os
import time
from pathlib import Path
from uuid import uuid4

import schema as s
from engine import Answer, Engine
from schema import Json, Table, require
from wire import Connection, encode

OLDEST, NEWEST = "0.5.18", "1.0.1"
IMITATED = os.environ.get("MOCK_VERSION", NEWEST)

FLAGS: Table = {
    "model-path": s.text,
    "served-model-name": s.text,
    "host": s.text,
    "port": s.integer(1, 65535),
    "config": s.text,
    "api-key": s.text,
    "context-length": s.integer(1),
    "max-running-requests": s.integer(1),
    "tp-size": s.integer(1),
    "pp-size": s.integer(1),
    "nnodes": s.integer(1),
    "node-rank": s.integer(0),
    "dist-init-addr": s.text,
    "enable-priority-scheduling": s.boolean,
    "schedule-low-priority-values-first": s.boolean,
    "grammar-backend": s.one_of("llguidance", "xgrammar"),
    "sampling-defaults": s.one_of("openai", "model"),
    "incremental-streaming-output": s.boolean,
    "enable-metrics": s.boolean,
    "log-level-http": s.one_of("debug", "info", "warning", "error", "critical"),
    "mem-fraction-static": s.positive(1),
    "dtype": s.one_of("auto", "half", "float16", "bfloat16", "float", "float32"),
    "quantization": s.text,
    "kv-cache-dtype": s.text,
    "page-size": s.integer(1),
    "chunked-prefill-size": s.integer(-1),
    "max-prefill-tokens": s.integer(1),
    "max-total-tokens": s.integer(1),
    "schedule-conservativeness": s.number(0),
    "attention-backend": s.text,
    "ep-size": s.integer(1),
    "cpu-offload-gb": s.integer(0),
    "enable-hierarchical-cache": s.boolean,
    "hicache-size": s.integer(0),
    "hicache-write-policy": s.one_of("write_back", "write_through", "write_through_selective"),
    "kt-weight-path": s.text,
    "kt-num-gpu-experts": s.integer(0),
    "kt-method": s.text,
    "kt-cpuinfer": s.integer(1),
    "kt-threadpool-count": s.integer(1),
    "kt-max-deferred-experts-per-token": s.integer(0),
    "speculative-algorithm": s.text,
    "speculative-num-steps": s.integer(1),
    "disable-radix-cache": s.boolean,
    "disable-overlap-schedule": s.boolean,
    "disable-custom-all-reduce": s.boolean,
    "enable-mixed-chunk": s.boolean,
    "enable-torch-compile": s.boolean,
    "enable-deterministic-inference": s.boolean,
}
GRAMMARS: Table = {"json_schema": s.optional(s.json_text), "regex": s.optional(s.text), "ebnf": s.optional(s.text)}
SAMPLING: Table = {
    "max_new_tokens": s.integer(0),
    "min_new_tokens": s.integer(0),
    "temperature": s.number(0),
    "top_p": s.positive(1),
    "top_k": lambda value: s.integer(-1)(value) and value != 0,
    "min_p": s.number(0, 1),
    "repetition_penalty": s.positive(2),
    "frequency_penalty": s.number(-2, 2),
    "presence_penalty": s.number(-2, 2),
    "logit_bias": s.optional(s.biases),
    "sampling_seed": s.optional(s.integer()),
    "ignore_eos": s.boolean,
    "skip_special_tokens": s.boolean,
    "stop_token_ids": s.list_of(s.integer(0)),
    **GRAMMARS,
}
FIELDS: Table = {
    "input_ids": s.list_of(s.integer(0), 1),
    "image_data": s.list_of(s.pixmap, 1),
    "stream": s.one_of(True),
    # Its fields are checked within the stream.
    "sampling_params": lambda value: isinstance(value, dict),
    "priority": s.optional(s.integer()),
    "cache_salt": s.optional(s.text),
    "return_logprob": s.optional(s.boolean),
    "top_logprobs_num": s.optional(s.integer(0, 20)),
    "logprob_start_len": s.one_of(None, -1, 0),
}


def read_config(path: Path) -> Json:
    """The flags in a YAML file whose lines are `NAME: VALUE`."""
    require(path.suffix in (".yaml", ".yml"), f"--config needs a YAML file, not {path}")
    pairs = (line.partition(": ") for line in path.read_text().splitlines())
    return s.parse_flags([f"--{name}={s.decode(value)}" for name, _, value in pairs], FLAGS, negatable=False)


class Sglang(Engine):
    routes = ("/generate",)
    keep_alive_variable = "SGLANG_TIMEOUT_KEEP_ALIVE"
    default_port = 30000

    def __init__(self, arguments: list[str]) -> None:
        flags = s.parse_flags(arguments, FLAGS, negatable=False)
        if "config" in flags:
            require("--config" in arguments, "SGLang ignores --config=FILE; pass two arguments")
            flags = read_config(Path(flags["config"])) | flags
        require("model-path" in flags, "--model-path is required")
        batch, cards = flags.get("max-running-requests", 256), flags.get("tp-size", 1) * flags.get("pp-size", 1)
        super().__init__(flags, flags["model-path"], flags.get("context-length"), batch, cards)
        if self.nodes > 1:
            host, _, port = flags.get("dist-init-addr", "").rpartition(":")
            require(host and port.isdecimal(), "--nnodes needs --dist-init-addr HOST:PORT")
            self.head = host.strip("[]"), int(port)
        self.key = flags.get("api-key")
        self.longest: int = min(self.context, flags.get("max-total-tokens", 2**31))
        # The default number of draft tokens, which every request must leave free.
        self.reserved = 4 if "speculative-algorithm" in flags else 0

    def guards(self, path: str) -> bool:
        return not path.startswith(("/health", "/ready"))

    def refusal(self, message: str, streaming: bool) -> Json:
        event = {"message": message, "type": "invalid_request_error", "code": 400, "retryable": False}
        return {"error": event if streaming else message}

    def get(self, path: str, connection: Connection) -> None:
        generates = os.environ.get("SGLANG_ENABLE_HEALTH_ENDPOINT_GENERATION") not in ("0", "false")
        if path == "/ready" and self.rank == 0:
            connection.reply(200)
        elif path == "/server_info" and self.rank == 0:
            connection.reply(200, self.info())
        elif path == "/health" and self.rank == 0 and generates:
            # The real one generates a token, and first looks for it after a second.
            asyncio.get_running_loop().call_later(1, connection.reply, 200)
        else:
            super().get(path, connection)

    def info(self) -> Json:
        info: Json = {
            "version": IMITATED,
            "enable_deterministic_inference": "enable-deterministic-inference" in self.flags,
            "speculative_num_draft_tokens": self.reserved or None,
            "max_req_input_len": self.longest - 6,
        }
        if IMITATED == NEWEST:
            info |= {"max_req_len": self.longest, "max_req_input_len": self.longest - 6 - self.reserved}
        return info

    def check(self, body: Json) -> None:
        s.object_of(FIELDS, "input_ids", "stream", "sampling_params")(body)

    def answer(self, body: Json, connection: Connection) -> Answer:
        prompt, sampling = body["input_ids"], body["sampling_params"]
        s.object_of(SAMPLING, "max_new_tokens")(sampling)
        limit, least = sampling["max_new_tokens"], sampling.get("min_new_tokens", 0)
        require(least <= limit, "min_new_tokens must not exceed max_new_tokens")
        require(sum(bool(sampling.get(name)) for name in GRAMMARS) <= 1, "at most one grammar may be set")
        # SGLang refuses a prompt that leaves fewer than six tokens, however few are wanted.
        total = len(prompt) + max(limit, 6) + self.reserved
        require(total <= self.longest, f"This model's maximum context length is {self.longest} tokens on this server.")
        self.require_known([*prompt, *(sampling.get("logit_bias") or [])])
        common = {
            "id": uuid4().hex,
            "prompt_tokens": self.prompt_length(prompt, body.get("image_data", [])),
            "weight_version": "default",
            "num_retractions": 0,
            "reasoning_tokens": 0,
            "cached_tokens": 0
            if "disable-radix-cache" in self.flags
            else self.remember(prompt, body.get("cache_salt")),
            "cached_tokens_details": None,
        }
        opening, started = encode(common)[:-1], time.monotonic()

        def send(answer: Answer, new: list[int]) -> None:
            shown = new if "incremental-streaming-output" in self.flags else answer.tokens
            more = self.logprobs(body, shown, len(answer.tokens)) if body.get("return_logprob") else {}
            finish = "null"
            if answer.finish:
                how = {"matched": new[-1]} if answer.finish == "stop" else {"length": limit, "ignored_stop": None}
                finish = encode({"type": answer.finish, **how})
                more["e2e_latency"] = time.monotonic() - started
            connection.event(
                f'{{"text":"{" x" * len(shown)}","output_ids":[{",".join(map(str, shown))}],"meta_info":{opening},'
                f'"finish_reason":{finish},"completion_tokens":{len(answer.tokens)}'
                f"{',' + encode(more)[1:-1] if more else ''}}}}}"
            )

        priority = (body.get("priority") or 0) if "enable-priority-scheduling" in self.flags else 0
        direction = 1 if "schedule-low-priority-values-first" in self.flags else -1
        stops = [] if sampling.get("ignore_eos") else sampling.get("stop_token_ids", [])
        script = self.script(sampling.get("ebnf"), sampling.get("logit_bias"))
        return Answer(connection, prompt, limit, stops, least, direction * priority, send, script)

    def logprobs(self, body: Json, shown: list[int], total: int) -> Json:
        def rows(tokens: list[int], count: int) -> list[list[tuple[float, int, None]]]:
            return [[(*candidate, None) for candidate in self.candidates(token, count)] for token in tokens]

        first, *echoed = body["input_ids"] if body.get("logprob_start_len") == 0 else body["input_ids"][-1:]
        fields: Json = {
            "input_token_logprobs": [(None, first, None), *(row[0] for row in rows(echoed, 1))],
            "output_token_logprobs": [row[0] for row in rows(shown, 1)],
            "output_token_logprobs_length": total,
        }
        if top := body.get("top_logprobs_num"):
            fields |= {"input_top_logprobs": [None, *rows(echoed, top)], "output_top_logprobs": rows(shown, top)}
        return fields
