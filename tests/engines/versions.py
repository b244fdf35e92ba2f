#!/usr/bin/env python3
"""Usage: versions.py [FOLDER]

Checks that every flag and field that the mocks accept exists in the versions of vLLM and SGLang that they imitate.
The wheels are downloaded into FOLDER, or a temporary one. They are only parsed, never imported.
"""

import ast
import subprocess
import sys
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path
from tempfile import TemporaryDirectory
from zipfile import ZipFile

import sglang_api
import vllm_api


def download(package: str, version: str, folder: Path) -> ZipFile:
    pattern = f"{package}-{version}-*.whl"
    if not any(folder.glob(pattern)):
        pip = [sys.executable, "-m", "pip", "download", "-q", "--no-deps", "--only-binary=:all:", f"--dest={folder}"]
        target = ["--python-version=3.11", "--platform=manylinux_2_28_x86_64", "--platform=manylinux_2_34_x86_64"]
        subprocess.run([*pip, *target, f"{package}=={version}"], check=True)
    return ZipFile(next(folder.glob(pattern)))


def nodes(wheel: ZipFile, files: str) -> Iterator[ast.AST]:
    for name in wheel.namelist():
        if fnmatch(name, f"*/{files}.py"):
            yield from ast.walk(ast.parse(wheel.read(name)))


def fields(wheel: ZipFile, files: str, classes: str) -> set[str]:
    """The fields of the matching classes, except those that SGLang keeps off its command line."""
    return {
        ast.unparse(field.target)
        for node in nodes(wheel, files)
        if isinstance(node, ast.ClassDef) and fnmatch(node.name, classes)
        for field in node.body
        if isinstance(field, ast.AnnAssign) and "no_cli=True" not in ast.unparse(field.annotation)
    }


def flags(wheel: ZipFile, files: str, classes: str = "") -> set[str]:
    """The flags that are given to `add_argument`, or derived from the fields of the matching classes."""
    return {name.replace("_", "-") for name in fields(wheel, files, classes)} | {
        str(argument.value).removeprefix("--")
        for node in nodes(wheel, files)
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith(".add_argument")
        for argument in node.args
        if isinstance(argument, ast.Constant)
    }


def check(folder: Path) -> None:
    vllm, sglang = download("vllm", vllm_api.VERSION, folder), download("sglang", sglang_api.VERSION, folder)
    tables = {
        "vLLM": [
            (vllm_api.FLAGS, flags(vllm, "engine/arg_utils") | flags(vllm, "entrypoints/*/cli_args", "*FrontendArgs")),
            (vllm_api.GRAMMAR_CONFIG, fields(vllm, "config/structured_outputs", "StructuredOutputsConfig")),
            (vllm_api.FIELDS, fields(vllm, "openai/completion/protocol", "CompletionRequest")),
            (vllm_api.GENERATE, fields(vllm, "token_in_token_out/protocol", "GenerateRequest")),
            (vllm_api.SAMPLING, fields(vllm, "sampling_params", "SamplingParams")),
            (vllm_api.STREAM_OPTIONS, fields(vllm, "entrypoints/*/protocol", "StreamOptions")),
            (vllm_api.GRAMMARS, fields(vllm, "sampling_params", "StructuredOutputsParams")),
        ],
        "SGLang": [
            (sglang_api.FLAGS, flags(sglang, "srt/server_args") | flags(sglang, "srt/arg_groups/fields/*", "*")),
            (sglang_api.FIELDS, fields(sglang, "srt/managers/io_struct", "GenerateReqInput")),
            (sglang_api.SAMPLING, fields(sglang, "srt/sampling/sampling_params", "SamplingParams")),
        ],
    }
    for engine, pairs in tables.items():
        if missing := [name for table, real in pairs for name in table if name not in real]:
            sys.exit(f"{engine} lacks what its mock accepts: {', '.join(missing)}")
        print(f"{engine} has all {sum(len(table) for table, _ in pairs)} names that its mock accepts")


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        check(Path(sys.argv[1] if sys.argv[1:] else temporary))
