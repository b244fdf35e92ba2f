"""What all steps of one run share: the options, the folders, the weights and the clusters."""

import argparse
import os
import threading
from pathlib import Path

from kit import cuda
from kit.cells import Cell
from kit.cluster import Cluster
from kit.processes import Deadline, Failure, Line, Process, output_of
from kit.shapes import Model
from kit.weights import WeightStore

# A cell with more prompt tokens than this takes seconds for each round.
MAX_QUICK_CELL_TOKENS = 20_000


class Context:
    def __init__(self, options: argparse.Namespace, scratch: Path) -> None:
        self.options = options
        self.scratch = scratch
        self.logs = scratch / "logs"
        self.device = f"cuda:{options.gpu}"
        self.agent: Path = options.programs / "izar-agent"
        self.baseline: Path = options.baseline or options.programs / "izar-agent-baseline"
        self.engines: list[str] = options.engines or self.present_engines()
        self.weights = WeightStore(options.weights, self.needed_models())

        self.environment = os.environ | {"CUDA_DEVICE_ORDER": "PCI_BUS_ID"}
        self.izar_environment = self.environment | cuda.izar_environment(scratch / "lib")
        self.izar_environment["IZAR_CARD_TIMEOUT_S"] = str(options.stage_timeout)
        self.python_environment = self.environment | {"CUDA_VISIBLE_DEVICES": str(options.gpu), "PYTHONUNBUFFERED": "1"}

        self.clusters: dict[str, Cluster] = {}
        self.cluster_lock = threading.Lock()

    def present_engines(self) -> list[str]:
        engines = ["izar", "baseline"] if self.baseline.exists() else ["izar"]
        return [*engines, "vllm", "vllm-invariant"] if self.has_package("vllm") else engines

    def has_package(self, name: str) -> bool:
        try:
            output_of(self.options.python, "-P", "-c", f"import importlib.util as u; assert u.find_spec('{name}')")
        except Failure:
            return False
        return True

    def needed_models(self) -> list[Model]:
        options = self.options
        of_step = {
            "load": [options.load_model],
            "features": [options.feature_model],
            "accuracy": options.accuracy_models,
            "speed": options.models,
            "profile": options.models,
        }
        return list(dict.fromkeys(model for step in of_step if step in options.steps for model in of_step[step]))

    def profile_cells(self) -> list[Cell]:
        return self.options.profile_cells or [cell for cell in self.options.cells if is_quick(cell)]

    def rounds(self, cell: Cell) -> int:
        return self.options.rounds or (3 if is_quick(cell) else 1)

    def start_izar(self, name: str, line: Line, stdout: Path | None = None, **variables: str) -> Process:
        return Process(line, self.logs / f"{name}.log", self.izar_environment | variables, stdout)

    def start_python(self, name: str, module: str, *arguments: str | Path, **variables: str) -> Process:
        line = [self.options.python, "-P", "-m", module, *arguments]
        return Process(line, self.logs / f"{name}.log", self.python_environment | variables)

    def cluster(self, name: str, deadline: Deadline, *options: str | Path) -> Cluster:
        """Returns the cluster of this name, which starts at the first call. Without options, it serves only `echo`."""
        with self.cluster_lock:
            if name not in self.clusters:
                folder = self.scratch / name
                izar = self.options.programs / "izar"
                line = [izar, "dev", "--dir", folder, "--api-port", "0", "--embeddings", "false"]
                process = self.start_izar(f"cluster-{name}", [*line, *(options or ("--model", "echo"))])
                (self.logs / f"cluster-{name}").symlink_to(folder / "logs")
                self.clusters[name] = Cluster(izar, folder, process)
        self.clusters[name].wait_until_ready(deadline)
        return self.clusters[name]


def is_quick(cell: Cell) -> bool:
    return cell.prompt * max(cell.streams, 1) <= MAX_QUICK_CELL_TOKENS
