"""Compiles the kernels for A100 and H200, and prints the registers, spills and shared memory of each.

    tests/gpu/run registers

The engine runs every family and format on a simulated card, so these are the very kernels that it would launch, Burn's
among them. The probe adds the tiles of large batches.
Kernels that differ only in their sizes share a line, with the largest figures. Fails if one has too many
registers for its threads, or spills. A kernel for tensor cores may spill outside of its main loop.
"""

import collections
import concurrent.futures
import re
import subprocess
import sys
import tempfile

from cards import GOLDEN, NVIDIA, PROGRAMS, WORK, Simulated, llama_7b

REGISTERS_PER_BLOCK = 65536
NVDISASM = WORK / "nvdisasm/nvidia/cu13/bin/nvdisasm"
SMALL = "--prompt 27 --tokens 2 --batch 1 --max-context 32"


def runs():
    yield llama_7b(1, "BF16"), "--quant native --cache-type bf16 --prompt 64 --tokens 2 --batch 1 --max-context 96"
    for quant in ("f16", "int8", "int4"):
        yield GOLDEN / "qwen2", f"--quant {quant} {SMALL}"
    yield GOLDEN / "qwen3-moe", f"--quant f32 --cache-type f32 --temperature 1 {SMALL}"
    for name in ("deepseek-v2", "deepseek-v3.2-fp8", "deepseek-v4-fp4", "deepseek-v4.1-fp4"):
        yield GOLDEN / name, f"--quant native {SMALL}"


def spills_only_outside_main_loop(cubin):
    """The main loop is the shortest one that uses the tensor cores."""
    code = subprocess.run([NVDISASM, "-c", cubin], check=True, capture_output=True, text=True).stdout
    loops = [code[code.index(f"\n{jump[1]}:") : jump.end()] for jump in re.finditer(r"BRA.*\((\.L_x_\d+)\)", code)]
    main_loop = min((loop for loop in loops if "MMA" in loop), key=len, default=None)
    return main_loop is not None and not re.search(r"\b(LDL|STL)\b", main_loop)


def figures(arch):
    """Returns for each kernel's name its variants: registers, bytes spilled, bytes of shared memory, and if it is sound."""
    kernels = collections.defaultdict(list)
    with tempfile.TemporaryDirectory() as folder:
        server = Simulated(folder, f"card:{arch}:81920")
        for model, options in runs():
            server.bench(model, options)
        probe = [PROGRAMS / "izar-agent", "probe", "--kernels", "--device", "cuda:0"]
        subprocess.run(probe, env=server.environment, check=True, stdout=subprocess.DEVNULL)
        launches = {words[1]: words[2:] for words in server.calls() if words[0] == "launch"}
        texts = {(server.folder / f"{module}.ptx").read_text(): launch for module, launch in launches.items()}
        for text, (threads, shared) in texts.items():
            (server.folder / "one.ptx").write_text(text)
            cubin = server.folder / "one.cubin"
            target = re.search(r"\.target (\w+)", text)[1]
            line = [NVIDIA / "cuda_nvcc/bin/ptxas", "-v", f"-arch={target}", "-o", cubin, server.folder / "one.ptx"]
            said = subprocess.run(line, check=True, capture_output=True, text=True).stderr
            total = lambda pattern: sum(map(int, re.findall(pattern, said)))
            name = re.search(r"\.entry (\w+?)_(?:[a-z]_|entry|[0-9a-f]{8})", text)[1]
            shared = int(shared) + total(r"(\d+) bytes smem")
            registers, spilled = total(r"Used (\d+) registers"), total(r"(\d+) bytes spill")
            is_sound = registers * int(threads) <= REGISTERS_PER_BLOCK and (not spilled or spills_only_outside_main_loop(cubin))
            kernels[name].append((registers, spilled, shared, is_sound))
    return kernels


def main():
    llama_7b(1, "BF16")
    wrong = []
    with concurrent.futures.ThreadPoolExecutor() as pool:
        for arch, kernels in zip((80, 90), pool.map(figures, (80, 90))):
            print(f"\n{f'sm_{arch}':<28}variants  registers  spilled  shared")
            for name, variants in sorted(kernels.items()):
                registers, spilled, shared, _ = map(max, zip(*variants))
                print(f"{name:<28}{len(variants):>8}{registers:>11}{spilled:>9}{shared:>8}")
                if not all(is_sound for *_, is_sound in variants):
                    wrong.append(f"{name} on sm_{arch}")
    if wrong:
        sys.exit(f"these kernels spill or cannot be launched: {', '.join(wrong)}")


main()
