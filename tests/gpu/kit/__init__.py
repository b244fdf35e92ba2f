"""Checks and measures Izar on a GPU server that has no network and no Rust. `pack` describes how it gets there.

It needs Python 3.11 with numpy, and the server's own CUDA. It uses vLLM, PyTorch and transformers if they are there.
"""
