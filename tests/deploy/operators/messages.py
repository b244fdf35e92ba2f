"""Finds the sentences in the Rust source that the console may have to show."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
PLACE = re.compile(r"`?\{[^{}]*\}`?")

# The admin API, and the code whose words it passes on. Every string with a space counts, unless it is excepted below.
SOURCES = {
    "controller/admin/src": "control/**/* alerts alerts/rules",
    "controller/cluster/src": "import import/checksums import/external import/peers",
    "controller/consensus/src": "raft/disk_space",
    "controller/filter/src": "list",
    "controller/hub/src": "*",
    "controller/scheduler/src": "fleet gpu_inventory planner/feasibility planner/fit sizing/advice sizing/report "
    "stragglers",
    "controller/state/src": "deployments/routes reports",
    "common": "src/engines src/health/gpu_settings src/wire/external http/src/error",
    "agent/src": "gpu/fault_rules gpu/health_tracker worker/files worker/graphs worker/process worker/replica",
}
# Files that only the command line reaches, or whose strings are no messages.
UNREACHED = {
    "controller/admin/src/control": "backup backup_history call_audit clock console controllers disks gpus manual "
    "objects oidc/jwks pulls routes routes/* sites socket storage",
    "controller/hub/src": "folder local",
}
# The beginnings of other strings that the console never shows as a message.
UNSHOWN = (
    "only root, ",
    "the body must be ",
    "exported the ",
    "read the texts ",
    "computed a digest",
    "test notification",
    "downloading {",
    "{reason}; trying again",
    "watch of a worker",
    "the provider {cause}",
    "Failures in a row of ",
    "Sorry, ",
    "Bearer ",
    "blob {",
    "oidc:",
    "struct ",
)
# Strings that are not a sentence until they are put together, each with an example.
PIECES = {
    "{unit}_per_{period}: {used} / {limit}": "calls_per_day: 4 / 5; tokens_per_day: 80 / 100; tokens_per_month: 8 / 9",
    "model: there is no {name}; {registered}": "model: there is no x; registered: a, b",
    "registered: {}": "model: there is no x; registered: a",
    "no model is registered": "model: there is no x; no model is registered",
}

TOKEN = re.compile(
    r"""//.* | '\\?"' | \.expect\(\s*".*" | log::\w+!\((?s:.*?)"\s*\)[;,\n] | r\#"(?s:.*?)"\# | "((?:[^"\\]|\\.)*)" """,
    re.VERBOSE,
)


def examples() -> list[str]:
    """One message for each string."""
    reached = files(SOURCES) - files(UNREACHED)
    strings = {text for file in reached for text in TOKEN.findall(source(file))}
    return sorted({PIECES.get(text) or example(text) for text in strings if is_message(text)})


def source(path: Path | str) -> str:
    code = (ROOT / path).read_text(encoding="utf-8")
    code = re.split(r"#\[cfg\(test\)\]\n.*mod tests \{", code)[0]
    return re.sub(r"\\\n\s*", "", code)


def files(folders: dict[str, str]) -> set[Path]:
    found: set[Path] = set()
    for folder, names in folders.items():
        for name in names.split():
            matches = list((ROOT / folder).glob(f"{name}.rs"))
            assert matches, f"{folder}/{name}.rs has moved"
            found.update(file for file in matches if file.stem != "tests")
    return found


def is_message(text: str) -> bool:
    words = PLACE.sub("7", re.sub(r"^[\w.]+: (?=\{)", "", text))
    is_joint = text.endswith(" ")
    return " " in words and bool(re.search("[a-z]{3}", words)) and not is_joint and not text.startswith(UNSHOWN)


def example(text: str) -> str:
    """Puts a number in the place of each value, and a known sentence in that of a cause."""
    cause = "it was cancelled"
    text = text.replace("\\n", "\n").replace('\\"', '"')
    text = re.sub(r"(?:(?<=[\w}])|(?<=[a-zA-Z]:)(?<!cuda:))\{\w*\}$", "", text)  # An optional ending, or a list.
    text = re.sub(r"(?m)^\{[^{}]*\}(?=; |$)|(?<=[:;] )\{(?:error|advice|reason)\}$|^(?=[;,] | \()", cause, text)
    return PLACE.sub("7", text).strip()
