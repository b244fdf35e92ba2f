#!/usr/bin/env python3
"""Measures the word filter alone, and what the filter and the cache cost a request.

    target/release/izar dev --model echo --ready-file ready.json
    tests/bench/compliance.py ready.json

The list has 14,000 terms: half from a real list of offensive words, half Chinese words from jieba's dictionary. The texts
are this repository's documentation. Rates are medians of rounds in which the projects take turns.
"""

import http.client
import json
import pathlib
import random
import statistics
import subprocess
import sys
import tarfile
import time

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests/python"))
import words

if len(sys.argv) != 2:
    sys.exit(__doc__)
ready = json.loads(pathlib.Path(sys.argv[1]).read_text())
controller = next(process for process in ready["processes"] if process["role"] == "controller")


def izar(*line):
    line = [ROOT / "target/release/izar", "--json", "--socket", controller["admin_socket"], *map(str, line)]
    return json.loads(subprocess.check_output(line))


def write_list():
    terms = random.sample(words.terms(), 7000)
    subprocess.check_call([sys.executable, "-m", "pip", "download", "-q", "--no-deps", "-d", words.FOLDER, "jieba==0.42.1"])
    with tarfile.open(words.FOLDER / "jieba-0.42.1.tar.gz") as package:
        lines = package.extractfile("jieba-0.42.1/jieba/dict.txt").read().decode().splitlines()
    terms += random.sample([f'"{word}"' for word, *_ in map(str.split, lines) if len(word) > 1], 7000)
    path = words.FOLDER / "list.txt"
    path.write_text("[terms] mask\n" + "\n".join(terms))
    return path


def measure_filter(listed):
    with_numbers = listed.with_name("numbers.txt")
    with_numbers.write_text("[personal] mask id-number bank-card mobile-number email-address\n" + listed.read_text())
    for language, folder in (("English", "docs"), ("Chinese", "docs/zh-CN")):
        pages = [page for page in sorted(ROOT.glob(f"{folder}/*.md")) if "zh-CN" not in page.name]
        text = words.FOLDER / "text.txt"
        text.write_text("".join(page.read_text() for page in pages))
        report = izar("bench", "filter", listed, text)
        print(f"{language}: {report['mb_per_s']:.0f} MB/s, {report['token_us']:.2f} µs a token", flush=True)
        kept = izar("bench", "filter", with_numbers, text)["speed_with_numbers"]
        print(f"{language} with numbers: {kept['whole']:.2f} of that speed, {kept['stream']:.2f} as a stream", flush=True)


def project(name, cache, listed=None):
    izar("projects", "set", name, "--cache", cache)
    if listed:
        izar("filters", "set", name, listed)
    return izar("keys", "create", "--project", name, "--max-concurrent", 256)["key"]


def rate(key, options):
    report = izar("bench", "api", "--ready-file", sys.argv[1], "--key", key, "--concurrency", 64, *options.split())
    assert not report["errors"], report["errors"]
    return report["requests_per_s"]


def measure_rates(keys):
    # A mixed load has 2,000 different requests, and each seed has others.
    new = "--mixed --warmup 0 --requests 2000"
    for kind, count, options in [("new", 25, new), ("new, streamed", 25, f"{new} --stream"), ("repeated", 5, "--warmup 1 --duration 2")]:
        seeds = [random.randrange(1 << 32) for _ in range(count)]
        rounds = [{name: rate(key, f"{options} --seed {seed}") for name, key in keys.items()} for seed in seeds]
        for name in list(keys)[1:]:
            low, median, high = statistics.quantiles(rates[name] / rates["plain"] for rates in rounds)
            print(f"{kind} requests, {name}: {median:.2f} x plain (quartiles {low:.2f} and {high:.2f})", flush=True)


def measure_hit(key):
    """The time to the first byte, one request at a time, and the commits within it."""

    def commits():
        page = subprocess.check_output([ROOT / "target/release/izar", "--socket", controller["admin_socket"], "metrics"], text=True)
        return next(float(line.split()[1]) for line in page.splitlines() if "commit_seconds_sum " in line)

    connection = http.client.HTTPConnection(ready["plaintext_endpoint"].removeprefix("http://"))
    body = json.dumps({"model": "echo", "messages": [{"role": "user", "content": "hello"}], "max_tokens": 16}).encode()
    times, before = [], commits()
    for _ in range(5000):
        began = time.perf_counter()
        connection.request("POST", "/v1/chat/completions", body, {"Authorization": f"Bearer {key}"})
        response = connection.getresponse()
        times.append(1e3 * (time.perf_counter() - began))
        response.read()
    assert response.headers["x-izar-cache"] == "hit"
    cuts, commit = statistics.quantiles(times, n=100), 1e3 * (commits() - before) / len(times)
    print(f"a hit: p50 {cuts[49]:.2f} ms, p99 {cuts[98]:.2f} ms, including its commit ({commit:.2f} ms on average)")


random.seed(23)
listed = write_list()
measure_filter(listed)
keys = {"plain": project("plain", "off"), "filter": project("filter", "off", listed), "filter and cache": project("both", "all", listed)}
measure_rates(keys)
measure_hit(keys["filter and cache"])
