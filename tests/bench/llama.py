"""Compares the speed of Izar's engine and llama.cpp: the same file and threads, alternating runs (A B A B), medians.

    cargo build --release && python3 tests/bench/llama.py                # the small model
    python3 tests/bench/llama.py --model shape.gguf --formats Q4_0       # another, see make_gguf.py
    python3 tests/bench/llama.py --model FOLDER --prompt 512 --batch 0   # a larger SmolLM2, prefill only

llama.cpp runs under its best conditions: a native build; flash attention and a joint cache switched on or off, whichever is
fastest (determined for each figure before the measurement, with the first file or two of its layers); and no sampling in its times (the JSON
contains the time for greedy selection). Izar is measured with its whole engine, including sampling.
This only prints figures, so it is not a test.
"""

import argparse
import itertools
import json
import os
import pathlib
import random
import statistics
import subprocess
import sys
import time

import llamacpp

ROOT = pathlib.Path(__file__).resolve().parents[2]

# Which of our weight formats is compared with which of theirs.
OURS = {"Q4_1": "int4", "Q4_0": "int4", "Q4_0-pure": "int4", "Q8_0": "int8"}


def arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=pathlib.Path, help="a GGUF file, or SmolLM2's folder [default: that of `izar dev`]")
    parser.add_argument("--formats", default="Q4_1,Q4_0,Q4_0-pure,Q8_0", help="llama.cpp's formats; the file is converted")
    parser.add_argument("--prompt", type=int, default=128, help="tokens of a prompt")
    parser.add_argument("--batch", default="1,8,32", help="numbers of streams, or 0 for prefill only")
    parser.add_argument("--tokens", type=int, default=64, help="tokens that each stream decodes")
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--izar", type=pathlib.Path, default=ROOT / "target/release/izar", help="the program")
    parser.add_argument("--baseline", type=pathlib.Path, help="an older build of the program, to compare with")
    parser.add_argument("--izar-arguments", default="", help="more arguments for `izar bench engine`")
    parser.add_argument("--only", choices=["izar", "llama.cpp"], help="measure only one side")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    options.batch = [int(n) for n in options.batch.split(",") if n != "0"]
    options.formats = options.formats.split(",")
    for name in options.formats:
        if name not in OURS:
            parser.error(f"--formats {name}: use {', '.join(OURS)}")
    return options


class Llama:
    """llama.cpp with one file."""

    # Flash attention, and one cache for all sequences.
    VARIANTS = list(itertools.product([True, False], [True, False]))

    def __init__(self, path, options, best):
        self.options = options
        self.model = llamacpp.Model(path)
        self.random = random.Random(1)
        # The variant for each number of streams; 0 is the first token.
        self.best = best
        # Contexts whose prompts are computed, and the first tokens of the answers.
        self.begun = {}

    def prompt(self):
        return [self.random.randrange(self.model.vocabulary) for _ in range(self.options.prompt)]

    def context(self, streams, variant):
        each = self.options.prompt + self.options.tokens + 1
        return llamacpp.Context(self.model, streams, each, self.options.threads, *variant)

    def first(self, context, length=None):
        """Seconds until the first token of a new prompt, and of the same prompt again."""
        prompt = self.prompt()[:length]
        last = len(prompt) - 1
        context.forget()
        cold = context.decode([(t, at, 0, at == last) for at, t in enumerate(prompt)])
        context.forget(0, last)
        return cold, context.decode([(prompt[last], last, 0, True)])

    def begin(self, streams, variant):
        """A context with a prompt for each stream, and the first tokens of the answers."""
        context, last, drawn = self.context(streams, variant), self.options.prompt - 1, []
        for sequence in range(streams):
            context.decode([(t, at, sequence, at == last) for at, t in enumerate(self.prompt())])
            drawn.append(int(context.logits(-1).argmax()))
        return context, drawn

    def decode(self, context, drawn, tokens):
        """Tokens per second after the prompts, and the additional seconds for greedy selection."""
        length, streams = self.options.prompt, len(drawn)
        for sequence in range(streams):
            context.forget(sequence, length)
        seconds = picking = 0.0
        for step in range(tokens):
            seconds += context.decode([(drawn[s], length + step, s, True) for s in range(streams)])
            begun = time.perf_counter()
            drawn = [int(context.logits(s).argmax()) for s in range(streams)]
            picking += time.perf_counter() - begun
        return streams * tokens / seconds, picking

    def choose(self):
        """Finds the fastest variant for each figure. It depends on attention, so one file is enough."""
        firsts, rates = {}, {streams: {} for streams in self.options.batch}
        # For one sequence, a joint cache is the same as its own.
        for variant in self.VARIANTS if self.options.batch else self.VARIANTS[::2]:
            context = self.context(1, variant)
            firsts[variant] = min(self.first(context)[0] for _ in range(3 if self.options.prompt < 1024 else 1))
            context.close()
            for streams in self.options.batch:
                context, drawn = self.begin(streams, variant)
                rates[streams][variant] = max(self.decode(context, drawn, 8)[0] for _ in range(2))
                context.close()
        self.best[0] = min(firsts, key=firsts.get)
        self.best.update({streams: max(each, key=each.get) for streams, each in rates.items()})

    def round(self):
        if not self.begun:
            self.begun[0] = self.context(1, self.best[0])
            # Setup at the first use does not count.
            self.first(self.begun[0], 64)
            self.begun.update({n: self.begin(n, self.best[n]) for n in self.options.batch})
        cold, again = self.first(self.begun[0])
        figures = {"prefill": self.options.prompt / cold, "ttft_ms": cold * 1e3, "again_ms": again * 1e3}
        for streams in self.options.batch:
            rate, picking = self.decode(*self.begun[streams], self.options.tokens)
            figures[f"decode {streams}"] = rate
            figures[f"picking {streams} ms a step"] = picking / self.options.tokens * 1e3
        return figures


def izar(program, path, quant, options):
    """One round of `izar bench engine`: the figures of `Llama.round`, and its whole report."""
    command = [str(program), "bench", "engine", "--json", "--rounds", "1", "--model", str(path)]
    command += ["--quant", quant, "--threads", str(options.threads), "--prompt", str(options.prompt)]
    command += ["--batch", ",".join(map(str, options.batch or [1]))]
    command += ["--tokens", str(options.tokens if options.batch else 1)]
    command += options.izar_arguments.split()
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(f"{' '.join(command)}: {done.stderr.strip()}")
    report = json.loads(done.stdout)
    figures = {
        "prefill": report["prefill_tokens_per_s"],
        "ttft_ms": report["ttft_ms"],
        "again_ms": report["ttft_again_ms"],
    }
    for row in report["decode"]:
        figures[f"decode {row['streams']}"] = row["tokens_per_s"]
    return figures, report


def say(what):
    print(f"{time.strftime('%H:%M:%S')} {what}", file=sys.stderr)


def medians(rounds):
    return {name: statistics.median(r[name] for r in rounds) for name in rounds[0]}


def ratios(ours, theirs):
    """How many times faster Izar is; times are inverted."""
    both = [n for n in ours if n in theirs]
    return {n: theirs[n] / ours[n] if n.endswith("ms") else ours[n] / theirs[n] for n in both}


def table(result):
    columns = ["prefill", *[f"decode {n}" for n in result["batch"]], "ttft_ms", "again_ms"]
    width = max([24] + [len(r["name"]) for r in result["rows"]])
    lines = [" " * width + "".join(f"{c:>12}" for c in columns)]
    for row in result["rows"]:
        digits = 2 if row["ratio"] else 1
        cells = (f"{row['figures'][c]:12.{digits}f}" if c in row["figures"] else " " * 12 for c in columns)
        lines.append(f"{row['name']:<{width}}" + "".join(cells))
    return "\n".join(lines)


def main():
    llamacpp.enter()
    options = arguments()
    source = options.model or llamacpp.small_folder()
    folder = source if source.is_dir() else None
    source = llamacpp.converted(folder) if folder else source
    files, theirs, best = {}, {}, {}
    for name in options.formats:
        kind, _, pure = name.partition("-")
        own = source.stem.rsplit(".", 1)[-1] == kind and not pure
        files[name] = source if own else llamacpp.quantize(source, kind, pure == "pure")
    if options.only != "izar":
        theirs = {name: Llama(path, options, best) for name, path in files.items()}
        say("choosing the fastest variants of llama.cpp")
        chooser = next(iter(theirs.values()))
        if folder:
            kind, _, pure = options.formats[0].partition("-")
            chooser = Llama(llamacpp.quantize(llamacpp.converted(folder, 2), kind, pure == "pure"), options, best)
        chooser.choose()
    # One run of ours covers all formats that correspond to the same format of ours, and reads the first of these files.
    ours = {OURS[name]: path for name, path in reversed(files.items())} if options.only != "llama.cpp" else {}
    programs = {"baseline": options.baseline} if options.baseline else {}
    programs["izar"] = options.izar
    rounds, reports = {}, {}
    for number in range(options.rounds):
        for name, llama in theirs.items():
            say(f"round {number + 1}: llama.cpp {name}")
            rounds.setdefault(f"llama.cpp {name}", []).append(llama.round())
        for (quant, path), (name, program) in itertools.product(ours.items(), programs.items()):
            say(f"round {number + 1}: {name} {quant}")
            figures, reports[quant] = izar(program, path, quant, options)
            rounds.setdefault(f"{name} {quant}", []).append(figures)
    figures = {name: medians(each) for name, each in rounds.items()}
    rows = [{"name": name, "ratio": False, "figures": f} for name, f in figures.items()]
    for name in theirs:
        if OURS[name] in ours:
            pair = ratios(figures[f"izar {OURS[name]}"], figures[f"llama.cpp {name}"])
            rows.append({"name": f"{OURS[name]} / {name}", "ratio": True, "figures": pair})
    for quant in ours if options.baseline else []:
        pair = ratios(figures[f"izar {quant}"], figures[f"baseline {quant}"])
        rows.append({"name": f"{quant} / baseline", "ratio": True, "figures": pair})
    result = {
        "model": source.name,
        "instruction_sets": llamacpp.instruction_sets(),
        "llama.cpp": llamacpp.PACKAGES[0],
        "system": llamacpp.system() if theirs else None,
        "threads": options.threads,
        "prompt": options.prompt,
        "tokens": options.tokens,
        "batch": options.batch,
        "rounds": options.rounds,
        "load_average": os.getloadavg(),
        "bytes": {name: llama.model.bytes for name, llama in theirs.items()},
        "variants": {str(n): {"flash": v[0], "unified": v[1]} for n, v in best.items()},
        "rows": rows,
        "all_rounds": rounds,
        "izar": reports,
    }
    if options.json:
        print(json.dumps(result, indent=2))
        return
    print(f"{source.name}, {options.threads} threads, {result['instruction_sets']}, medians of {options.rounds} rounds")
    print("prefill and decode in tokens/s, times in ms, again: the same prompt a second time; above 1 izar is faster")
    print(table(result))
    if os.getloadavg()[0] > options.threads + 0.7:
        say(f"other programs were running (load {os.getloadavg()[0]:.1f}): measure again on an idle machine")


if __name__ == "__main__":
    main()
