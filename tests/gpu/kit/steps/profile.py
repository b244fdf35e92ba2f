"""`profile`: where a decode step and a prompt spend their time, from a trace of each engine.

Tracing slows short kernels a little, so the step `speed` runs without it.
"""

from kit import breakdown, izar_bench, tracing
from kit.breakdown import Span
from kit.cells import Cell, by_prompt
from kit.context import Context
from kit.peers import Peer
from kit.processes import Deadline, Failure
from kit.report import Section
from kit.shapes import Model

MAX_TABLE_ROWS = 18
HEADER = ("kernel", "share", "charged, us", "of it idle", "duration, us", "launches", "grid", "registers", "shared, B")
LEGEND = (
    "Times are for one step or one prompt. A kernel is charged the time from the previous kernel's end to its own, "
    "which includes the idle time before it. Durations may overlap."
)


def trace_izar(context: Context, section: Section, deadline: Deadline, model: Model) -> None:
    cells, tokens = context.profile_cells(), context.options.tokens
    for prompt, batches in by_prompt(cells).items():
        with section.catching(f"izar, {model}, prompts of {prompt}"):
            # A single stream follows the timed prompt at once, and so marks its place in the trace.
            run = izar_bench.BenchRun(model, prompt, sorted({1, *batches}), tokens)
            name = f"profile-izar-{model}-{prompt}"
            variables = tracing.variables(context, name) | {"LD_PRELOAD": str(tracing.library(context))}
            result = izar_bench.measure(context, deadline, "profile-izar", context.agent, run, **variables)
            kernels = tracing.read(context, name)

            spans = breakdown.decode_runs(kernels, tokens // 2)[-len(run.batches) :]
            if len(spans) < len(run.batches):
                # Without graphs, the end of the trace still shows the largest batch.
                end_ns = kernels[-1].end_ns
                last_ns = int(0.5e9 * tokens * run.batches[-1] / result["decode"][-1]["tokens_per_s"])
                tail = breakdown.between(kernels, end_ns - last_ns, end_ns)
                show(context, section, f"izar, {model}, about {tokens // 2} steps of {run.batches[-1]} streams", tail)
                raise Failure(f"the trace has {len(spans)} runs of decode graphs instead of {len(run.batches)}")
            for streams, span in zip(run.batches, spans, strict=True):
                if streams in batches:
                    show(context, section, f"izar, {model}, {Cell(prompt, streams).title()}", span)
            if Cell(prompt, 0) in cells:
                # In between, the prompt is read twice from the prefix cache. Before it lies a prompt of equal length.
                skipped_ns = (breakdown.SKIPPED_STEPS + 1) * spans[0].length_ns() // spans[0].steps
                end_ns = spans[0].start_ns - skipped_ns - int(2e6 * result["ttft_again_ms"])
                lone = breakdown.between(kernels, end_ns - int(1e6 * result["ttft_ms"]), end_ns)
                show(context, section, f"izar, {model}, {Cell(prompt, 0).title()}", lone)


def collect(context: Context, section: Section, peer: Peer) -> None:
    windows = peer.result().get("windows")
    if not windows:
        raise Failure(peer.error)
    kernels = tracing.read(context, peer.name)
    for text, (start_ns, end_ns) in windows.items():
        cell = Cell.parse(text)
        span = breakdown.between(kernels, start_ns, end_ns)
        if span and cell.streams:
            span = max(breakdown.decode_runs(span.kernels, 0), key=lambda run: run.steps, default=None)
        show(context, section, f"{peer.engine}, {peer.model}, {cell.title()}", span)


def show(context: Context, section: Section, title: str, span: Span | None) -> None:
    if not span:
        section.fail(f"{title}: the trace has no such kernels")
        return

    def microseconds(total_ns: int) -> str:
        return f"{total_ns / span.steps / 1000:,.1f}"

    shares = span.shares()
    rows = [
        (
            f"`{breakdown.short_name(share.example.name)}`",
            f"{share.charged_ns / span.length_ns():.1%}",
            microseconds(share.charged_ns),
            microseconds(share.gap_ns),
            microseconds(share.duration_ns),
            f"{share.launches / span.steps:.4g}",
            f"{share.example.blocks} x {share.example.threads}",
            share.example.registers,
            share.example.shared_bytes,
        )
        for share in shares
    ]
    idle = microseconds(sum(share.gap_ns for share in shares))
    totals = f"{microseconds(span.length_ns())} us, {idle} idle, {len(span.kernels) / span.steps:.0f} launches"
    section.blocks["legend"] = LEGEND
    section.table(f"**{title}:** {totals}", HEADER, rows[:MAX_TABLE_ROWS])
    section.summary.append(f"{title}: {totals}")
    save_last_step(context, title, span)


def save_last_step(context: Context, title: str, span: Span) -> None:
    """Keeps each launch of one step, which tells apart the matrices that share a kernel and a grid."""
    kernels = span.kernels[-(len(span.kernels) // span.steps) :]
    origin_ns = kernels[0].start_ns
    lines = ["start_ns\tend_ns\tblocks\tthreads\tregisters\tshared_bytes\tname"]
    for kernel in kernels:
        fields = (kernel.start_ns - origin_ns, kernel.end_ns - origin_ns, *kernel[4:])
        lines.append("\t".join(map(str, fields)))
    name = title.replace(",", "").replace(" ", "-")
    (context.logs / f"launches-{name}.tsv").write_text("\n".join(lines) + "\n")
