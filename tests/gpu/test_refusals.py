"""A launch that the driver refuses fails its request, and a process that fails ends without a crash."""

import os
import subprocess
import tempfile
import unittest

from cards import GOLDEN, GPU, PROGRAMS, Simulated

CARD = f"{GPU}:8192,"


def run(family, cards, **variables):
    """Returns the ended process, and for each stage the numbers and kernels of the first card's launches."""
    with tempfile.TemporaryDirectory() as folder:
        server = Simulated(folder, CARD * cards, **variables)
        line = [PROGRAMS / "examples/shared_prefix", GOLDEN / family, str(cards)]
        done = subprocess.run(line, env=server.environment, capture_output=True, text=True, timeout=1800, check=False)
        names = {file.stem: file.read_text().split(".entry ")[1].split("(")[0] for file in server.folder.glob("*.ptx")}
        stages, launches, count = {}, {}, 0
        for kind, *words in server.calls():
            if kind == "finished":
                stages[words[0]], launches = launches, {}
            elif kind in ("launch", "record", "graph"):
                count += 1
                launches[count] = kind if kind == "graph" else names[words[0]]
        return done, stages


class Refusals(unittest.TestCase):
    def refuse_each(self, family, stage, kernels="", cards=1, most=None, **variables):
        """Refuses the launches of the kernels whose names begin so, one in each run. Returns their names."""
        sound, stages = run(family, cards, **variables)
        self.assertEqual(sound.returncode, 0, sound.stderr)
        chosen = [(number, name) for number, name in stages[stage].items() if name.startswith(kernels)][:most]
        self.assertTrue(chosen, stages[stage])
        for number, name in chosen:
            with self.subTest(family=family, stage=stage, launch=number, kernel=name):
                done, _ = run(family, cards, FAKE_MISS=str(number), **variables)
                self.assertEqual((done.returncode, done.stdout), (1, sound.stdout.split(stage)[0]), done.stderr)
                self.assertRegex(done.stderr, "INVALID_VALUE|invalid argument|status 1")
        print(f"\n{family}, {stage}: {len(chosen)} launches refused")
        return " ".join(name for _, name in chosen)

    def test_each_launch_of_a_step_with_a_shared_prefix(self):
        for family in os.environ.get("FAMILIES", "llama deepseek-v3").split():
            refused = self.refuse_each(family, "launched")
            # CubeCL launches the first, and Izar itself the others.
            for kernel in ("move_blocks", "cast_input", "matmul", "flash_plan", "flash_attend"):
                self.assertIn(kernel, refused)

    def test_each_launch_of_such_a_step_in_a_graph(self):
        self.assertRegex(self.refuse_each("llama", "replayed"), "move_blocks.* graph")

    def test_a_fall_back_does_not_excuse_an_earlier_refusal_in_its_step(self):
        self.refuse_each("llama", "recorded", "move_blocks", FAKE_CORRUPT="graphs")

    def test_a_graph_that_is_refused_during_its_check_only_causes_a_fall_back(self):
        sound, stages = run("llama", 1)
        first_replay = min(number for number, name in stages["recorded"].items() if name == "graph")
        # The launch before it is the last that the graph records.
        for number in (first_replay - 1, first_replay):
            done, _ = run("llama", 1, FAKE_MISS=str(number))
            self.assertEqual((done.returncode, done.stdout), (0, sound.stdout), done.stderr)
            self.assertIn("plain launches replace graphs", done.stderr)

    def test_writes_to_windows_and_recurrent_states(self):
        for family in ("deepseek-v4.1", "qwen3.5"):
            self.refuse_each(family, "launched", ("move_blocks", "put"))

    def test_weights_that_are_stacked(self):
        self.refuse_each("deepseek-v3", "loaded", "append", most=4)

    def test_logits_that_are_joined_from_two_cards(self):
        self.refuse_each("llama", "launched", "place_columns", cards=2)


class Exits(unittest.TestCase):
    def test_no_destructor_of_a_library_runs_while_cards_may_compile(self):
        """The crash itself needs luck, so this asks the loader, which names each library that it finalizes."""
        line = [PROGRAMS / "izar-agent", "probe", "--kernels", "--device", "cuda:0", "--split", "4"]
        for variables, reason in (
            ({"IZAR_CARD_TIMEOUT_S": "1", "FAKE_HANG": __file__}, "did not finish within 1 s"),
            ({"FAKE_CORRUPT": "sums"}, "a known sum over NCCL failed"),
        ):
            with self.subTest(reason), tempfile.TemporaryDirectory() as folder:
                server = Simulated(folder, CARD * 4, XDG_CACHE_HOME=folder, LD_DEBUG="files", **variables)
                done = subprocess.run(line, env=server.environment, capture_output=True, text=True, check=False)
                self.assertEqual(done.returncode, 1, done.stdout)
                self.assertIn(reason, done.stdout)
                self.assertRegex(done.stderr, "calling init: .*libm.so")
                self.assertNotRegex(done.stderr, "calling fini: .*libm.so")
