#!/usr/bin/env python3
"""Usage: versions.py [FOLDER]

Checks that every flag and field that the mocks accept exists in the oldest and the newest supported release of vLLM and
of SGLang. Since the mocks refuse all else, that covers what Izar sends.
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
from schema import Table

# What a mock accepts, each with the names that the real engine has.
Pairs = list[tuple[Table, set[str]]]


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


def in_vllm(wheel: ZipFile, version: str) -> Pairs:
    real_flags = flags(wheel, "engine/arg_utils") | flags(wheel, "entrypoints/*/cli_args", "*FrontendArgs")
    pairs: Pairs = [
        (vllm_api.flags_of(version), real_flags),
        (vllm_api.GRAMMAR_CONFIG, fields(wheel, "config/structured_outputs", "StructuredOutputsConfig")),
        (vllm_api.FIELDS, fields(wheel, "openai/completion/protocol", "CompletionRequest")),
        (vllm_api.SAMPLING, fields(wheel, "sampling_params", "SamplingParams")),
        (vllm_api.STREAM_OPTIONS, fields(wheel, "entrypoints/*/protocol", "StreamOptions")),
        (vllm_api.GRAMMARS, fields(wheel, "sampling_params", "StructuredOutputsParams")),
    ]
    generate = fields(wheel, "entrypoints/*/protocol", "GenerateRequest")
    if version == vllm_api.NEWEST:
        if not any(fnmatch(name, "*/deepseek_v41/*/ampere/*") for name in wheel.namelist()):
            sys.exit(f"vLLM {version} lacks the kernels for DeepSeek-V4.1 on A100s, which docs/engines.md relies on")
        return [*pairs, (vllm_api.GENERATE, generate)]
    # The oldest gets no client's image, because the worker's trial finds that it drops them. Its mock does so too.
    if "content_parts" in generate or "enable-scale-out" in real_flags:
        sys.exit(f"vLLM {version} takes images, unlike its mock")
    return pairs


def in_sglang(wheel: ZipFile, _: str) -> Pairs:
    real_flags = flags(wheel, "srt/server_args", "ServerArgs") | flags(wheel, "srt/arg_groups/fields/*", "*")
    return [
        (sglang_api.FLAGS, real_flags),
        (sglang_api.FIELDS, fields(wheel, "srt/managers/io_struct", "GenerateReqInput")),
        (sglang_api.SAMPLING, fields(wheel, "srt/sampling/sampling_params", "SamplingParams")),
    ]


def check(folder: Path) -> None:
    for package, api, compare in (("vllm", vllm_api, in_vllm), ("sglang", sglang_api, in_sglang)):
        for version in (api.OLDEST, api.NEWEST):
            pairs = compare(download(package, version, folder), version)
            if missing := [name for table, real in pairs for name in table if name not in real]:
                sys.exit(f"{package} {version} lacks what its mock accepts: {', '.join(missing)}")
            print(f"{package} {version} has all {sum(len(table) for table, _ in pairs)} names that its mock accepts")


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        check(Path(sys.argv[1] if sys.argv[1:] else temporary))
