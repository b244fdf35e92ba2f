"""Counts the machine code of the kernels for tensor cores, beside Triton's. `__main__` describes the method."""
