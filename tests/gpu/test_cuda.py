"""The CUDA path on a simulated card: what the driver is asked to do, memory, several cards, bad setups, and timings."""

import json
import pathlib
import shutil
import subprocess
import tempfile
import unittest

from cards import GOLDEN, GPU, KERNEL_SOURCES, PROGRAMS, Refused, Simulated, llama_7b, small_llama

# With so short a context, there are few kernels to compile.
SMALL = "--prompt 2 --tokens 4 --batch 1 --max-context 8"
TWO_CARDS = f"{GPU}:8192," * 2
FAULT = "ILLEGAL_ADDRESS|status 700"


class Cuda(unittest.TestCase):
    def server(self, *cards, **options):
        return Simulated(self.enterContext(tempfile.TemporaryDirectory()), *cards, **options)

    def refusal(self, server, options="", model=GOLDEN / "llama"):
        with self.assertRaises(Refused) as refused:
            server.bench(model, f"{SMALL} {options}", rounds=100)
        return str(refused.exception)

    def test_the_driver_sees_what_the_ledger_says_and_the_cache_takes_the_rest(self):
        server = self.server("A100:80:8192")
        report = server.bench(GOLDEN / "llama", "--quant f16 --ledger --prompt 16 --tokens 40 --batch 2,1")
        step, calls = report["ledger"][1], [" ".join(words) for words in server.calls()]
        self.assertEqual((step["launches"], step["syncs"], step["returned_bytes"]), (3, 1, 4))
        self.assertAlmostEqual(report["bandwidth_bytes_per_s"], 2039e9, delta=1e9)

        steps = [calls_of.split("\n")[1:-1] for calls_of in "\n".join(calls).split("graph")[-31:-1]]
        kinds = [[call.split()[0] for call in own] for own in steps]
        self.assertEqual({(own.count("launch"), own.count("read")) for own in kinds}, {(2, 1)})
        # CubeCL itself waits now and then, before it reuses the memory of earlier copies.
        self.assertLess(sum(own.count("wait") for own in kinds) / len(kinds), 1.3)
        self.assertNotIn("refused", [words[0] for words in server.calls()])
        self.assertGreater(server.peak_bytes(), 4 << 30)

    def test_a_dense_layer_decodes_with_at_most_seven_kernels(self):
        for card in ("A100:80:8192", "H200:90:8192"):
            with self.subTest(card):
                reports = [self.server(card).bench(small_llama(layers), f"{SMALL} --quant native --ledger") for layers in (2, 3)]
                fewer, more = (report["ledger"][0]["kernels"] for report in reports)
                self.assertIn(more - fewer, range(1, 8))

    def test_each_card_of_a_split_model_decodes_with_one_graph_and_one_wait(self):
        for family in ("llama", "deepseek-v3.2", "deepseek-v4", "deepseek-v4.1"):
            server = self.server(TWO_CARDS)
            server.bench(GOLDEN / family, f"{SMALL} --split 2")
            first, second = ([words for words in server.calls(card) if words[0] == "gather"] for card in (0, 1))
            self.assertGreater(len(second), 20)
            self.assertEqual(first, second)
            for card, draws in enumerate((1, 0)):
                steps = " ".join(words[0] for words in server.calls(card)).split("graph")[-4:-1]
                kinds = [[own.count(kind) for kind in ("launch", "read", "gather", "wait")] for own in steps]
                # In one of them, CubeCL may wait to reuse the memory of earlier copies.
                self.assertGreaterEqual(kinds.count([draws, draws, 0, 1]), 2, (family, kinds))

    def test_a_card_that_fails_ends_its_worker(self):
        failing = self.server(FAKE_FAULT="400")
        self.assertRegex(self.refusal(failing), FAULT)
        second_failing = self.server(TWO_CARDS, FAKE_FAULT="900")
        self.assertRegex(self.refusal(second_failing, "--split 2"), FAULT)

    def test_a_kernel_that_fails_in_the_middle_of_a_prompt_is_noticed(self):
        # Longer than `CARD_CHUNK`, so that one of its steps has no logits.
        options = "--quant f32 --prompt 2100 --tokens 1 --batch 1"
        server = self.server()
        model = shutil.copytree(GOLDEN / "llama", server.folder / "model")
        config = model / "config.json"
        config.write_text(json.dumps(json.loads(config.read_text()) | {"max_position_embeddings": 2176}))
        server.bench(model, options)
        kinds = [words[0] for words in server.calls() if words[0] in ("launch", "record", "graph", "read")]
        # Only a step without logits reads nothing, so the last prompt is the longest run of launches.
        between = " ".join(kinds).split("read")
        longest = max(reversed(range(len(between))), key=lambda at: between[at].count("launch") * ("record" not in between[at]))
        before = sum(len(own.split()) for own in between[:longest])
        with self.assertRaisesRegex(Refused, "never written"):
            self.server(FAKE_MISS=str(before + 2)).bench(model, options)

    def test_a_bad_setup_is_named_with_what_to_do(self):
        self.assertRegex(self.refusal(self.server(version=12040)), "supports CUDA 12.4, .* CUDA 12.9: upgrade the driver")
        self.assertRegex(self.refusal(self.server(CUDA_PATH="/nowhere")), "cuda_fp16.h is missing.*CUDA_PATH")
        self.assertRegex(self.refusal(self.server(), "--cache-mb 90000"), r"90000 MiB does not fit, .* leave \d+ MiB")
        self.assertRegex(self.refusal(self.server(), "--split 2"), "cuda:1: this server's last card is cuda:0")
        mixed = self.server("A100:80:8192,H100:90:8192")
        self.assertRegex(self.refusal(mixed, "--split 2"), "cuda:0 is A100.* cuda:1 is H100.*one type")
        alone = self.server(TWO_CARDS, nccl=False)
        self.assertRegex(self.refusal(alone, "--split 2"), "libnccl.so cannot be loaded.*install NCCL")

    def test_weights_that_do_not_fit_are_refused_before_loading_with_a_format_that_would(self):
        small = self.server("small:80:5700")
        said = self.refusal(small, "--quant f16", llama_7b(4, "F16"))
        self.assertRegex(said, r"\d+ MiB are missing: the weights need \d+ MiB.* would fit with --quant int8")
        self.assertLess(small.peak_bytes(), 100 << 20)
        small.bench(llama_7b(4, "F16"), f"{SMALL} --quant int8")


class KernelBench(unittest.TestCase):
    """`bench kernels`, in dry runs: the simulator would take hours for its shapes."""

    def setUp(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.server = Simulated(self.folder, FAKE_DRY="1")

    def variant(self, name, last_line):
        (self.folder / name).mkdir()
        (self.folder / name / "matmul.cu").write_text(f"{(KERNEL_SOURCES / 'matmul.cu').read_text()}{last_line}\n")
        return self.folder / name

    def bench(self, cases, *variants):
        line = [PROGRAMS / "izar-agent", "bench", "kernels", "--peak-tflops", "312", "--cases", cases, *variants]
        return subprocess.run(line, env=self.server.environment, capture_output=True, text=True, timeout=1800)

    def test_each_chosen_case_has_a_time_and_a_share_of_the_peak_for_each_variant(self):
        done = self.bench("bf16 rows=1 output,gqa rows=1x2048 keys=4096", self.variant("same", "// A comment."))
        self.assertEqual(done.returncode, 0, done.stderr)
        header, matmul, attention = done.stdout.splitlines()[-3:]
        self.assertRegex(header, r"^ +built in +same$")
        self.assertRegex(matmul, r"^bf16 rows=1 output( *\d+\.\d +\d+%m ){2}$")
        self.assertRegex(attention, r"^gqa rows=1x2048 keys=4096( *\d+\.\d +\d+%t ){2}$")

    def test_a_variant_that_does_not_compile_fails_the_command_but_the_others_are_timed(self):
        done = self.bench("bf16 rows=1 output", self.variant("broken", "#error planted"), self.variant("same", ""))
        self.assertEqual(done.returncode, 1, done.stderr)
        self.assertRegex(done.stdout, r"bf16 rows=1 output.*%m +failed .*%m \n")
        self.assertRegex(done.stderr, r"the kernel matmul cannot be used: matmul\.cu\(\d+\).*planted")

    def test_an_unknown_case_and_a_missing_folder_are_refused(self):
        for arguments, message in ((["nothing"], "no case has such a name"), (["gqa", self.folder / "missing"], "read the kernels in .*missing")):
            done = self.bench(*arguments)
            self.assertEqual(done.returncode, 1, done.stderr)
            self.assertRegex(done.stderr, message)
