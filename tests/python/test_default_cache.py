"""What a new deployment on CPUs gets by default: a KV cache for its batch, and calibrated rounding to four bits."""

import re
import shutil
import subprocess
from pathlib import Path

from cluster import IZAR, Cluster
from test_deepseek import GOLDEN, edit

MIB = 1 << 20
CONTEXT = 1 << 19
# The golden Llama has 3 layers with 2 heads of 16 keys and 16 values, in f16.
CONTEXT_MIB = CONTEXT * 3 * 2 * 32 * 2 // MIB


class Defaults(Cluster):
    OPTIONS = "--agents 1"

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        folder = shutil.copytree(GOLDEN / "llama", cls.folder / "long")
        edit(folder / "config.json", lambda config: config.update(max_position_embeddings=CONTEXT))
        cls.izar(f"models import {folder} --name long")
        cls.izar(f"models import {GOLDEN / 'llama'} --name short")
        [server] = [one for one in cls.izar("models plan long")["servers"] if not one["gpus"]]
        cls.usable_mib = server["memory_bytes"] // 100 * 90 // MIB

    def create(self, model, name, options=""):
        self.addCleanup(self.izar, f"models undeploy {name}")
        return self.izar(f"models deploy {model} --name {name} {options}")

    def output(self, words):
        line = [IZAR, "--socket", self.config(0).with_name("admin.sock"), *words.split()]
        return subprocess.run(line, capture_output=True, text=True, check=False).stdout

    def test_the_cache_holds_the_batch_and_stays_when_the_batch_changes(self):
        created = self.create("long", "four", "--max-batch 4 --replicas 0")
        self.assertEqual(created["cache_bytes"], 4 * CONTEXT_MIB * MIB)
        self.assertIn(f"takes {4 * CONTEXT_MIB} MiB in each process, and holds 4 full", "".join(created["notes"]))
        changed = self.izar("models deploy four --max-batch 8")
        self.assertEqual([one["setting"] for one in changed["changes"]], ["max_batch"])
        self.assertEqual(self.create("short", "least", "--replicas 0")["cache_bytes"], 512 * MIB)

    def test_a_large_cache_takes_a_quarter_and_no_memory_until_it_is_used(self):
        created = self.create("long", "wide", "--max-batch 4096 --wait")
        cache_mib = created["cache_bytes"] // MIB
        self.assertAlmostEqual(cache_mib, self.usable_mib // 4, delta=8)
        self.openai().completions.create(model="wide", prompt=[5] * 100, max_tokens=4)
        status = Path(f"/proc/{created['workers'][0]['pid']}/status").read_text()
        peak_mib = int(re.search(r"VmHWM:\s*(\d+) kB", status)[1]) >> 10
        self.assertLess(peak_mib, cache_mib // 2)

    def test_a_deployment_without_room_names_the_cache_to_lower(self):
        cache_mib = self.usable_mib - 100
        said = self.output(f"models deploy short --name twice --cache-mib {cache_mib} --replicas 2 --dry-run")
        self.assertIn(f"lower --cache-mib of twice from {cache_mib}", said)

    def test_the_command_of_a_plan_fits_beside_another_deployment(self):
        self.create("short", "neighbour", f"--cache-mib {self.usable_mib * 4 // 5} --wait")
        [command] = re.findall(r"run: izar (.*--device cpu.*)", self.output("models plan long --max-batch 4096"))
        self.assertIn("it fits", self.output(f"{command} --dry-run"))

    def test_a_plan_says_that_a_folder_hides_a_model_of_its_name(self):
        line = [IZAR, "--socket", self.config(0).with_name("admin.sock"), "models", "plan", "long"]
        done = subprocess.run(line, cwd=self.folder, capture_output=True, text=True, check=True)
        self.assertIn("this plan is for the files at ./long", done.stderr)

    def test_a_smaller_batch_is_no_remedy_for_a_cache_that_is_too_large(self):
        said = self.output("models deploy short --cache-mib 9000000 --dry-run")
        self.assertRegex(said, r"would fit with --cache-mib \d+ on an otherwise empty server")
        self.assertNotIn("--max-batch", said)

    def test_a_dry_run_counts_the_memory_of_calibration(self):
        order = "models deploy short --quant int4 --dry-run --rounding"
        plain, calibrated = (self.izar(f"{order} {rounding}")["least_bytes"] for rounding in ("plain", "calibrated"))
        self.assertGreater(calibrated, plain)

    def test_four_bits_are_calibrated_until_the_operator_switches(self):
        created = self.create("short", "rounded", "--quant int4 --replicas 0")
        self.assertEqual(created["rounding"], "calibrated")
        self.assertIn("cpu: int4, calibrated rounding, auto kernels", self.output("models list"))

        changed = self.izar("models deploy rounded --rounding plain")
        self.assertEqual(changed["changes"], [{"setting": "rounding", "from": "calibrated", "to": "plain"}])
        self.assertEqual(self.izar("models deploy rounded --quant int4")["changes"], [])
        self.assertIn("cpu: int4, plain rounding, auto kernels", self.output("models list"))

        exact = self.izar("models deploy rounded --quant int8 --rounding calibrated")
        self.assertNotIn("rounding", exact)
        self.assertIn("no effect", "".join(exact["notes"]))
        self.assertIn("only language models", self.fails("models deploy echo --rounding calibrated"))
