"""`probe`: every kernel against the CPU, and what Izar reads from NVML beside nvidia-smi."""

import re

from kit import cuda
from kit.cluster import Cluster
from kit.context import Context
from kit.processes import Deadline, Line, Process, in_background
from kit.report import Section

# The two readings are a moment apart.
MAX_TEMPERATURE_DIFFERENCE_C = 10
MAX_MEMORY_DIFFERENCE = 0.02
# A second run finds most kernels compiled, so it need not wait as long for a hang.
MIN_RETRY_TIMEOUT_S = 20

# After a fault of the GPU, there are thousands of these. They stay in the log.
LOG_LINE = re.compile(r"^\d{4}-\d\d-\d\dT.*\n", re.MULTILINE)
FINDING = re.compile(r"^ *(?:FAILED|SLOWER)  (.*)", re.MULTILINE)
STAGE_TIME = re.compile(r"^ *([\d.]+) s  ", re.MULTILINE)
HANG = re.compile(r"cuda:\d+: (?P<stage>.*) did not finish within(?:.*; the last kernel was (?P<kernel>\S+))?")


def run(context: Context, section: Section, deadline: Deadline) -> None:
    kernels = in_background(lambda: check_kernels(context, section, deadline))
    if (context.options.programs / "izar").exists():
        with section.catching("NVML"):
            compare_readings(context, section, deadline, context.cluster("small", deadline), is_steady=False)
    else:
        section.note("NVML is not checked, because the kit has no `izar`.")
    kernels.result()


def check_kernels(context: Context, section: Section, deadline: Deadline) -> None:
    # Izar's own timeout comes first, because it names the check that hangs.
    stage_timeout_s = min(context.options.stage_timeout, deadline.left_s() / 2)
    process = start_probe(context, "probe", stage_timeout_s)
    status = process.wait(deadline)

    output = LOG_LINE.sub("", process.output())
    section.blocks["output"] = f"```text\n{output.rstrip()}\n```"
    findings = FINDING.findall(output)
    for finding in findings:
        section.fail(finding)
    if status == 0:
        section.note("All checks of kernels passed.")
    elif status is None or not findings:
        section.fail(process.describe(status))
    if HANG.search(output):
        slowest_s = max(map(float, STAGE_TIME.findall(output)), default=0)
        name_hanging_kernel(context, section, deadline, min(stage_timeout_s, MIN_RETRY_TIMEOUT_S + 2 * slowest_s))


def name_hanging_kernel(context: Context, section: Section, deadline: Deadline, stage_timeout_s: float) -> None:
    """Launches are queued, so the last one before a timeout is the one that hangs only if each of them blocks."""
    process = start_probe(context, "probe-blocking", stage_timeout_s, CUDA_LAUNCH_BLOCKING="1")
    status = process.wait(deadline)
    if hang := HANG.search(process.output()):
        kernel = f"the kernel {hang['kernel']}" if hang["kernel"] else "the driver"
        section.fail(f"{kernel} hangs while {hang['stage']}")
    elif status is None:
        section.fail(process.describe(status))
    else:
        section.note("Nothing hangs with CUDA_LAUNCH_BLOCKING=1, so suspect kernels that overlap, or a busy server.")


def start_probe(context: Context, name: str, stage_timeout_s: float, **variables: str) -> Process:
    line: Line = [context.agent, "probe", "--kernels", "--device", context.device]
    return context.start_izar(name, line, None, IZAR_CARD_TIMEOUT_S=str(max(int(stage_timeout_s), 1)), **variables)


def compare_readings(context: Context, section: Section, deadline: Deadline, cluster: Cluster, is_steady: bool) -> None:
    """The memory in use has to agree only if it `is_steady`, which it is not while other steps run."""
    index = context.options.gpu
    deadline.at_most(30).until("`izar gpus` to list a GPU", lambda: cluster.izar(deadline, "gpus")["gpus"])
    listing = cluster.izar(deadline, "gpus")
    [gpu] = [gpu for gpu in listing["gpus"] if gpu["index"] == index]
    fields = ("name", "driver_version", "pci.bus_id", "memory.total", "memory.used", "temperature.gpu", "power.draw")
    name, driver, bus, total, used, temperature, power = cuda.query(index, *fields)

    total_mib, used_mib = (gpu["memory_bytes"] or 0) >> 20, (gpu["memory_used_bytes"] or 0) >> 20
    agrees_in_use = is_near(used_mib, used, MAX_MEMORY_DIFFERENCE * total_mib)
    agrees_in_heat = is_near(gpu["temperature_c"], temperature, MAX_TEMPERATURE_DIFFERENCE_C)
    own_driver = listing["agents"][0]["driver"]
    rows = [
        ("name", gpu["name"], name, gpu["name"] == name),
        ("driver", own_driver, driver, driver in own_driver),
        ("bus", gpu["bus"], bus, bus.lower().endswith(gpu["bus"].lower())),
        ("memory, MiB", total_mib, total, is_near(total_mib, total, 1)),
        ("memory in use, MiB", used_mib, used, agrees_in_use if is_steady else None),
        ("temperature, C", gpu["temperature_c"], temperature, agrees_in_heat if is_steady else None),
        ("power, W", (gpu["power_mw"] or 0) // 1000, power, None),
        ("state", f"{gpu['state']} {gpu['reason']}", "", gpu["state"] == "healthy"),
    ]
    marks = {True: "yes", False: "NO", None: "varies"}
    table = [(*row[:3], marks[row[3]]) for row in rows]
    section.table("The GPU's readings:", ("reading", "izar gpus", "nvidia-smi", "agrees"), table)
    (context.logs / f"{section.name}-gpus.json").write_text(cluster.izar_text(deadline, "gpus", "--json"))
    wrong = [f"{reading} is {own}" for reading, own, _, agrees in rows if agrees is False]
    section.check(not wrong, f"In `izar gpus`, {'; '.join(wrong)}." if wrong else "`izar gpus` agrees with nvidia-smi.")


def is_near(own: int | None, other: str, tolerance: float) -> bool:
    """nvidia-smi prints a word if it has no reading."""
    return own is not None and abs(own - int(other)) <= tolerance if other.isdigit() else not own
