"""Makes a test server's Python keep the code that it compiles from zip files. It is installed as `sitecustomize`.

Ansible sends every task as a zip file of sources, and compiling them takes most of a server's time. The cache is keyed
by the source, so the same code runs with it as without it. Must work with Python 3.9.
"""

import contextlib
import importlib.util
import marshal
import os
import zipimport

FOLDER = "/var/cache/zip-code"
compile_source = vars(zipimport).get("_compile_source")


def compile_once(path: str, source: bytes) -> object:
    assert compile_source
    file = f"{FOLDER}/{importlib.util.source_hash(source).hex()}"
    with contextlib.suppress(FileNotFoundError), open(file, "rb") as cached:
        return marshal.loads(cached.read())

    code = compile_source(path, source)
    os.makedirs(FOLDER, exist_ok=True)
    with open(f"{file}.{os.getpid()}", "wb") as part:
        marshal.dump(code, part)
    os.rename(part.name, file)
    return code


if compile_source and os.geteuid() == 0:
    vars(zipimport)["_compile_source"] = compile_once
