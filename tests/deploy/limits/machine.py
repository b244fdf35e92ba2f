"""An emulated machine without a network card, and a root shell on its serial port."""

import shlex
import subprocess
from pathlib import Path

END = "exit status "


class Machine:
    def __init__(self, image: Path, arguments: str) -> None:
        """Boots what the script `image` has built, with these arguments for the kernel. The disk stays unchanged."""
        self.console = image / "console"
        kernel = "root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet panic=-1 mitigations=off no_timer_check"
        kernel += f" cryptomgr.notests init=/lib/systemd/systemd systemd.unit=shell.service {arguments}"
        command = "qemu-system-x86_64 -nodefaults -display none -nic none -no-reboot -m 2G -cpu qemu64,+rdrand".split()
        # While it computes, its clock counts instructions, so a busy host causes no timeouts in it.
        command += ["-machine", "q35", "-icount", "shift=0"]
        command += ["-kernel", f"{image}/kernel", "-append", kernel, "-device", "nvme,drive=disk,serial=1"]
        command += ["-drive", f"file={image}/disk,format=raw,if=none,id=disk,snapshot=on"]
        command += ["-serial", f"file:{self.console}", "-serial", "stdio"]
        self.qemu = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def read_line(self) -> str:
        assert self.qemu.stdout
        line: str = self.qemu.stdout.readline()
        assert line, f"the machine has stopped: {self.console.read_text()}"
        return line

    def sh(self, command: str) -> str:
        """Returns the output of a command, which must succeed."""
        wrapped = f"(eval {shlex.quote(command)}) </dev/null 2>&1 | cat; printf '\\n{END}%s\\n' $PIPESTATUS"
        print(wrapped, file=self.qemu.stdin, flush=True)
        output = ""
        while not (line := self.read_line()).startswith(END):
            output += line
        assert line == f"{END}0\n", f"{command}: {output}{line}"
        return output.strip()

    def stop(self) -> None:
        self.qemu.kill()
        self.qemu.communicate()
