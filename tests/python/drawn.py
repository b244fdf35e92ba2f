"""Pictures for the tiny model with vision, and the messages that show them."""

import base64
import random
import struct
import zlib
from pathlib import Path
from typing import Any

TINY = Path(__file__).resolve().parents[1] / "golden/idefics3"


def png(width: int, height: int, pixels: bytes, bits: int = 8, colours: int = 2) -> bytes:
    """An uncompressed file, so that its size follows from its shape."""

    def chunk(kind: bytes, data: bytes) -> bytes:
        return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))

    rows = b"".join(b"\0" + pixels[at : at + 3 * width] for at in range(0, len(pixels), 3 * width))
    header = chunk(b"IHDR", struct.pack(">IIBBBBB", width, height, bits, colours, 0, 0, 0))
    return b"\x89PNG\r\n\x1a\n" + header + chunk(b"IDAT", zlib.compress(rows, 0)) + chunk(b"IEND", b"")


def gradient(width: int, height: int) -> bytes:
    """The picture of tests/golden/pictures.py."""
    points = ((x, y, colour) for y in range(height) for x in range(width) for colour in range(3))
    values = (x * (3 + 2 * c) + y * (7 - c) + x * y // 5 + width + 40 * c for x, y, c in points)
    return png(width, height, bytes(value % 256 for value in values))


def noise(seed: int, width: int = 40, height: int = 30) -> bytes:
    return png(width, height, random.Random(seed).randbytes(3 * width * height))


def url(file: bytes) -> str:
    return f"data:image/png;base64,{base64.b64encode(file).decode()}"


def user(*parts: str | bytes, dialect: str = "chat") -> dict[str, Any]:
    """A message of texts and images in the dialect `chat`, `responses` or `anthropic`."""

    def write(part: str | bytes) -> dict[str, Any]:
        if isinstance(part, str):
            return {"type": "input_text" if dialect == "responses" else "text", "text": part}
        source = {"type": "base64", "media_type": "image/jpeg", "data": base64.b64encode(part).decode()}
        forms: dict[str, dict[str, Any]] = {
            "chat": {"type": "image_url", "image_url": {"url": url(part), "detail": "high"}},
            "responses": {"type": "input_image", "image_url": url(part), "detail": "auto"},
            "anthropic": {"type": "image", "source": source},
        }
        return forms[dialect]

    return {"role": "user", "content": [write(part) for part in parts]}
