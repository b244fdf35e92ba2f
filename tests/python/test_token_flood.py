"""Workers that write ten times as fast as the daemons can stream only make answers late, or new ones wait."""

import asyncio
import json
import os
import re
import resource
import time
from collections import Counter
from pathlib import Path

from cluster import Cluster
from waiting import LONG_WORK_LIMIT_S

SECONDS = int(os.environ.get("FLOOD_SECONDS", 120))
OVERLOAD_FACTOR = 10
TOKENS = 2000
STREAMS = 2000
MEMORY_MIB = 1024
# What a daemon may need beyond the memory of its requests.
BASE_MIB = 512
REFUSAL = re.compile(rb'"code":"(rate_limit_exceeded|queue_full|overloaded|memory_share|replicas_full)"')


def peak_mib(pid):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) >> 10


class TokenFlood(Cluster):
    OPTIONS = "--echo-next-ms 1 --max-batch 4096"

    async def ask(self, number):
        """Returns "whole", "refused", or the end of what has arrived."""
        host, port = self.address
        fields = {"model": "echo", "prompt": f"{number} ", "max_tokens": TOKENS, "stream": True}
        body = json.dumps(fields | {"stream_options": {"include_usage": True}})
        reader, writer = await asyncio.open_connection(host, port, limit=1 << 20)
        writer.write(
            f"POST /v1/completions HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n"
            f"Authorization: Bearer {self.key}\r\n"
            f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()
        )
        tail, has_begun = b"", False
        while data := await reader.read(1 << 20):
            tail += data
            has_begun = has_begun or bool(re.search(rb'"text":"[^"]', tail))
            tail = tail[-1500:]
        writer.close()
        if f'"completion_tokens":{TOKENS}'.encode() in tail and b"[DONE]" in tail:
            return "whole"
        is_refusal = REFUSAL.search(tail)
        return "refused" if is_refusal and not has_begun else tail[-300:]

    async def capacity(self, count=200):
        """How many answers it streams in a second."""
        began = time.monotonic()
        self.assertEqual(await asyncio.gather(*map(self.ask, range(count))), ["whole"] * count)
        return count / (time.monotonic() - began)

    async def flood(self):
        rate = OVERLOAD_FACTOR * await self.capacity()
        began, asked = time.monotonic(), []
        for number in range(int(rate * SECONDS)):
            await asyncio.sleep(began + number / rate - time.monotonic())
            asked.append(asyncio.create_task(self.ask(number)))
        ends = Counter(await asyncio.wait_for(asyncio.gather(*asked), LONG_WORK_LIMIT_S))
        print(f"{rate * TOKENS:.0f} tokens a second were asked for; {dict(ends)} in {time.monotonic() - began:.0f} s")
        return ends

    def processes(self):
        [deployment] = self.izar("models list")["deployments"]
        # The ready file lists workers only after a delay.
        listed = json.loads(self.file.read_text())["processes"]
        daemons = {one["role"]: one["pid"] for one in listed if one["role"] != "worker"}
        return daemons | {"workers": [one["pid"] for one in deployment["workers"]]}

    def test_no_agent_is_given_up_and_every_admitted_answer_ends_whole(self):
        self.reconfigure(0, lambda text: f"{text}\n[limits]\nmemory_bytes = {MEMORY_MIB << 20}\n")
        self.key = self.izar(f"keys create --max-concurrent {STREAMS}")["key"]
        self.address = self.controllers()[0]["plaintext_endpoint"].removeprefix("http://").split(":")
        before = self.processes()
        _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))

        ends = asyncio.run(self.flood())

        self.assertEqual(set(ends) - {"refused"}, {"whole"})
        self.assertEqual(self.processes(), before)
        headers = {"Authorization": f"Bearer {(self.folder / 'cluster/metrics-token').read_text()}"}
        metrics = self.http.get(f"{self.endpoints[0]}/metrics", headers=headers).raise_for_status().text
        self.assertRegex(metrics, r"(?m)^izar_agents_given_up_total 0$")
        self.assertLess(peak_mib(before["controller"]), MEMORY_MIB + BASE_MIB)
        self.assertLess(peak_mib(before["agent"]), BASE_MIB)
