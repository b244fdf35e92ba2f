"""Joins the client's measurements with the engines' records, and prints the figures of a run."""

import statistics
from collections import defaultdict, deque
from dataclasses import dataclass

from .client import Measurement
from .server import EngineRecord

LONG_WAIT_S = 1
COLUMNS = [
    "load",
    "router",
    "requests",
    "failed",
    "hits, %",
    "first token: mean, s",
    "p50",
    "p90",
    "p99",
    "whole answer: mean, s",
    f"short questions over {LONG_WAIT_S} s, %",
    "requests per replica",
]

Answer = tuple[Measurement, EngineRecord]


@dataclass(frozen=True)
class Figures:
    """Times and shares cover the answered requests, and are None without any."""

    requests: int
    failed: int
    # The share of prompt tokens that the engines found in their caches.
    hit_rate: float | None
    first_token_mean_s: float | None
    first_token_p50_s: float | None
    first_token_p90_s: float | None
    first_token_p99_s: float | None
    # The part of the time to the first token that passed outside the engine: in the router, its queues and the client.
    outside_engine_mean_s: float | None
    whole_answer_mean_s: float | None
    short_questions_late_share: float | None
    requests_per_replica: list[int]


def join(measurements: list[Measurement], records: list[EngineRecord]) -> list[Answer]:
    """Pairs each answered request with its record. A router's own probes have no measurement, and drop out."""
    unclaimed: defaultdict[str, deque[EngineRecord]] = defaultdict(deque)
    for record in records:
        unclaimed[record.fingerprint].append(record)

    answers = []
    for measurement in sorted(measurements, key=lambda one: one.sent + one.whole_answer_s):
        if measurement.error:
            continue
        if candidates := unclaimed[measurement.fingerprint]:
            answers.append((measurement, candidates.popleft()))
        else:
            measurement.error = "no engine has a record of this answer"
    return answers


def summarize(answers: list[Answer], requests: int, replicas: int) -> Figures:
    measurements = [measurement for measurement, _ in answers]
    records = [record for _, record in answers]
    first_tokens_s = sorted(one.first_token_s for one in measurements)
    prompt_tokens = sum(one.prompt_tokens for one in measurements)
    cached_tokens = sum(record.cached_tokens for record in records)
    short_questions = [one for one in measurements if one.is_short_question]
    return Figures(
        requests=requests,
        failed=requests - len(answers),
        hit_rate=round(cached_tokens / prompt_tokens, 4) if answers else None,
        first_token_mean_s=mean(first_tokens_s),
        first_token_p50_s=percentile(first_tokens_s, 50),
        first_token_p90_s=percentile(first_tokens_s, 90),
        first_token_p99_s=percentile(first_tokens_s, 99),
        outside_engine_mean_s=mean([one.first_token_s - record.first_token_s for one, record in answers]),
        whole_answer_mean_s=mean([one.whole_answer_s for one in measurements]),
        short_questions_late_share=mean([float(one.first_token_s > LONG_WAIT_S) for one in short_questions]),
        requests_per_replica=[sum(record.replica == number for record in records) for number in range(replicas)],
    )


def table_head() -> str:
    return table_line(COLUMNS) + "\n" + table_line(["---"] * len(COLUMNS))


def table_row(load: str, router: str, figures: Figures) -> str:
    cells = [
        load,
        router,
        str(figures.requests),
        str(figures.failed),
        percent(figures.hit_rate),
        seconds(figures.first_token_mean_s),
        seconds(figures.first_token_p50_s),
        seconds(figures.first_token_p90_s),
        seconds(figures.first_token_p99_s),
        seconds(figures.whole_answer_mean_s),
        percent(figures.short_questions_late_share),
        " ".join(map(str, figures.requests_per_replica)),
    ]
    return table_line(cells)


def table_line(cells: list[str]) -> str:
    return f"| {' | '.join(cells)} |"


def percent(share: float | None) -> str:
    return "" if share is None else f"{100 * share:.1f}"


def seconds(time_s: float | None) -> str:
    return "" if time_s is None else f"{time_s:.3f}"


def mean(values: list[float]) -> float | None:
    return round(statistics.fmean(values), 4) if values else None


def percentile(ascending: list[float], rank: int) -> float | None:
    return round(ascending[len(ascending) * rank // 100], 4) if ascending else None
