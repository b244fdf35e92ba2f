"""`speed`: greedy tokens per second of each engine, at the same checkpoints, with the GPU to itself.

A missed goal is marked in the table. The step fails only if something could not be measured.
"""

import json
from pathlib import Path

from kit import izar_bench
from kit.cells import Cell
from kit.context import Context
from kit.peers import Peer
from kit.processes import Deadline, Failure
from kit.report import Section
from kit.shapes import Model


class Speed:
    def __init__(self, context: Context, section: Section) -> None:
        self.context = context
        self.section = section
        self.rates: dict[tuple[str, Model, Cell], float] = {}

    def measure_izar(self, deadline: Deadline, engine: str, agent: Path, model: Model) -> None:
        for run in izar_bench.runs_for(self.context, model, self.context.options.cells):
            with self.section.catching(f"{engine}, {model}, prompts of {run.prompt}"):
                result = izar_bench.measure(self.context, deadline, f"speed-{engine}", agent, run)
                self.rates[engine, model, Cell(run.prompt, 0)] = result["prefill_tokens_per_s"]
                for decode in result["decode"]:
                    self.rates[engine, model, Cell(run.prompt, decode["streams"])] = decode["tokens_per_s"]
                self.update_tables()
                izar_bench.refuse_fall_back(result["log"])

    def collect(self, peer: Peer) -> None:
        rates = peer.result().get("rates", {})
        self.rates |= {(peer.engine, peer.model, Cell.parse(text)): rate for text, rate in rates.items()}
        self.update_tables()
        if len(rates) < len(set(peer.timed)):
            raise Failure(peer.error)

    def update_tables(self) -> None:
        engines = self.context.engines
        cells = self.context.options.cells
        summary = [f"tokens/s for {' '.join(map(str, cells))}, and in brackets Izar's over vLLM's:"]
        for model in self.context.options.models:
            rows = []
            for cell in cells:
                ratio, goal = self.ratio(model, cell), cell.goal(model)
                verdict = ("met" if ratio >= goal else "MISSED") if ratio and goal else ""
                rates = [self.figure(engine, model, cell) for engine in engines]
                rows.append((cell.title(), *rates, f"{ratio:.2f}" if ratio else "-", f"{goal or '-'} {verdict}"))
            self.section.table(f"**{model}**, tokens per second:", ("", *engines, "izar / vllm", "goal"), rows)
            summary += [self.summary_line(engine, model) for engine in engines]
        self.section.summary = summary

        records = [
            {"engine": engine, "model": str(model), "cell": str(cell), "tokens_per_s": rate}
            for (engine, model, cell), rate in self.rates.items()
        ]
        (self.context.logs / "speed.json").write_text(json.dumps(records, indent=1))

    def summary_line(self, engine: str, model: Model) -> str:
        line = f"{model!s:20}{engine:15}"
        for cell in self.context.options.cells:
            ratio = self.ratio(model, cell) if engine == "izar" else None
            line += f"{self.figure(engine, model, cell):>8} " + (f"({ratio:.2f})" if ratio else " " * 6)
        return line.rstrip()

    def figure(self, engine: str, model: Model, cell: Cell) -> str:
        rate = self.rates.get((engine, model, cell))
        return f"{rate:,.{0 if rate >= 100 else 1}f}" if rate else "-"

    def ratio(self, model: Model, cell: Cell) -> float | None:
        own, other = self.rates.get(("izar", model, cell)), self.rates.get(("vllm", model, cell))
        return own / other if own and other else None
