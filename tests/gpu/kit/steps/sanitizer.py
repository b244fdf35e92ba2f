"""`sanitizer`: the checks of `probe`, and some steps of golden checkpoints, under NVIDIA's compute-sanitizer."""

import itertools
import re
import shutil
import time

from kit import cuda, golden, izar_bench
from kit.context import Context
from kit.processes import Deadline, Failure, Line, in_parallel
from kit.report import Section

MAX_PRINTED_FINDINGS = 20
# The longest timeout that Izar accepts. Kernels are many times slower here.
STAGE_TIMEOUT_S = "86400"
PREFIX = "========= "


def run(context: Context, section: Section, deadline: Deadline) -> None:
    sanitizer = shutil.which("compute-sanitizer") or cuda.find("bin/compute-sanitizer")
    if not sanitizer:
        raise Failure("compute-sanitizer is not installed; it comes with CUDA's toolkit")
    commands: dict[str, Line] = {"probe": [context.agent, "probe", "--kernels", "--device", context.device]}
    for name in context.options.sanitize:
        path = golden.checkpoints()[name]
        commands[name] = [*izar_bench.command(context, context.agent, path), *izar_bench.small_arguments(context, path)]
    rows: list[tuple[str, ...]] = []

    def sanitize(job: tuple[str, str]) -> None:
        subject, tool = job
        # Izar asks the driver for things that may be absent, and handles those errors.
        flags = ["--report-api-errors", "no", "--show-backtrace", "device", "--print-limit", str(MAX_PRINTED_FINDINGS)]
        line: Line = [sanitizer, "--tool", tool, *flags, *commands[subject]]
        begun = time.monotonic()
        with section.catching(f"{tool} of {subject}"):
            process = context.start_izar(f"{tool}-{subject}", line, IZAR_CARD_TIMEOUT_S=STAGE_TIMEOUT_S)
            status = process.wait(deadline)
            output = process.output()
            summary = re.search(r"(?:ERROR|RACECHECK) SUMMARY: ((\d+) .*)", output)
            rows.append((subject, tool, f"{time.monotonic() - begun:.0f}", summary[1] if summary else "no summary"))
            section.table("What the sanitizer found:", ("subject", "tool", "seconds", "summary"), sorted(rows))

            kernels = sorted(set(re.findall(rf"^{PREFIX}.*\bat (\S+?)(?:\(.*\))?\+0x", output, re.MULTILINE)))
            if kernels or (summary and int(summary[2])):
                findings = [text for text in output.splitlines() if text.startswith(PREFIX)]
                raise Failure("\n".join([f"faults in {', '.join(kernels) or 'the program'}", *findings[:16]]))
            if status != 0 or not summary:
                raise Failure(process.describe(status))
            izar_bench.refuse_fall_back(output)

    jobs = list(itertools.product(commands, context.options.sanitizer_tools))
    in_parallel(sanitize, jobs, context.options.parallel)
    section.note(f"{len(jobs) - len(section.failures)} of {len(jobs)} runs ended without a finding.")
