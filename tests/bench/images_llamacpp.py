"""llama.cpp's side of images.py: prints the seconds until the first token for the messages on standard input.

    python3 tests/bench/images_llamacpp.py MODEL.gguf MMPROJ.gguf < messages.json
"""

import json
import os
import sys
import time
from importlib import import_module


def main() -> None:
    import_module("llamacpp").enter()
    threads = len(os.sched_getaffinity(0))
    handler = import_module("llama_cpp.llama_chat_format").MTMDChatHandler(sys.argv[2], verbose=False, use_gpu=False)
    options = {"n_ctx": 2048, "n_threads": threads, "n_threads_batch": threads, "flash_attn": True, "verbose": False}
    model = import_module("llama_cpp").Llama(sys.argv[1], chat_handler=handler, **options)
    # This also loads the vision layers.
    model.create_chat_completion([{"role": "user", "content": [{"type": "text", "text": "Hello"}]}], max_tokens=1)

    messages = json.load(sys.stdin)
    begun = time.perf_counter()
    model.create_chat_completion(messages, max_tokens=1, temperature=0)
    print(time.perf_counter() - begun)


if __name__ == "__main__":
    main()
