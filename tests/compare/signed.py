"""Compares signed chats, with scopes, quotas and a stored conversation each, with plain bearer chats.

    target/release/izar dev --model echo --ready-file ready.json
    python3 tests/compare/signed.py ready.json

Prints the medians of five alternating runs. `--fill N` first stores N conversations.
"""

import argparse
import json
import pathlib
import re
import statistics
import subprocess

IZAR = pathlib.Path(__file__).resolve().parents[2] / "target/release/izar"

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("ready", type=pathlib.Path)
parser.add_argument("--fill", type=int)
options = parser.parse_args()
ready = json.loads(options.ready.read_text())
controller = next(process for process in ready["processes"] if process["role"] == "controller")


def izar(*words):
    line = [IZAR, "--json", "--socket", controller["admin_socket"], *map(str, words)]
    return json.loads(subprocess.check_output(line))


def rate(key, *length):
    report = izar("bench", "api", "--ready-file", options.ready, "--key", key, "--concurrency", 64, "--warmup", 1, *length)
    assert not report["errors"], report["errors"]
    return report["requests_per_s"]


izar("tenants", "set", "default", "--context-mib", 4096)
scopes = ["--operations", "chat", "--models", ready["model"], "--networks", "127.0.0.0/8"]
quotas = ["--calls-per-day", 10**9, "--tokens-per-day", 10**12, "--requests-per-second", 10**6]
created = izar("keys", "create", "--pair", *scopes, *quotas)
pair = f"{created['access_key']}:{created['key']}"
if options.fill:
    rate(pair, "--requests", options.fill)
    status = pathlib.Path(f"/proc/{controller['pid']}/status").read_text()
    print(re.search("VmRSS.*", status)[0], f"with {options.fill:,} conversations")
rounds = [[rate(key, "--duration", 4) for key in (ready["key"], pair)] for _ in range(5)]
bearer, signed = map(statistics.median, zip(*rounds))
print(f"bearer {bearer:,.0f} requests/s, signed {signed:,.0f}: {signed / bearer:.2f}")
