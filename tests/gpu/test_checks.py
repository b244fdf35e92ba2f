"""A worker checks its card: it falls back or refuses when kernels are wrong, and names whatever hangs or is missing."""

import hashlib
import os
import pathlib
import re
import subprocess
import tempfile
import time
import unittest

import openai
from cards import GOLDEN, GPU, KERNEL_SOURCES, PROGRAMS, ROOT, Simulated, small_llama
from cluster import dev, until

TWO_CARDS = f"{GPU}:8192," * 2
SMALL = ("--quant", "f16", "--max-batch", "1", "--max-context", "32")


def probe(*options, simulate=(), **variables):
    """Returns the exit code, and all that `izar-agent probe --kernels` has said."""
    line = [ROOT / "tests/gpu/simulate", *simulate, PROGRAMS / "izar-agent", "probe", "--kernels", "--device", "cuda:0"]
    done = subprocess.run(
        [*line, *options], env=os.environ | variables, capture_output=True, text=True, timeout=3600, check=False
    )
    return done.returncode, done.stdout + done.stderr


def small(family="llama"):
    return "--model", GOLDEN / family, *SMALL


class Case(unittest.TestCase):
    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))

    def passes(self, *options, **variables):
        code, said = probe(*options, **variables)
        self.assertEqual((code, "all checks passed" in said), (0, True), said)
        return said

    def fails(self, message, *options, **variables):
        code, said = probe(*options, **variables)
        self.assertEqual(code, 1, said)
        self.assertRegex(said, message)
        return said


class Workers(Case):
    def deploy(self, *options, **variables):
        """Serves one model as `cpu` and as `card`. Returns the status of the card's worker."""
        self.cluster = self.enterContext(dev("--model", "echo", **variables))
        self.cluster.izar("models", "import", GOLDEN / "llama", "--name", "cpu")
        self.cluster.izar("models", "deploy", "cpu", *SMALL, "--device", "cpu")
        self.cluster.izar("models", "deploy", "cpu", *SMALL, "--name", "card", "--device", "cuda:0", *options)
        self.cluster.worker("cpu", "ready")
        return self.cluster.worker("card", "ready", "backoff")

    def ask(self, model, **options):
        prompt = list(range(10, 30))
        answer = self.cluster.client.completions.create(
            model=model, prompt=prompt, temperature=0, max_tokens=8, **options
        )
        self.assertEqual(answer.usage.completion_tokens, 8)
        return answer.choices[0].text

    def assert_falls_back(self, corrupted, message):
        worker = self.deploy(FAKE_CORRUPT=corrupted)
        self.assertRegex(worker["detail"], message)
        self.assertRegex(self.cluster.log(), f"WARN.*falls back.*{message}")
        self.assertEqual(self.ask("card"), self.ask("cpu"))

    def test_a_sound_card_answers_as_the_cpu_does(self):
        self.assertEqual(self.deploy()["detail"], "")
        before, _ = self.cluster.multiply_adds()
        self.assertEqual(self.ask("card"), self.ask("cpu"))
        self.assertGreater(self.cluster.multiply_adds()[0], before)

    def test_portable_kernels_replace_wrong_tensor_cores(self):
        self.assert_falls_back("matmul", r"cuda:0: portable kernels replace the tensor cores, because .* is \S+, not")

    def test_plain_launches_replace_wrong_graphs(self):
        self.assert_falls_back("graphs", "cuda:0: plain launches replace graphs, because .* logits differ")

    def test_a_worker_whose_kernels_are_all_wrong_refuses_to_serve(self):
        worker = self.deploy(FAKE_CORRUPT="all")
        self.assertRegex(worker["detail"], "cannot be loaded: device cuda:0: .* failed the check against the CPU")
        self.assertRaises(openai.APIError, self.ask, "card", timeout=5)

    def test_a_sum_that_never_returns_is_named_while_serving_and_while_starting(self):
        hang = self.folder / "hang"
        # Compiles the kernels, so that no other step comes near the deadline.
        self.passes(*small(), "--split", "2", FAKE_CARDS=TWO_CARDS)
        worker = self.deploy("--split", "2", FAKE_CARDS=TWO_CARDS, FAKE_HANG=str(hang), IZAR_CARD_TIMEOUT_S="20")
        self.assertEqual((worker["detail"], self.ask("card")), ("", self.ask("cpu")))
        self.assertIn("1 join lo 1", (self.cluster.folder / "report/calls").read_text())

        hang.touch()
        # No client waits as long as the deadline.
        for _ in range(8):
            self.assertRaises(openai.APIError, self.ask, "card", timeout=5)
        advice = "PCIe ACS or the IOMMU can block sums between cards: turn them off, or set NCCL_P2P_DISABLE=1"
        until(lambda: f"a sum over NCCL did not return within engine.card_timeout_s; {advice}" in self.cluster.log())
        until(lambda: "checking sums over NCCL" in self.cluster.worker("card", "loading")["detail"])
        until(lambda: f"sums over NCCL between 2 cards did not finish within 20 s; {advice}" in self.cluster.log())
        hang.unlink()
        self.cluster.worker("card", "ready")
        self.assertEqual(self.ask("card"), self.ask("cpu"))

    def test_after_a_graph_hangs_before_any_weight_is_read_the_next_start_serves_without_graphs(self):
        hang = self.folder / "hang"
        self.passes(*small(), "--split", "2", FAKE_CARDS=TWO_CARDS)
        hang.touch()
        self.deploy("--split", "2", FAKE_CARDS=TWO_CARDS, FAKE_HANG_GRAPHS=str(hang), IZAR_CARD_TIMEOUT_S="20")
        worker = self.cluster.worker("card", "ready")
        self.assertRegex(worker["detail"], "plain launches replace graphs, because the worker hung with them")
        self.assertIn("trying a graph with sums between 2 cards did not finish within 20 s", self.cluster.log())
        self.assertEqual(self.ask("card"), self.ask("cpu"))

    def test_ngram_tables_may_load_for_longer_than_the_deadline_of_a_card(self):
        model, hold = "deepseek-v4.1-fp4", self.folder / "hold"
        # Compiles the kernels, so that no other step comes near the deadline.
        self.passes(*small(model), "--split", "2", FAKE_CARDS=TWO_CARDS)
        hold.touch()
        variables = {"FAKE_CARDS": TWO_CARDS, "IZAR_NGRAM_HOLD": str(hold), "IZAR_CARD_TIMEOUT_S": "20"}
        self.cluster = self.enterContext(dev("--model", "echo", **variables))
        self.cluster.izar("models", "import", GOLDEN / model, "--name", "card", "--encrypt")
        self.cluster.izar("models", "deploy", "card", *SMALL, "--device", "cuda:0", "--split", "2")
        until(lambda: "loading the n-gram tables" in self.cluster.worker("card", "loading")["detail"])
        pid = self.cluster.worker("card", "loading")["pid"]
        time.sleep(25)
        hold.unlink()
        worker = self.cluster.worker("card", "ready", "backoff")
        self.assertEqual((worker["state"], worker["pid"], worker["detail"]), ("ready", pid, ""))

    def test_an_operator_can_turn_graphs_off(self):
        self.assertEqual(self.deploy(IZAR_CARD_GRAPHS="0")["detail"], "")
        self.assertEqual(self.ask("card"), self.ask("cpu"))
        self.assertNotRegex((self.cluster.folder / "report/calls").read_text(), "record|graph")


class Probes(Case):
    def check_sound_card(self, card, **variables):
        """Returns the PTX of all kernels."""
        said = self.passes("--cache-type", "bf16", simulate=("--report", self.folder), FAKE_CARDS=card, **variables)
        print(f"\n{said}")
        self.assertRegex(said, f"{card.split(':')[0]}.*driver for CUDA 12.9, NVRTC 12.9, NCCL 2")
        products = (f"products in {encoding}" for encoding in ("bf16", "FP4", "AWQ"))
        for what in (*products, "a graph", "latent attention", "the experts", "sampling"):
            self.assertRegex(said, rf"\d s  cuda:0: checking {what}")
        return [file.read_text() for file in self.folder.glob("*.ptx")]

    def test_a_sound_a100_passes_with_timings(self):
        self.assertFalse(any("wgmma.mma_async" in module for module in self.check_sound_card("A100:80:81920")))

    def test_a_sound_h200_passes_with_wgmma(self):
        compiled = self.check_sound_card("H200:90:81920")
        modules = [module for module in compiled if "wgmma.mma_async" in module]
        names = {re.search(r"\.entry (\w+)_", module)[1] for module in modules}
        self.assertEqual(names, {"matmul", "flash_attend"})
        for instruction in ("cp.async.bulk.tensor", "cp.async.mbarrier", "ld.shared::cluster"):
            self.assertIn(instruction, "".join(compiled))

    def test_each_kernel_of_a_model_is_covered_by_a_check(self):
        for family in ("qwen3", "qwen3.5", "deepseek-v3.2", "deepseek-v4", "deepseek-v4.1"):
            options = (*small(family), "--split", "2" if family == "qwen3" else "1")
            self.passes(*options, simulate=("--report", self.folder), FAKE_CARDS=TWO_CARDS)
            kernels = [line.split()[0] for line in (self.folder / "counters").read_text().splitlines()[1:]]
            self.assertIn("matmul", kernels)
            for kernel in kernels:
                with self.subTest(family=family, kernel=kernel):
                    self.fails("(the|its) check|NCCL failed", *options, FAKE_CORRUPT=kernel, FAKE_CARDS=TWO_CARDS)

    def kernel_folder(self, files):
        """Returns a folder for IZAR_KERNELS with these names and contents."""
        folder = pathlib.Path(tempfile.mkdtemp(dir=self.folder))
        for name, content in files.items():
            (folder / name).write_bytes(content)
        return str(folder)

    def falls_back_with_fault(self, file, right, wrong, message, *options):
        """Replaces a piece of a kernel's source."""
        source = (KERNEL_SOURCES / file).read_text()
        self.assertEqual(source.count(right), 1, f"{file} must have `{right}` once")
        kernels = self.kernel_folder({file: source.replace(right, wrong).encode()})
        self.fails(f"portable kernels replace the tensor cores, because {message}", *options, IZAR_KERNELS=kernels)

    def test_a_fault_of_attention_that_only_long_prompts_meet_causes_a_fall_back(self):
        faults = {
            "a split's second chunk is skipped": ("(SPLITS - 1) * CHUNK", "(SPLITS + 9) * CHUNK"),
            "earlier sums are not scaled": ("sums[v][2 * r + c] *= factor", "sums[v][2 * r + c] *= 1"),
            "late stages are not masked": ("key + STAGE_KEYS > min(key_count[0], key_count[1])", "key < 4000"),
        }
        for fault, (right, wrong) in faults.items():
            with self.subTest(fault):
                message = "the kernel flash_attend, .* in a long row"
                self.falls_back_with_fault("attention.cu", right, wrong, message, *small())

    def test_a_fault_in_either_way_to_add_a_products_splits_causes_a_fall_back(self):
        faults = {
            "the running sums of long prompts": ("split > work.first_split", "split > 1", r"output \d+ of row"),
            "the last block of short batches": ("first = 0; first < splits", "first = 1; first < splits", "K splits"),
        }
        for fault, (right, wrong, reason) in faults.items():
            with self.subTest(fault):
                message = f"the kernel matmul, with 8 rows and .*128 x 1024.*{reason}"
                self.falls_back_with_fault("matmul.cu", right, wrong, message, "--model", small_llama(2), *SMALL)

    def test_a_bad_folder_of_kernels_is_refused_with_its_fault(self):
        tiles = (KERNEL_SOURCES / "tiles.toml").read_bytes()
        for files, message in (
            ({"notes.txt": b""}, "read the kernels in .*: it has neither a .cu file nor tiles.toml"),
            ({"product.cu": b""}, "read the kernels in .*: no kernel uses a file named product.cu"),
            ({"matmul.cu": b"\xff"}, "read the kernels in .*: matmul.cu: .*UTF-8"),
            ({"tiles.toml": tiles.replace(b"warps", b"wraps", 1)}, "(?s)read tiles.toml: .*unknown field `wraps`"),
            ({"matmul.cu": b"\n#error planted"}, r"the kernel matmul cannot be used: matmul.cu\(2\).*planted"),
        ):
            with self.subTest(message):
                self.assertNotIn("panicked", self.fails(message, *small(), IZAR_KERNELS=self.kernel_folder(files)))
        self.fails("read the kernels in .*missing: No such file", IZAR_KERNELS=str(self.folder / "missing"))

    def test_no_two_variants_of_a_kernel_have_the_same_key_in_the_cache(self):
        for family, kernels in (("qwen2", "auto"), ("deepseek-v4", "auto"), ("deepseek-v3.2", "reference")):
            server = Simulated(self.enterContext(tempfile.TemporaryDirectory()))
            server.bench(
                GOLDEN / family, f"--quant f16 --kernels {kernels} --prompt 9 --tokens 2 --batch 1 --max-context 16"
            )
            # A name ends with the key, and each variant is loaded once.
            names = [re.search(r"\.entry (\w+)", file.read_text())[1] for file in server.folder.glob("*.ptx")]
            self.assertGreater(len(names), 10)
            self.assertCountEqual(names, set(names))

    def test_a_wrong_sum_is_refused(self):
        self.fails(
            "a known sum over NCCL failed: number 0 is 2.0, not 3.0",
            "--split",
            "2",
            FAKE_CARDS=TWO_CARDS,
            FAKE_CORRUPT="sums",
        )

    def test_the_trial_of_a_graph_measures_its_memory_and_notices_wrong_sums(self):
        options = (*small(), "--split", "2")
        costly = {"FAKE_CARDS": f"{GPU}:3900," * 2, "NCCL_CUMEM_ENABLE": "1"}
        self.fails(r"\d+ MiB are missing", *options, **costly)
        self.passes(*options, **costly | {"NCCL_CUMEM_ENABLE": "0"})
        said = self.fails("plain launches replace graphs", *options, FAKE_CARDS=TWO_CARDS, FAKE_CORRUPT="graphs")
        self.assertLess(said.rindex("plain launches replace graphs"), said.index("reading the weights"))

    def test_a_driver_that_does_not_start_gets_its_remedy(self):
        for code, remedy in ((802, "Fabric Manager"), (999, "nvidia-uvm"), (100, "MIG"), (803, "different versions")):
            self.fails(rf"CUDA_ERROR_\w+ \({code}\): .*{remedy}", FAKE_INIT=str(code))

    def test_a_card_that_is_too_old_is_named(self):
        self.fails("K80 has compute capability 3.7, .* at least 6.0", FAKE_CARDS="K80:37:8192")

    def test_a_card_that_nvrtc_does_not_know_is_named_with_the_remedy(self):
        blackwell = {"simulate": ("--nvrtc", "12.2"), "FAKE_CARDS": "RTX-5090:120:32768"}
        unknown = "RTX-5090 has compute capability 12.0, which NVRTC 12.2 does not know"
        self.fails(f"{unknown}: install NVRTC 12.8, the newest that the driver", **blackwell, FAKE_VERSION="12080")
        self.fails(f"{unknown}: upgrade the driver, and install the NVRTC", **blackwell, FAKE_VERSION="12020")

    def test_driver_535_works_with_its_own_nvrtc(self):
        self.fails("supports CUDA 12.2, .* CUDA 12.9: upgrade the driver, or install NVRTC 12.2", FAKE_VERSION="12020")
        self.assertIn("NVRTC 12.2", self.passes(simulate=("--nvrtc", "12.2"), FAKE_VERSION="12020"))

    def test_kernels_are_kept_between_starts_and_damaged_ones_are_compiled_again(self):
        cache = {"XDG_CACHE_HOME": str(self.folder / "cache")}
        # With these headers, none of CubeCL's kernels compiles. Those in CUDA C++ include no header.
        for header in ("cuda_fp16.h", "crt/mma.h", "cuda/barrier"):
            (self.folder / "include" / header).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / "include" / header).write_text("#error no compiler")
        without_compiler = {"simulate": ("env", f"CUDA_PATH={self.folder}"), **cache}
        self.assertNotIn("panicked", self.fails("FAILED.*no compiler", *small(), **without_compiler))
        self.passes(*small(), **cache)
        self.passes(*small(), **without_compiler)

        files = sorted(self.folder.glob("cache/izar/kernels/*/*"), key=lambda file: file.stat().st_size)
        flipped, cut, zeroed, missing = files[-1], files[-2], files[-3], files[-4]
        content = bytearray(flipped.read_bytes())
        content[len(content) // 2] ^= 1
        flipped.write_bytes(content)
        os.truncate(cut, 100)
        zeroed.write_bytes(bytes(zeroed.stat().st_size))
        missing.unlink()
        named = re.findall(r"kernel cache is damaged.*file=(\S+)", self.passes(*small(), **cache))
        self.assertCountEqual(named, map(str, (flipped, cut, zeroed)))
        self.assertNotIn("damaged", self.passes(*small(), **without_compiler))

    def test_kernels_in_cuda_cpp_come_from_the_cache_too(self):
        cache = {"XDG_CACHE_HOME": str(self.folder / "cache")}
        self.passes(*small(), **cache)
        # Marks a comment in each PTX. A file is named after its content.
        for file in list(self.folder.glob("cache/izar/kernels/*/*")):
            content = file.read_bytes().replace(b"// Generated", b"// FromCache")
            file.unlink()
            file.with_name(hashlib.sha256(content).hexdigest()).write_bytes(content)
        self.passes(*small(), simulate=("--report", self.folder), **cache)
        modules = [file.read_text() for file in self.folder.glob("*.ptx")]
        self.assertEqual({"// FromCache" in module for module in modules if ".entry matmul" in module}, {True})
