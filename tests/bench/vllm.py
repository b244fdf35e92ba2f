"""Compares the engine with vLLM on the same cards, or with PyTorch (static cache, CUDA graphs) where vLLM cannot be installed.
`tests/bench/card` installs what it needs, and runs it. It exits with 1 if a goal is missed, and 2 if it cannot measure.

Without --model, it makes a model in the shape of Llama 2 7B with random bf16 weights (13.5 GB in target/gpu). Each engine
runs alone in a process of its own, with the same lengths, greedy sampling and no shared prefixes.
"""

import argparse
import json
import os
import pathlib
import random
import re
import statistics
import subprocess
import sys
import tempfile
import time

HERE = pathlib.Path(__file__).resolve().parent
# Otherwise `import vllm` would find this file.
sys.path[0] = str(HERE.parent / "gpu")
os.environ.setdefault("IZAR_PROGRAMS", str(HERE.parents[1] / "target/release"))
# Izar's speed over the peer's.
PROMPT_GOAL, DECODE_GOAL = 1.0, 1.1


def with_vllm(options):
    from vllm import LLM, SamplingParams

    engine = LLM(str(options.model), skip_tokenizer_init=True, enable_prefix_caching=False, tensor_parallel_size=options.split,
                 max_model_len=max(options.long, options.prompt + options.tokens) + 1, max_num_seqs=max(options.batch))

    def generate(prompts, tokens):
        sampling = SamplingParams(temperature=0, max_tokens=tokens, ignore_eos=True, detokenize=False)
        engine.generate([{"prompt_token_ids": prompt} for prompt in prompts], sampling, use_tqdm=False)

    return generate


def with_torch(options):
    import torch
    from transformers import AutoModelForCausalLM

    device = "cuda" if options.device.startswith("cuda") else "cpu"
    model = AutoModelForCausalLM.from_pretrained(options.model, dtype="auto").to(device)
    model.generation_config.eos_token_id = None

    def generate(prompts, tokens):
        # With a static cache on a card, transformers compiles the decode step and replays it as a CUDA graph.
        ids = torch.tensor(prompts, device=device)
        model.generate(ids, attention_mask=torch.ones_like(ids), max_new_tokens=tokens, do_sample=False,
                       cache_implementation="static", pad_token_id=0).cpu()

    return generate


def peer(options):
    """Returns the peer's version, and tokens per second for the long prompt, then for each number of streams."""
    generate = {"vllm": with_vllm, "torch": with_torch}[options.peer](options)
    vocabulary = json.loads((options.model / "config.json").read_text())["vocab_size"]

    def seconds(streams, length, tokens):
        times = []
        # The first round compiles.
        for _ in range(1 + options.rounds):
            prompts = [random.choices(range(vocabulary), k=length) for _ in range(streams)]
            begun = time.perf_counter()
            generate(prompts, tokens)
            times.append(time.perf_counter() - begun)
        return statistics.median(times[1:])

    def decode(streams):
        all_, first = (seconds(streams, options.prompt, tokens) for tokens in (1 + options.tokens, 1))
        if all_ <= first:
            fail(f"decoding {options.tokens} tokens took no measurable time; raise --tokens")
        return streams * options.tokens / (all_ - first)

    return sys.modules[options.peer].__version__, [options.long / seconds(1, options.long, 1), *map(decode, options.batch)]


def run_peer(options):
    """Runs `peer` in a process that sees only Izar's cards, and frees them when it ends."""
    first = int(options.device.partition(":")[2] or 0)
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(first + options.split)))).split(",")
    environment = {"CUDA_DEVICE_ORDER": "PCI_BUS_ID", **os.environ, "CUDA_VISIBLE_DEVICES": ",".join(visible[first:][:options.split])}
    with tempfile.NamedTemporaryFile() as result:
        line = [sys.executable, "-B", *sys.argv, "--model", options.model, "--only-peer", result.name]
        if subprocess.run(line, env=environment, stdout=sys.stderr).returncode:
            fail(f"{options.peer} failed; its reason is above")
        return json.load(result)


def run_izar(options, quant, prompt, batch):
    import cards

    environment = dict(os.environ)
    if options.toolkit:
        libraries = filter(None, [os.environ.get("LD_LIBRARY_PATH"), f"{options.toolkit}/lib"])
        environment |= {"CUDA_PATH": options.toolkit, "LD_LIBRARY_PATH": ":".join(libraries)}
    line = f"--device {options.device} --split {options.split} --quant {quant} --prompt {prompt} --tokens {options.tokens}"
    try:
        return cards.bench(options.model, f"{line} --batch {','.join(map(str, batch))}", environment, options.rounds)
    except (cards.Refused, OSError, subprocess.TimeoutExpired) as error:
        fail(f"Izar failed: {error}")


def fail(reason):
    print(reason, file=sys.stderr)
    sys.exit(2)


def read_options():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=pathlib.Path, help="a Hugging Face folder")
    parser.add_argument("--device", default="cuda:0", help="the first card, or cpu")
    parser.add_argument("--peer", choices=["vllm", "torch"], default="vllm", help="the other engine")
    parser.add_argument("--batch", type=int, nargs="+", default=[1, 32, 128], help="numbers of streams")
    for name, default, meaning in (
        ("split", 1, "cards"), ("long", 4096, "tokens of the measured prompt"), ("prompt", 128, "prompt tokens of each stream"),
        ("tokens", 128, "tokens that each stream generates"), ("rounds", 3, "rounds, of which the median counts"),
    ):
        parser.add_argument(f"--{name}", type=int, default=default, help=f"{meaning} (default: {default})")
    parser.add_argument("--toolkit", help="a folder with CUDA's include and lib, for Izar alone")
    parser.add_argument("--json", type=pathlib.Path, help="also write the results to this file")
    parser.add_argument("--only-peer", type=pathlib.Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if min(options.split, options.long, options.prompt, options.tokens, options.rounds, *options.batch) < 1:
        parser.error("each number must be at least 1")
    if not re.fullmatch(r"cpu|cuda:\d{1,3}", options.device):
        parser.error("--device takes cpu or a card, such as cuda:0")
    if options.model and not (options.model / "config.json").is_file():
        parser.error(f"{options.model} has no config.json; name a Hugging Face folder")
    if options.peer == "torch" and options.split > 1:
        parser.error("PyTorch uses one card; leave out --split")
    return options


def main():
    options = read_options()
    if options.only_peer:
        options.only_peer.write_text(json.dumps(peer(options)))
        return
    # It needs numpy, which --help must not.
    import cards

    options.model = options.model or cards.llama_7b(32, "BF16")
    version, theirs = run_peer(options)
    quant = "f16" if options.device == "cpu" else "native"
    long, short = run_izar(options, quant, options.long, [1]), run_izar(options, quant, options.prompt, options.batch)
    ours = [(f"prompt of {options.long} tokens", long["prefill_tokens_per_s"], PROMPT_GOAL)]
    ours += [(f"decode, batch of {decode['streams']}", decode["tokens_per_s"], DECODE_GOAL) for decode in short["decode"]]

    print(f"{options.model.name}, against {options.peer} {version}")
    print(f"{'tokens/s':<24} {'Izar':>10} {options.peer:>10} {'ratio':>7} {'goal':>7}")
    rows = []
    for (name, own, goal), other in zip(ours, theirs, strict=True):
        is_met = own >= goal * other
        rows.append({"name": name, "izar": own, "peer": other, "goal": goal, "is_met": is_met})
        print(f"{name:<24} {own:>10.1f} {other:>10.1f} {own / other:>7.2f} {goal:>7.2f}  {'met' if is_met else 'missed'}")
    if options.json:
        options.json.write_text(json.dumps({"peer": options.peer, "version": version, "rows": rows}))

    if 1 in options.batch:
        alone = short["decode"][options.batch.index(1)]["tokens_per_s"]
        int4 = run_izar(options, "int4", options.prompt, [1])["decode"][0]["tokens_per_s"]
        print(f"one stream uses {short['bandwidth_share']:.0%} of the memory bandwidth (target: 85 %)")
        print(f"int4 is {int4 / alone:.2f} times as fast as the checkpoint's format (target: 2.5)")
    print(f"with its files cached, a worker is ready after {short['load_s']:.1f} s (target after kill -9: 6)")
    sys.exit(0 if all(row["is_met"] for row in rows) else 1)


if __name__ == "__main__":
    main()
