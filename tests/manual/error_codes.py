"""Finds the API's error codes in the source."""

import re
from pathlib import Path

# A code and its HTTP status. The status is empty if the code is only stored in an object, such as a failed batch.
Code = tuple[str, str]


def in_source(root: Path) -> set[Code]:
    return of_requests(root / "controller/inference/src/error.rs") | of_objects(root / "controller")


def of_requests(file: Path) -> set[Code]:
    """Reads the calls `spec(status, type, code, …)` in `Error::http_spec`. Fails on one that it cannot read."""
    source = without_tests(file)
    constants = dict(re.findall(r'const (\w+): &str = "(\w+)"', source))
    codes = set()
    for arguments in re.findall(r"\bspec\(([^)]+)", source):
        status, _, code = (argument.strip() for argument in arguments.split(",")[:3])
        codes.add((code.strip('"') if code.startswith('"') else constants[code], status))
    return codes


def of_objects(controller: Path) -> set[Code]:
    routes = controller / "api/src/openai"
    batches = controller / "services/src/batches"
    files = [*routes.rglob("*.rs"), *batches.rglob("*.rs")]
    source = "".join(without_tests(file) for file in files if file.stem != "tests")
    codes = re.findall(r'\bcode"?: "(\w+)"', source)

    # These files pass a code as the first argument of their own functions.
    helpers = without_tests(batches / "parser.rs") + without_tests(routes / "jobs.rs")
    codes += re.findall(r'\b(?:line_error|give_up|field_error|failed)\(\s*"(\w+)"', helpers)

    # An unanswered line is named after the status with which its batch stopped.
    [statuses] = re.findall(r"(?s)impl BatchStopReason \{.*?fn status(.*?)\n    \}", source)
    codes += [f"batch_{status}" for status in re.findall(r'=> "(\w+)"', statuses)]
    return {(code, "") for code in codes}


def without_tests(file: Path) -> str:
    return file.read_text(encoding="utf-8").partition("#[cfg(test)]\nmod tests {")[0]
