"""Prints what this host lacks to confine the parser of uploads: `seccomp`, and `Landlock` if LibreOffice is installed.

It asks the kernel, because vendors add and remove features. It must run on RHEL 8's Python, before Izar is installed.
"""

import ctypes
import errno
import platform
import shutil

SECCOMP_SYSCALL = {"x86_64": 317, "aarch64": 277}
SECCOMP_SET_MODE_FILTER = 1
LANDLOCK_CREATE_RULESET_SYSCALL = 444
LANDLOCK_CREATE_RULESET_VERSION = 1


def has_seccomp(libc: ctypes.CDLL) -> bool:
    """Without a filter to read, a kernel that has filters says that the address is bad."""
    libc.syscall(SECCOMP_SYSCALL[platform.machine()], SECCOMP_SET_MODE_FILTER, 0, None)
    return ctypes.get_errno() == errno.EFAULT


def has_landlock(libc: ctypes.CDLL) -> bool:
    size = ctypes.c_size_t(0)
    version: int = libc.syscall(LANDLOCK_CREATE_RULESET_SYSCALL, None, size, LANDLOCK_CREATE_RULESET_VERSION)
    return version > 0


def main() -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if not has_seccomp(libc):
        print("seccomp")
    if (shutil.which("soffice") or shutil.which("libreoffice")) and not has_landlock(libc):
        print("Landlock")


if __name__ == "__main__":
    main()
