# mypy: disable-error-code="import-not-found"
"""vLLM's side of the step `features`. It decodes with CUDA graphs, but without torch.compile, which takes a minute."""

from collections.abc import Callable
from typing import Any

from kit import workloads
from kit.workloads import Job, Sizes, Work

CACHE_BYTES = 1 << 30


def load(job: Job) -> Callable[[str], Work]:
    import vllm

    sizes = Sizes.of(job["is_tiny"])
    if "drafts" in job["features"]:
        drafts = {"method": "ngram", "num_speculative_tokens": 15, "prompt_lookup_min": 2, "prompt_lookup_max": 4}
        options: dict[str, Any] = {"max_num_seqs": 1, "speculative_config": drafts}
    else:
        options = {"max_num_seqs": sizes.streams, "enable_lora": True, "max_loras": sizes.streams}
    llm = vllm.LLM(
        job["checkpoint"],
        skip_tokenizer_init=False,
        enable_prefix_caching=False,
        max_model_len=sizes.prompt_tokens + sizes.answer_tokens + 32,
        max_num_batched_tokens=2048,
        kv_cache_memory_bytes=CACHE_BYTES,
        gpu_memory_utilization=0.02,
        compilation_config={"mode": 0, "cudagraph_mode": "FULL_DECODE_ONLY"},
        **options,
    )

    def prepare(feature: str) -> Work:
        fields: dict[str, Any] = {"temperature": 0, "max_tokens": sizes.answer_tokens, "ignore_eos": True}
        adapters: Any = None
        if feature == "top-p":
            fields |= {"temperature": 1, "top_p": workloads.TOP_P}
        elif feature == "logprobs":
            fields["logprobs"] = workloads.TOP_LOGPROBS
        elif feature == "schema":
            from vllm.sampling_params import StructuredOutputsParams

            fields["structured_outputs"] = StructuredOutputsParams(json=workloads.SCHEMA)
        elif feature == "adapters":
            from vllm.lora.request import LoRARequest

            adapters = [LoRARequest(str(number), number, path) for number, path in enumerate(job["adapters"], 1)]
        prompts = [{"prompt_token_ids": prompt} for prompt in sizes.new_prompts(feature)]

        def generate() -> int:
            outputs = llm.generate(prompts, vllm.SamplingParams(**fields), use_tqdm=False, lora_request=adapters)
            return sum(len(output.outputs[0].token_ids) for output in outputs)

        return generate

    return prepare


if __name__ == "__main__":
    workloads.serve(load)
