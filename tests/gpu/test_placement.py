"""Izar chooses among simulated cards, and its arithmetic agrees with what workers allocate on them."""

import json
import os
import pathlib
import re
import subprocess
import tempfile
import unittest

from cards import GOLDEN, GPU, PROGRAMS, Simulated
from cluster import Cluster, dev, until

# With so short a context, there are few kernels to compile.
SMALL = ("--max-batch", "1", "--max-context", "8")
CARD_MIB = 4096
# What the planner leaves for the driver, beyond what it takes of a simulated card.
DRIVER_BYTES = 256 << 20


class Placement(unittest.TestCase):
    def start(self, cards: int, **variables: str) -> Cluster:
        """Starts one agent whose cards both CUDA and NVML show, and imports `tiny`."""
        folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        (folder / "libnvidia-ml.so.1").symlink_to(PROGRAMS / "libizar_fake_nvml.so")
        self.scenario = folder / "scenario"
        sizes = "".join(f"gpu{card} total {CARD_MIB << 20}\n" for card in range(cards))
        self.scenario.write_text(f"gpus {cards}\n{sizes}")
        variables |= {
            "FAKE_CARDS": f"{GPU}:{CARD_MIB}," * cards,
            "IZAR_FAKE_NVML": str(self.scenario),
            "LD_LIBRARY_PATH": f"{folder}:{os.environ['LD_LIBRARY_PATH']}",
        }
        cluster = self.enterContext(dev("--model", "echo", "--agents", "1", **variables))
        cluster.izar("models", "import", GOLDEN / "llama", "--name", "tiny")
        return cluster

    def test_four_replicas_use_four_cards_and_one_whose_card_fails_moves_to_a_fifth(self) -> None:
        cluster = self.start(8)

        def cards() -> list[int]:
            (tiny,) = (one for one in cluster.izar("models", "list")["deployments"] if one["name"] == "tiny")
            return sorted(card for worker in tiny["workers"] if worker["state"] == "ready" for card in worker["cards"])

        def computing() -> set[int]:
            calls = (cluster.folder / "report/calls").read_text()
            return {int(card) for card in re.findall(r"^(\d) launch", calls, re.MULTILINE)}

        def answer() -> str:
            return (
                cluster.client.completions.create(model="tiny", prompt=[5], max_tokens=4, temperature=0).choices[0].text
            )

        deployed = cluster.izar("models", "deploy", "tiny", "--replicas", "4", "--wait", *SMALL)
        self.assertEqual((deployed["quant"], cards(), computing()), ("native", [0, 1, 2, 3], {0, 1, 2, 3}))
        expected = answer()
        planned = cluster.izar("models", "plan", "tiny", *SMALL)["servers"][0]["layouts"][0]
        sizes = re.findall(r"sized the cache.* bytes=(\d+)", cluster.log())
        self.assertAlmostEqual(int(sizes[-1]), planned["cache_bytes"] + DRIVER_BYTES, delta=64 << 20)

        with self.scenario.open("a") as scenario:
            scenario.write("gpu2 xid 95\n")
        until(lambda: cards() == [0, 1, 3, 4])
        self.assertEqual(computing(), {0, 1, 2, 3, 4})
        self.assertEqual({answer() for _ in range(8)}, {expected})

    def assert_unplaced(self, cluster: Cluster, cause: str, *options: str) -> None:
        deployed = cluster.izar("models", "deploy", "tiny", "--device", "cuda", *options)
        self.assertRegex(deployed["blocked"], cause)
        self.assertEqual(list(cluster.folder.glob("dev/a1/data/blobs/" + "?" * 64)), [])

    def test_an_old_driver_is_named_before_weights_move(self) -> None:
        self.assert_unplaced(self.start(1, FAKE_VERSION="12040"), "supports CUDA 12.4, .* upgrade the driver")

    def test_a_model_that_fits_nowhere_is_named_before_weights_move(self) -> None:
        self.assert_unplaced(self.start(2), r"has 2560 MiB free on cuda:0 of \d+ MiB needed", "--cache-mib", "1024")

    def test_native_weights_take_the_planned_memory(self) -> None:
        for name in ("llama", "deepseek-v3.2-fp8", "deepseek-v4-fp4"):
            server = Simulated(self.enterContext(tempfile.TemporaryDirectory()), f"{GPU}:{CARD_MIB}")
            loaded = server.bench(GOLDEN / name, "--quant native --prompt 2 --tokens 2 --batch 1 --max-context 8")
            plan = subprocess.check_output(
                [PROGRAMS / "izar", "models", "plan", GOLDEN / name, "--gpus", "4GB", "--json"]
            )
            planned = json.loads(plan)["servers"][0]["layouts"][0]
            # In such small models, the padding of narrow matrices is noticeable.
            self.assertAlmostEqual(planned["weight_bytes"] / loaded["weights_bytes"], 1, delta=0.2, msg=name)
