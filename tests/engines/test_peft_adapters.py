"""An adapter that the real PEFT has trained for SmolLM2 gives PEFT's results, also on a split model."""

import json
import os
import subprocess
from pathlib import Path

import numpy as np
from lora import scores
from test_adapters import Adapters

HERE = Path(__file__).parent


class Peft(Adapters):
    def test_the_scores_are_those_of_peft_and_a_stream_survives_its_worker(self):
        base, folder = Path(os.environ["MODELS"]) / "smollm2", self.folder / "adapter"
        python = subprocess.check_output([HERE / "install-peft"], text=True).strip()
        # Isolated, because this folder has modules with common names.
        texts = json.loads(subprocess.check_output([python, "-I", HERE / "train_adapter.py", base, folder]))
        for split in (1, 2):
            name = f"split-{split}"
            self.deploy(base, name, f"--split {split}")
            adapter = self.add(folder, name)
            for text in texts:
                moved = np.abs(np.subtract(text["adapted"], text["base"])).mean()
                error = np.abs(scores(self.api, adapter, text["tokens"]) - text["adapted"]).max()
                print(f"{name}: the adapter moves scores by a mean of {moved:.2f}; the largest error is {error:.4f}")
                self.assertGreater(moved, 0.5)
                self.assertLess(error, 0.01)
        self.check_stream(adapter, name, 40)
        metrics = self.izar("metrics")["metrics"]
        self.assertGreaterEqual(sum(one["value"] for one in metrics if "placed_again" in one["name"]), 2)
