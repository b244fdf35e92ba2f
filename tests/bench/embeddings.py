"""Compares the embeddings of Izar's engine and sentence-transformers: the same model, texts and threads, alternating runs.

    cargo build --release -p izar-agent && python3 tests/bench/embeddings.py            # texts of 128 tokens
    python3 tests/bench/embeddings.py --tokens 16,128,256
    python3 tests/bench/embeddings.py --model FacebookAI/xlm-roberta-base --texts 16

Unless Python has it, the first run installs sentence-transformers into the user's cache folder (PyTorch takes
some gigabytes; `PIP_INDEX_URL` and similar variables apply). Both sides start from texts and end with vectors.
sentence-transformers runs with the batch size that is fastest for it, which is determined before the measurement.

Prints the median rates and the smallest cosine between the vectors of both sides, also for the texts in `prompts.txt`,
which have different lengths. The exit status is 1 if a cosine is below 0.9999.
"""

import argparse
import importlib.metadata
import importlib.util
import json
import os
import pathlib
import random
import statistics
import subprocess
import sys
import tempfile
import time

import llamacpp

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[1]
# The versions are fixed, so that figures stay comparable.
PACKAGES = ["sentence-transformers==6.3.0", "transformers==5.27.1", "torch==2.15.0"]
MODEL = "sentence-transformers/all-MiniLM-L6-v2"
COSINE = 0.9999
# How many texts sentence-transformers computes at once.
BATCHES = [1, 4, 8, 16, 32, 64]


def environment():
    return llamacpp.cache() / "compare" / "sentence-transformers"


def enter():
    """Restarts in an environment with the packages, after installing them if necessary."""
    folder = environment()
    python, stamp = folder / "bin" / "python", folder / "built-for"
    key = "\n".join([*PACKAGES, sys.version])
    if importlib.util.find_spec("sentence_transformers"):
        return
    if not stamp.exists() or stamp.read_text() != key:
        print(f"installing sentence-transformers in {folder} (once, some minutes)", file=sys.stderr)
        stamp.unlink(missing_ok=True)
        subprocess.run([sys.executable, "-m", "venv", "--clear", str(folder)], check=True)
        pip = [str(python), "-m", "pip", "install", "--quiet", "--no-cache-dir", "--no-compile"]
        subprocess.run([*pip, *PACKAGES], check=True)
        stamp.write_text(key)
    os.environ["PYTHONDONTWRITEBYTECODE"] = "1"
    os.execv(python, [str(python), *sys.argv])


def arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=pathlib.Path, default=MODEL, help="a folder or a repository [default: all-MiniLM-L6-v2]")
    parser.add_argument("--tokens", default="128", help="lengths of the texts")
    parser.add_argument("--texts", type=int, default=64, help="texts in a run")
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--agent", type=pathlib.Path, default=ROOT / "target/release/izar-agent", help="the program")
    parser.add_argument("--agent-arguments", default="", help="more arguments for `izar-agent bench embeddings`")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    options.tokens = [int(n) for n in options.tokens.split(",")]
    return options


def make_texts(tokenizer, count, tokens):
    """Random words, each of which is one token."""
    draw = random.Random(1)
    words = {word.removeprefix("▁") for word in tokenizer.get_vocab()}
    words = sorted(word for word in words if word.isascii() and word.isalpha() and len(word) > 2)
    words = [word for word, ids in zip(words, tokenizer(words)["input_ids"]) if len(ids) == 3]
    texts = [" ".join(draw.choices(words, k=tokens - 2)) for _ in range(count)]
    lengths = {len(ids) for ids in tokenizer(texts, truncation=False, padding=False)["input_ids"]}
    assert lengths == {tokens}, lengths
    return texts


def izar(texts, options):
    """One run: texts per second, and the vectors."""
    with tempfile.NamedTemporaryFile("w", suffix=".txt") as file:
        file.write("\n".join(texts) + "\n")
        file.flush()
        command = [str(options.agent), "bench", "embeddings", "--json", "--rounds", "1", "--model", str(options.model)]
        command += ["--texts", file.name, "--threads", str(options.threads), *options.agent_arguments.split()]
        done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(f"{' '.join(command)}: {done.stderr.strip()}")
    report = json.loads(done.stdout)
    return report["texts_per_s"], report["vectors"]


def theirs(model, texts, batch):
    begun = time.perf_counter()
    vectors = model.encode(texts, batch_size=batch, show_progress_bar=False)
    return len(texts) / (time.perf_counter() - begun), vectors


def smallest_cosine(ours, theirs):
    import numpy as np

    a, b = np.asarray(ours, dtype=np.float64), np.asarray(theirs, dtype=np.float64)
    lengths = np.linalg.norm(a, axis=1) * np.linalg.norm(b, axis=1)
    return float(((a * b).sum(axis=1) / lengths).min())


def main():
    enter()
    options = arguments()
    import torch
    from sentence_transformers import SentenceTransformer

    if not options.model.is_dir():
        import huggingface_hub

        options.model = pathlib.Path(huggingface_hub.snapshot_download(str(options.model), allow_patterns=["*.json", "*.safetensors"]))
    torch.set_num_threads(options.threads)
    model = SentenceTransformer(str(options.model), device="cpu")
    rows = []
    for tokens in options.tokens:
        texts = make_texts(model.tokenizer, options.texts, tokens)
        theirs(model, texts[:8], 8)
        batch = max(BATCHES, key=lambda batch: theirs(model, texts, batch)[0])
        rounds = []
        for _ in range(options.rounds):
            (their_rate, expected), (our_rate, vectors) = theirs(model, texts, batch), izar(texts, options)
            rounds.append((our_rate, their_rate))
        ours, other = (statistics.median(rates) for rates in zip(*rounds))
        rows.append({
            "tokens": tokens, "izar": ours, "sentence_transformers": other, "ratio": ours / other, "batch": batch,
            "cosine": smallest_cosine(vectors, expected), "rounds": rounds,
        })
    prose = [line for line in (HERE / "prompts.txt").read_text().splitlines() if line.strip()]
    cosine = smallest_cosine(izar(prose, options)[1], model.encode(prose))
    result = {
        "packages": [f"{name}=={importlib.metadata.version(name)}" for name, _ in (one.split("==") for one in PACKAGES)],
        "instruction_sets": llamacpp.instruction_sets(), "threads": options.threads,
        "load_average": os.getloadavg(), "rows": rows, "cosine_of_prompts": cosine,
    }
    if options.json:
        print(json.dumps(result, indent=2))
    else:
        print(f"{options.threads} threads, {result['instruction_sets']}, medians of {options.rounds} rounds, texts/s")
        print(f"{'tokens':>8}{'izar':>10}{'theirs':>10}{'ratio':>8}{'cosine':>12}")
        for row in rows:
            figures = f"{row['izar']:10.1f}{row['sentence_transformers']:10.1f}{row['ratio']:8.2f}{row['cosine']:12.7f}"
            print(f"{row['tokens']:>8}{figures}")
        print(f"smallest cosine for {len(prose)} prompts: {cosine:.7f}")
    if min([cosine, *(row["cosine"] for row in rows)]) < COSINE:
        sys.exit(f"a cosine is below {COSINE}")


if __name__ == "__main__":
    main()
