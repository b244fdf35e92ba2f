"""Compares the greedy answers of Izar and llama.cpp to the same prompts, with the same model file.

    cargo build --release --workspace && python3 tests/bench/greedy.py

Both choose the most probable token each time. If two tokens are almost equally probable, two correct programs may differ,
because they round differently. So an answer passes if it is equal, or if it first differs where the logits of the two best
tokens, computed with f32 weights, are at most 3 times the median quantization error apart. The medians and all gaps are
printed; `acceptance greedy` computes them. The exit status is 1 if an answer does not pass.
"""

import argparse
import json
import pathlib
import subprocess
import sys
import tempfile

import llamacpp

HERE = pathlib.Path(__file__).resolve().parent
ACCEPTANCE = HERE.parents[1] / "target/release/acceptance"


def arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=pathlib.Path, help="a GGUF file [default: the small model of `izar dev`]")
    parser.add_argument("--prompts", type=pathlib.Path, default=HERE / "prompts.txt", help="one on each line")
    parser.add_argument("--tokens", type=int, default=48, help="tokens of an answer")
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--quant", default="int4", help="the format of our weights")
    parser.add_argument("--program", type=pathlib.Path, default=ACCEPTANCE, help="the `acceptance` program")
    parser.add_argument("--arguments", default="", help="more arguments for `acceptance greedy`")
    parser.add_argument("--json", action="store_true")
    return parser.parse_args()


def answer(context, prompt, tokens):
    """llama.cpp's greedy answer, and the two best tokens at each step with their logits. An end token comes last."""
    context.forget()
    context.decode([(t, at, 0, at == len(prompt) - 1) for at, t in enumerate(prompt)])
    out, best, row = [], [], len(prompt) - 1
    while len(out) < tokens:
        logits = context.logits(row)
        second, first = (int(t) for t in logits.argsort(kind="stable")[-2:])
        best.append([[t, float(logits[t])] for t in (first, second)])
        out.append(first)
        if context.model.ends(first):
            break
        context.decode([(first, len(prompt) + len(out) - 1, 0, True)])
        row = 0
    return {"prompt": prompt, "answer": out, "best": best}


def main():
    llamacpp.enter()
    options = arguments()
    path = options.model or llamacpp.quantize(llamacpp.small_model(), "Q4_1")
    model = llamacpp.Model(path)
    prompts = [line for line in options.prompts.read_text().splitlines() if line.strip()]
    context = llamacpp.Context(model, 1, 1024, options.threads, flash=False, unified=True)
    answers = []
    for text in prompts:
        answers.append({"text": text, **answer(context, model.tokenize(text), options.tokens)})
    with tempfile.NamedTemporaryFile("w", suffix=".json") as file:
        json.dump(answers, file)
        file.flush()
        command = [str(options.program), "greedy", "--model", str(path), "--against", file.name]
        command += ["--quant", options.quant, "--threads", str(options.threads), *options.arguments.split()]
        sys.exit(subprocess.run(command + ["--json"] * options.json).returncode)


if __name__ == "__main__":
    main()
