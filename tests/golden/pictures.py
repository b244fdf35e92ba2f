"""Writes `pictures/`: small images as phones, scanners and fax servers save them, and Pillow's pixels of each.

    pip install pillow tifffile imagecodecs && python tests/golden/pictures.py

Each line of `index.txt` has a file, the PPM with its pixels, and by how much a sample may differ.
"""

import io
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import tifffile
from PIL import Image, ImageDraw, ImageOps

FOLDER = Path(__file__).with_suffix("")
# No multiple of a byte, a block or a tile.
WIDTH, HEIGHT = 37, 21
# JPEG and WebP leave rounding and the scaling of colours to the decoder.
LOSSY = 4
ORIENTATION, FILL_ORDER, ROWS_PER_STRIP, T4_OPTIONS, PHOTOMETRIC = 274, 266, 278, 292, 262

# A name, a file, its tolerance, and its pixels if Pillow's reading needs help.
Case = tuple[str, bytes, int, Image.Image | None]


def drawing() -> Image.Image:
    y, x = np.mgrid[:HEIGHT, :WIDTH]
    picture = Image.fromarray(np.dstack([6 * x, 11 * y, 250 - 4 * x - 3 * y]).astype(np.uint8))
    ImageDraw.Draw(picture).text((2, 4), "5 mg", fill="black")
    return picture


def save(picture: Image.Image, kind: str, **options: Any) -> bytes:
    file = io.BytesIO()
    picture.save(file, kind, **options)
    return file.getvalue()


def tiff(samples: Any, **options: Any) -> bytes:
    file = io.BytesIO()
    tifffile.imwrite(file, samples, metadata=None, software=False, **options)
    return file.getvalue()


def exif(orientation: int) -> Image.Exif:
    tags = Image.Exif()
    tags[ORIENTATION] = orientation
    return tags


def shown(file: bytes) -> Image.Image:
    picture = ImageOps.exif_transpose(Image.open(io.BytesIO(file))).convert("RGBA")
    return Image.alpha_composite(Image.new("RGBA", picture.size, "white"), picture).convert("RGB")


def old_jpeg(jpeg: bytes) -> bytes:
    start = 8 + 2 + 12 * 10 + 4
    tags = {256: WIDTH, 257: HEIGHT, 258: 8, 259: 6, 262: 6, 273: start, 277: 3, 279: len(jpeg)}
    tags |= {513: start, 514: len(jpeg)}
    entries = b"".join(struct.pack("<HHII", tag, 4 if value > 255 else 3, 1, value) for tag, value in tags.items())
    return b"II*\0" + struct.pack("<IH", 8, len(tags)) + entries + bytes(4) + jpeg


def web_cases(rgb: Image.Image, rgba: Image.Image) -> Iterator[Case]:
    grey, palette = rgb.convert("L"), rgb.quantize(16)
    for mode in ["RGB", "L", "1"]:
        yield f"{mode}.png", save(rgb.convert(mode), "PNG"), 0, None
        yield f"{mode}.bmp", save(rgb.convert(mode), "BMP"), 0, None
    yield "RGBA.png", save(rgba, "PNG"), 0, None
    yield "LA.png", save(rgba.convert("LA"), "PNG"), 0, None
    yield "palette.png", save(palette, "PNG", transparency=3), 0, None
    yield "keyed.png", save(rgb, "PNG", transparency=(0, 0, 0)), 0, None
    # Pillow clips 16 bits of grey instead of scaling them.
    yield "16.png", save(Image.fromarray(np.asarray(grey).astype(np.uint16) * 257), "PNG"), 0, grey
    for orientation in range(2, 9):
        yield f"turned-{orientation}.png", save(rgb.convert("1"), "PNG", exif=exif(orientation)), 0, None
    yield "palette.bmp", save(palette, "BMP"), 0, None
    yield "32.bmp", save(rgba, "BMP"), 0, None
    yield "palette.gif", save(palette, "GIF", transparency=3), 0, None
    yield "lossy.webp", save(rgb, "WEBP"), LOSSY, None
    yield "RGBA.webp", save(rgba, "WEBP", lossless=True), 0, None
    yield "turned.webp", save(rgb, "WEBP", lossless=True, exif=exif(6)), 0, None
    for kind in ["PNG", "GIF", "WEBP"]:
        animation = save(rgb, kind, save_all=True, append_images=[ImageOps.invert(rgb)], lossless=True)
        yield f"animated.{kind.lower()}", animation, 0, None


def jpeg_cases(rgb: Image.Image) -> Iterator[Case]:
    phone = save(rgb, "JPEG", exif=exif(6))
    yield "phone.jpg", phone, LOSSY, None
    yield "phone-with-video.jpg", phone + b"\0\0\0\x18ftypmp42" + bytes(40), LOSSY, None
    yield "stray-bytes.jpg", phone.replace(b"\xff\xdb", b"stray\xff\xdb", 1), LOSSY, None
    # Some of Samsung's phones write zeros for the range of coefficients.
    yield "odd-scan.jpg", phone.replace(b"\x03\x11\x00\x3f\x00", b"\x03\x11\x00\x00\x00"), LOSSY, None
    yield "two-pictures.jpg", save(rgb, "MPO", save_all=True, append_images=[rgb.rotate(90)]), LOSSY, None
    yield "progressive.jpg", save(rgb, "JPEG", progressive=True), LOSSY, None
    yield "restarts.jpg", save(rgb, "JPEG", subsampling=1, restart_marker_blocks=1), LOSSY, None
    yield "RGB.jpg", save(rgb, "JPEG", keep_rgb=True), LOSSY, None
    yield "L.jpg", save(rgb.convert("L"), "JPEG"), LOSSY, None
    cmyk = save(inks(rgb), "JPEG")
    yield "CMYK.jpg", cmyk, LOSSY, None
    transform = cmyk.index(b"Adobe") + 11
    yield "YCCK.jpg", cmyk[:transform] + b"\2" + cmyk[transform + 1 :], LOSSY, None


def inks(rgb: Image.Image) -> Image.Image:
    return Image.merge("CMYK", [*rgb.convert("CMYK").split()[:3], rgb.split()[1]])


def fax_cases(page: Image.Image) -> Iterator[Case]:
    for name, compression, tags in [
        ("huffman", "tiff_ccitt", {}),
        ("g3", "group3", {PHOTOMETRIC: 0}),
        ("g3-2d-reversed", "group3", {PHOTOMETRIC: 0, T4_OPTIONS: 5, FILL_ORDER: 2}),
        ("g4", "group4", {}),
        ("g4-strips", "group4", {PHOTOMETRIC: 0, ROWS_PER_STRIP: 8}),
    ]:
        yield f"{name}.tif", save(page, "TIFF", compression=compression, tiffinfo=tags), 0, None
    stretched = page.resize((WIDTH, round(HEIGHT * 204 / 98)), Image.Resampling.NEAREST)
    yield "fax-204x98.tif", save(page, "TIFF", compression="group3", dpi=(204, 98)), 0, stretched


def tiff_cases(rgb: Image.Image, rgba: Image.Image) -> Iterator[Case]:
    for name, picture in [("L", rgb.convert("L")), ("RGBA", rgba), ("CMYK", inks(rgb)), ("palette", rgb.quantize(16))]:
        yield f"{name}-lzw.tif", save(picture, "TIFF", compression="tiff_lzw"), 0, None
    for name, picture in [("RGB", rgb), ("YCbCr", rgb.convert("YCbCr")), ("L", rgb.convert("L")), ("CMYK", inks(rgb))]:
        yield f"{name}-jpeg.tif", save(picture, "TIFF", compression="jpeg", tiffinfo={ROWS_PER_STRIP: 16}), LOSSY, None
    yield "packbits.tif", save(rgb, "TIFF", compression="packbits"), 0, None
    yield "turned.tif", save(rgb, "TIFF", compression="tiff_adobe_deflate", tiffinfo={ORIENTATION: 6}), 0, None
    jpeg = save(rgb, "JPEG")
    yield "old-jpeg.tif", old_jpeg(jpeg), LOSSY, shown(jpeg)

    samples, grey = np.asarray(rgb), rgb.convert("L")
    deep = samples.astype(np.uint16) * 256 + samples // 2 + 64
    yield "subsampled-jpeg.tif", tiff(samples, compression="jpeg", subsampling=(2, 2)), LOSSY, None
    yield "tiles.tif", tiff(samples, tile=(16, 16), compression="lzw", predictor=True), 0, None
    yield "planes.tif", tiff(samples.transpose(2, 0, 1), photometric="rgb", planarconfig="separate", rowsperstrip=8), 0, None
    yield "16-little.tif", tiff(deep, compression="zlib", predictor=True), 0, rgb
    yield "16-big.tif", tiff(deep, compression="zlib", byteorder=">", bigtiff=True), 0, rgb
    yield "white-is-zero.tif", tiff(255 - np.asarray(grey), photometric="miniswhite"), 0, None
    yield "4.tif", tiff(np.asarray(grey) // 16, bitspersample=4), 0, None
    yield "premultiplied.tif", tiff(np.asarray(rgba.convert("RGBa")), extrasamples=["assocalpha"]), 1, None
    thumbnailed = io.BytesIO(tiff(samples[::4, ::4], subfiletype=1))
    tifffile.imwrite(thumbnailed, samples, append="force", metadata=None, compression="zlib")
    yield "thumbnail-first.tif", thumbnailed.getvalue(), 0, rgb


def main() -> None:
    rgb = drawing()
    rgba = Image.merge("RGBA", [*rgb.split(), rgb.split()[0]])
    FOLDER.mkdir(exist_ok=True)
    known: dict[bytes, str] = {}
    lines = []
    cases = [*web_cases(rgb, rgba), *jpeg_cases(rgb), *fax_cases(rgb.convert("1")), *tiff_cases(rgb, rgba)]
    for name, file, tolerance, picture in cases:
        pixels = save((picture or shown(file)).convert("RGB"), "PPM")
        expected = known.setdefault(pixels, f"{name}.ppm")
        (FOLDER / name).write_bytes(file)
        (FOLDER / expected).write_bytes(pixels)
        lines.append(f"{name} {expected} {tolerance}\n")
    (FOLDER / "index.txt").write_text("".join(lines))

    pages = save(rgb.convert("1"), "TIFF", compression="group4", save_all=True, append_images=[rgb.convert("1").rotate(180)] * 2)
    (FOLDER / "three-pages.tif").write_bytes(pages)


if __name__ == "__main__":
    main()
