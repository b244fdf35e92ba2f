"""`accuracy`: how far each engine's log-probabilities are from those of transformers in f32, at published shapes."""

import json
import statistics

from kit.context import Context
from kit.peers import Peer, scored_tokens
from kit.processes import Deadline, in_parallel
from kit.report import Section
from kit.shapes import Model

# Izar's mean error over vLLM's.
MAX_ERROR_RATIO = 1.5


class Accuracy:
    def __init__(self, context: Context, section: Section) -> None:
        self.context = context
        self.section = section
        self.scores: dict[tuple[str, Model], list[float]] = {}

    def compute(self, deadline: Deadline) -> None:
        def attempt(job: tuple[str, Model]) -> None:
            engine, model = job
            with self.section.catching(f"{engine}, {model}"):
                tokens = scored_tokens(model, self.context.options.accuracy_tokens)
                score = self.score_with_izar if engine == "izar" else self.score_with_transformers
                self.scores[job] = score(deadline, model, tokens)

        models = self.context.options.accuracy_models
        in_parallel(attempt, [(engine, model) for model in models for engine in ("izar", "transformers")])

    def score_with_izar(self, deadline: Deadline, model: Model, tokens: list[int]) -> list[float]:
        cluster = self.context.cluster("large", deadline)
        cluster.import_model(deadline, str(model), self.context.weights.folder(model))
        name = f"accuracy-{model}"
        options = [f"--device={self.context.device}", "--quant=native", "--max-batch=1", "--cache-mib=512"]
        with cluster.deployed(deadline, str(model), name, *options, f"--max-context={len(tokens) + 1}"):
            scores = cluster.score(deadline, name, tokens)
        (self.context.logs / f"accuracy-izar-{model}.json").write_text(json.dumps(scores))
        return scores

    def score_with_transformers(self, deadline: Deadline, model: Model, tokens: list[int]) -> list[float]:
        name = f"accuracy-transformers-{model}"
        text, result = self.context.scratch / f"{name}-tokens.json", self.context.logs / f"{name}.json"
        text.write_text(json.dumps(tokens))
        checkpoint = self.context.weights.folder(model)
        self.context.start_python(name, "kit.reference", checkpoint, text, result).finish(deadline)
        return list(json.loads(result.read_text()))

    def judge(self, peers: list[Peer]) -> None:
        for peer in peers:
            if scores := peer.result().get("scores"):
                self.scores["vllm", peer.model] = scores
            elif peer.scored:
                self.section.fail(f"vllm, {peer.model}: {peer.error}")

        rows = []
        for model in self.context.options.accuracy_models:
            expected = self.scores.get(("transformers", model))
            means = {}
            for engine in ("izar", "vllm"):
                if expected and (scores := self.scores.get((engine, model))):
                    errors = [abs(own - other) for own, other in zip(scores, expected, strict=True)]
                    means[engine] = statistics.fmean(errors)
                    figures = (means[engine], statistics.median(errors), max(errors))
                    rows.append((model, engine, *(f"{figure:.5f}" for figure in figures)))
            if len(means) == 2:
                finding = f"{model}: Izar's mean error is {means['izar']:.5f}, and vLLM's {means['vllm']:.5f}."
                self.section.check(means["izar"] <= MAX_ERROR_RATIO * means["vllm"], finding)
            elif "izar" in means:
                self.section.note(f"{model}: Izar's mean error is {means['izar']:.5f}. There is none of vLLM.")
        self.section.table("Differences from f32:", ("model", "engine", "mean", "median", "most"), rows)
