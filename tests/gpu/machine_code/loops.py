"""Disassembles a kernel, and finds its loops."""

import re
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path

import triton  # type: ignore[import-not-found]

from .compilers import Kernel

# Triton ships NVIDIA's disassembler.
TOOLS = Path(triton.__file__).parent / "backends/nvidia/bin"
# The `mma` of 16 x 8 x 16 in f16 or bf16.
MMA = "HMMA.16816"
# Of one processor of an A100. The driver keeps some shared memory for each block.
REGISTERS = 65536
SHARED_BYTES = 164 << 10
RESERVED_BYTES = 1 << 10


@dataclass(frozen=True)
class Instruction:
    address: int
    # With its modifiers, without its predicate.
    operation: str
    operands: str


@dataclass(frozen=True)
class Loop:
    """Everything from the target of a backward branch to that branch."""

    instructions: list[Instruction]

    def __len__(self) -> int:
        return len(self.instructions)

    def count(self, operation: str) -> int:
        return sum(one.operation.startswith(operation) for one in self.instructions)

    def contains(self, other: "Loop") -> bool:
        return len(other) < len(self) and all(other.instructions[end] in self.instructions for end in (0, -1))


@dataclass(frozen=True)
class Code:
    loops: list[Loop]
    registers: int
    spilled_bytes: int
    # The blocks that fit on one processor together.
    resident: int

    def main_loops(self) -> list[Loop]:
        """The innermost loops that multiply and wait at a barrier, which is how a pipeline takes its next stage."""
        stages = [loop for loop in self.loops if loop.count("HMMA") and loop.count("BAR")]
        return [loop for loop in stages if not any(map(loop.contains, stages))]

    def main_loop(self) -> Loop:
        """The only main loop. It must have no loop inside, or its length would not be what a pass executes."""
        found = self.main_loops()
        if len(found) != 1 or any(map(found[0].contains, self.loops)):
            raise ValueError(f"expected one main loop without inner loops, among {list(map(len, self.loops))}")
        return found[0]


def disassemble(kernel: Kernel) -> Code:
    with tempfile.NamedTemporaryFile(suffix=".cubin") as file:
        file.write(kernel.cubin)
        file.flush()
        line = [str(TOOLS / "cuobjdump"), "-res-usage", "-sass", file.name]
        text = subprocess.check_output(line, text=True, env={"PATH": str(TOOLS)})
    pattern = r"/\*([0-9a-f]{4,})\*/\s+(?:@\S+ )?([\w.]+)(.*?);"
    instructions = [Instruction(int(address, 16), *rest) for address, *rest in re.findall(pattern, text)]

    # Of several branches to one place, the last closes the loop.
    ends = {
        int(one.operands.split("0x")[-1], 16): one.address for one in instructions if one.operation.startswith("BRA")
    }
    loops = [
        Loop([one for one in instructions if start <= one.address <= end]) for start, end in ends.items() if start < end
    ]

    registers, stack, shared = (int(re.findall(rf"{name}:(\d+)", text)[0]) for name in ("REG", "STACK", "SHARED"))
    by_registers = REGISTERS // (-(-registers // 8) * 8 * kernel.threads)
    by_memory = SHARED_BYTES // (shared + kernel.dynamic_shared_bytes + RESERVED_BYTES)
    # The stack also has the arrays that a kernel puts there itself.
    declared = sum(map(int, re.findall(r"__local_depot\d+\[(\d+)\]", kernel.ptx)))
    return Code(loops, registers, max(stack - declared, 0), min(by_registers, by_memory))
