"""Compares quantized checkpoints of a SmolLM2 model with Izar's own int4, and with llama.cpp.

    python3 tests/bench/quantized.py FOLDER decoding      # tokens/s of Q4_K_M, AWQ and GPTQ, against int4
    python3 tests/bench/quantized.py FOLDER perplexity    # of Q4_K_M, against llama.cpp on the same file
    python3 tests/bench/quantized.py FOLDER rounding      # perplexity of calibrated and plain int4, and their times
    python3 tests/bench/quantized.py FOLDER imatrix       # perplexity of llama.cpp, calibrated on the same text

The checkpoints are made once, in the cache folder. Those in AWQ and GPTQ have random codes, which speed does not
depend on. Needs `cargo build --workspace`. `imatrix` instead needs `pip install gguf`, and the programs of llama.cpp
that `tests/engines/run llama-path` installs.
"""

import argparse
import json
import math
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import llamacpp

llama: Any = llamacpp
ROOT = Path(__file__).resolve().parents[2]
# What `acceptance quality` reads.
PROSE = ROOT / "tests/tools/acceptance/prose.txt"
CALIBRATION_TEXT = ROOT / "agent/models/src/calibration/text.txt"
# For a dense model, Izar joins its passages, and reads this many tokens in windows of this length.
CALIBRATION_TOKENS = 1024
WINDOW_TOKENS = 256


def main() -> None:
    measures = {
        "decoding": measure_decoding,
        "perplexity": measure_perplexity,
        "rounding": measure_rounding,
        "imatrix": measure_imatrix,
    }
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path)
    parser.add_argument("measure", choices=measures)
    parser.add_argument("--programs", type=Path, default=ROOT / "target/debug")
    parser.add_argument("--llama-programs", type=Path, default=ROOT / "target/engines/llama/bin")
    parser.add_argument("--threads", type=int, default=2)
    options = parser.parse_args()
    measures[options.measure](options)


def measure_decoding(options: argparse.Namespace) -> None:
    llama.enter()
    folder = options.folder
    speeds = []
    for model in [folder, q4_k_m(folder), packed(folder, "awq"), packed(folder, "gptq")]:
        ours = report(options, "izar-agent bench engine --quant int4 --batch 1 --prompt 32 --tokens 24", model)
        speeds.append(ours["decode"][0]["tokens_per_s"])
        print(
            f"{model.name}: {ours['weights_bytes'] / 1e6:.0f} MB, prompts {ours['prefill_tokens_per_s']:.1f}, "
            f"decoding {speeds[-1]:.1f} tokens/s, {speeds[-1] / speeds[0]:.2f}x"
        )


def measure_perplexity(options: argparse.Namespace) -> None:
    llama.enter()
    file = q4_k_m(options.folder)
    ours = report(options, "acceptance quality --quant int4 --batch 0", file)
    kept = ours["formats"][0]
    tokens, theirs = binding_perplexity(file, options.threads)
    assert tokens == ours["tokens"]
    # With K-quants, llama.cpp rounds 256 activations to bytes with one scale. With f16 weights it does not.
    unpacked = llama.quantize(file, "F16")
    _, exact = binding_perplexity(unpacked, options.threads)
    unpacked.unlink()
    print(f"{tokens} tokens; llama.cpp {theirs:.4f}, and {exact:.4f} with the same weights unpacked to f16")
    for name, own in [("int4", kept["perplexity"]), ("f32", f32_perplexity(kept))]:
        print(f"{name}: {own:.4f}, {own / theirs - 1:+.2%} and {own / exact - 1:+.2%}")


def measure_rounding(options: argparse.Namespace) -> None:
    quality = report(options, "acceptance quality --quant int4 --rounding calibrated --batch 0", options.folder)
    plain, calibrated = quality["formats"]
    print(f"{quality['tokens']} tokens; f32: {f32_perplexity(plain):.4f}")
    for name, row in [("plain", plain), ("calibrated", calibrated)]:
        print(
            f"{name} int4: {row['weights_bytes'] / 1e6:.0f} MB, {row['perplexity']:.4f}, "
            f"{row['perplexity_change']:+.2%}, agreement {row['agreement']:.1%}",
            flush=True,
        )

    command = f"izar-agent bench engine --quant int8 --batch 1 --prompt {CALIBRATION_TOKENS} --tokens 4 --rounds 1"
    prompt_s = report(options, command, options.folder)["ttft_ms"] / 1e3
    load_s = plain["load_s"]
    print(
        f"calibrating adds {calibrated['load_s'] - load_s:.1f} s; a load takes {load_s:.1f} s, and "
        f"{CALIBRATION_TOKENS} tokens as an int8 prompt {prompt_s:.1f} s; "
        f"one load and two prompts take {load_s + 2 * prompt_s:.1f} s"
    )


def measure_imatrix(options: argparse.Namespace) -> None:
    import gguf  # type: ignore[import-not-found, unused-ignore]

    file = q4_k_m_with_imatrix(options)
    with tempfile.TemporaryDirectory() as folder:
        # llama-perplexity would score only the second half of the text. `-f` would drop its last newline.
        output = Path(folder) / "logits.gguf"
        prompt = ["-c", 1024, "-p", PROSE.read_text()]
        run_llama(options, "results", "-m", file, "-t", options.threads, *prompt, "-o", output)
        results = {tensor.name: tensor.data for tensor in gguf.GGUFReader(output).tensors}
        tokens = results["tokens"].tolist()
        theirs = perplexity(tokens, results["logits"].reshape(len(tokens), -1))
    print(f"{len(tokens)} tokens; Q4_K_M with an importance matrix: {file.stat().st_size / 1e6:.0f} MB, {theirs:.4f}")


def report(options: argparse.Namespace, command: str, model: Path) -> Any:
    program, *arguments = command.split()
    common = ["--model", str(model), "--threads", str(options.threads), "--json"]
    return json.loads(subprocess.check_output([options.programs / program, *arguments, *common]))


def f32_perplexity(row: dict[str, float]) -> float:
    return row["perplexity"] / (1 + row["perplexity_change"])


def run_llama(options: argparse.Namespace, name: str, *arguments: object) -> None:
    program = options.llama_programs / f"llama-{name}"
    began = time.monotonic()
    done = subprocess.run([program, *map(str, arguments)], capture_output=True, text=True, errors="replace")
    if done.returncode != 0:
        sys.exit(f"{program} failed:\n{done.stderr[-2000:]}")
    print(f"{program.name} took {time.monotonic() - began:.0f} s", flush=True)


def q4_k_m_with_imatrix(options: argparse.Namespace) -> Path:
    import smollm2_gguf

    target: Path = llama.cache() / "compare" / f"{options.folder.name}.Q4_K_M-imatrix.gguf"
    if target.exists() and target.stat().st_mtime > CALIBRATION_TEXT.stat().st_mtime:
        return target
    target.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent) as folder:
        floats, matrix, rounded = (Path(folder) / f"{name}.gguf" for name in ("floats", "matrix", "rounded"))
        smollm2_gguf.convert(options.folder, floats)
        passages = Path(folder) / "passages.txt"
        passages.write_text(CALIBRATION_TEXT.read_text().replace("\n\n", ""))
        text = ["-f", passages, "-c", WINDOW_TOKENS, "--chunks", CALIBRATION_TOKENS // WINDOW_TOKENS, "--no-ppl"]
        run_llama(options, "imatrix", "-m", floats, "-t", options.threads, *text, "-o", matrix)
        run_llama(options, "quantize", "--imatrix", matrix, floats, rounded, "Q4_K_M", options.threads)
        rounded.replace(target)
    return target


def q4_k_m(folder: Path) -> Path:
    import smollm2_gguf

    target: Path = llama.cache() / "compare" / f"{folder.name}.Q4_K_M.gguf"
    if not target.exists():
        floats = target.with_name(f"{folder.name}.unquantized.gguf")
        smollm2_gguf.convert(folder, floats)
        llama.quantize(floats, "Q4_K_M")
        floats.unlink()
    return target


def packed(folder: Path, method: str) -> Path:
    """A checkpoint of the same shape, in 4 bits with groups of 128. GPTQ has act-order."""
    import numpy
    import smollm2_gguf

    target: Path = llama.cache() / "compare" / f"{folder.name}.{method}"
    if (target / "config.json").exists():
        return target
    random = numpy.random.default_rng(1)
    tensors: dict[str, Any] = {}
    for name, values in smollm2_gguf.tensors(folder / "model.safetensors"):
        if "_proj" not in name:
            tensors[name] = values.astype("f2")
            continue
        outputs, inputs = values.shape
        groups = math.ceil(inputs / 128)
        layer = name.removesuffix("weight")
        words = (inputs, outputs // 8) if method == "awq" else (inputs // 8, outputs)
        tensors[layer + "qweight"] = random.integers(1 << 32, size=words, dtype="u4")
        tensors[layer + "qzeros"] = numpy.full((groups, outputs // 8), 0x77777777, "u4")
        tensors[layer + "scales"] = numpy.full((groups, outputs), 0.002, "f2")
        if method == "gptq":
            tensors[layer + "g_idx"] = numpy.random.default_rng(inputs).permutation(inputs).astype("u4") // 128

    target.mkdir(exist_ok=True)
    write_safetensors(target / "model.safetensors", tensors)
    config = json.loads((folder / "config.json").read_text())
    config["quantization_config"] = {"quant_method": method, "bits": 4, "group_size": 128, "desc_act": method == "gptq"}
    (target / "config.json").write_text(json.dumps(config))
    return target


def write_safetensors(path: Path, tensors: dict[str, Any]) -> None:
    header = {}
    end = 0
    for name, values in tensors.items():
        kind = "F16" if values.itemsize == 2 else "I32"
        header[name] = {"dtype": kind, "shape": values.shape, "data_offsets": [end, end + values.nbytes]}
        end += values.nbytes
    text = json.dumps(header).encode()
    with path.open("wb") as file:
        file.writelines([len(text).to_bytes(8, "little"), text, *tensors.values()])


def binding_perplexity(file: Path, threads: int) -> tuple[int, float]:
    """The length of the prose, and the perplexity of llama.cpp's Python binding on it."""
    model = llama.Model(file)
    tokens = model.tokenize(PROSE.read_text())
    context = llama.Context(model, 1, len(tokens), threads, flash=False, unified=True)
    context.decode([(token, at, 0, True) for at, token in enumerate(tokens)])
    return len(tokens), perplexity(tokens, [context.logits(at) for at in range(len(tokens))])


def perplexity(tokens: list[int], logits: Sequence[Any]) -> float:
    """`logits` has a row for each token, which predicts the next one."""
    import numpy

    surprise = 0.0
    for at, following in enumerate(tokens[1:]):
        row = logits[at].astype("f8")
        surprise += numpy.log(numpy.exp(row).sum()) - row[following]
    return math.exp(surprise / (len(tokens) - 1))


if __name__ == "__main__":
    main()
