"""Writes `image_files/`: small images as phones, scanners and fax servers save them, and Pillow's pixels of each.

    pip install pillow tifffile imagecodecs && python tests/golden/image_files.py

Each line of `images.txt` and `scans.txt` has a file, the PPM with its pixels, and by how much a sample may differ.
"""

# mypy: disable-error-code="import-not-found"

import io
import struct
import zlib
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
    yield (
        "planes.tif",
        tiff(samples.transpose(2, 0, 1), photometric="rgb", planarconfig="separate", rowsperstrip=8),
        0,
        None,
    )
    yield "16-little.tif", tiff(deep, compression="zlib", predictor=True), 0, rgb
    yield "16-big.tif", tiff(deep, compression="zlib", byteorder=">", bigtiff=True), 0, rgb
    yield "white-is-zero.tif", tiff(255 - np.asarray(grey), photometric="miniswhite"), 0, None
    yield "4.tif", tiff(np.asarray(grey) // 16, bitspersample=4), 0, None
    yield "premultiplied.tif", tiff(np.asarray(rgba.convert("RGBa")), extrasamples=["assocalpha"]), 1, None
    thumbnailed = io.BytesIO(tiff(samples[::4, ::4], subfiletype=1))
    tifffile.imwrite(thumbnailed, samples, append="force", metadata=None, compression="zlib")
    yield "thumbnail-first.tif", thumbnailed.getvalue(), 0, rgb


def pdf(content: str, pictures: list[tuple[str, bytes]], rotate: int = 0) -> bytes:
    """A page whose unit is a dot at 300 dpi. It can draw `/P0` and so on, which are the objects from 5 on."""
    names = "".join(f"/P{index} {5 + index} 0 R" for index in range(len(pictures)))
    streams = [("", f"0.24 0 0 0.24 0 0 cm {content}".encode())]
    streams += [(f"/Subtype/Image{entries}", data) for entries, data in pictures]
    objects = [
        b"<</Type/Catalog/Pages 2 0 R>>",
        f"<</Type/Pages/Kids[3 0 R]/Count 1/MediaBox[0 0 {0.24 * WIDTH:.2f} {0.24 * HEIGHT:.2f}]>>".encode(),
        f"<</Type/Page/Parent 2 0 R/Contents 4 0 R/Rotate {rotate}/Resources<</XObject<<{names}>>>>>>".encode(),
        *(f"<<{entries}/Length {len(data)}>>stream\n".encode() + data + b"\nendstream" for entries, data in streams),
    ]
    file, places = b"%PDF-1.7\n", f"xref\n0 {len(objects) + 1}\n0000000000 65535 f \n"
    for number, body in enumerate(objects, 1):
        places += f"{len(file):010} 00000 n \n"
        file += f"{number} 0 obj\n".encode() + body + b"\nendobj\n"
    return file + f"{places}trailer<</Root 1 0 R/Size {len(objects) + 1}>>\nstartxref\n{len(file)}\n%%EOF".encode()


def entries(picture: Image.Image, coding: str) -> str:
    colours = "RGB" if picture.mode == "RGB" else "Gray"
    depth = f"/BitsPerComponent {1 if picture.mode == '1' else 8}"
    return f"/Width {picture.width}/Height {picture.height}/ColorSpace/Device{colours}{depth}/Filter/{coding}"


def deflated(picture: Image.Image, more: str = "") -> tuple[str, bytes]:
    return entries(picture, "FlateDecode") + more, zlib.compress(picture.tobytes())


def group4(page: Image.Image) -> bytes:
    file = save(page, "TIFF", compression="group4", tiffinfo={PHOTOMETRIC: 0})
    tags = Image.open(io.BytesIO(file)).tag_v2
    return file[tags[273][0] :][: tags[279][0]]


def jbig2(page: Image.Image) -> bytes:
    """The segment that describes a page, and one region in the coding of Group 4."""
    size = struct.pack(">II", *page.size) + bytes(8)
    segments = [(48, size + bytes(3)), (38, size + b"\0\1" + group4(page))]
    return b"".join(struct.pack(">IBBBI", at, kind, 0, 1, len(data)) + data for at, (kind, data) in enumerate(segments))


def scan_cases(rgb: Image.Image) -> Iterator[Case]:
    page, jpeg = rgb.convert("1"), save(rgb, "JPEG")
    whole = f"q {WIDTH} 0 0 {HEIGHT} 0 0 cm /P0 Do Q "
    fax = entries(page, f"CCITTFaxDecode/DecodeParms<</K -1/Columns {WIDTH}/Rows {HEIGHT}>>")
    yield "jpeg.pdf", pdf(whole, [(entries(rgb, "DCTDecode"), jpeg)]), LOSSY, shown(jpeg)
    yield "jpeg2000.pdf", pdf(whole, [(entries(rgb, "JPXDecode"), save(rgb, "JPEG2000"))]), 1, rgb
    yield "ccitt.pdf", pdf(whole, [(fax, group4(page))]), 1, page
    yield "jbig2.pdf", pdf(whole, [(entries(page, "JBIG2Decode"), jbig2(page))]), 1, page
    stencil = fax.replace("/ColorSpace/DeviceGray", "/ImageMask true")
    yield "stencil.pdf", pdf(whole, [(stencil, group4(page))]), 1, page
    yield "turned-page.pdf", pdf(whole, [deflated(rgb)], rotate=90), 1, rgb.rotate(-90, expand=True)
    sideways = f"0 {-HEIGHT} {WIDTH} 0 0 {HEIGHT} cm /P0 Do"
    yield "turned-picture.pdf", pdf(sideways, [deflated(rgb.rotate(90, expand=True))]), 1, rgb
    strips = "".join(f"q {WIDTH} 0 0 7 0 {14 - 7 * index} cm /P{index} Do Q " for index in range(3))
    yield "strips.pdf", pdf(strips, [deflated(rgb.crop((0, top, WIDTH, top + 7))) for top in (0, 7, 14)]), 1, rgb
    fine = rgb.resize((3 * WIDTH, 3 * HEIGHT), Image.Resampling.NEAREST)
    yield "fine.pdf", pdf(whole, [deflated(fine)]), 2, fine.resize(rgb.size, Image.Resampling.BILINEAR)

    # Copiers save the text as a mask for a coarse layer of ink, over a background.
    ink = Image.new("RGB", (2, 2), "navy")
    layers = [deflated(rgb), deflated(ink, "/SMask 7 0 R"), deflated(page)]
    yield (
        "layers.pdf",
        pdf(whole + whole.replace("P0", "P1"), layers),
        1,
        Image.composite(ink.resize(rgb.size), rgb, page),
    )
    covered = rgb.copy()
    covered.paste("black", (0, 4, WIDTH, 16))
    yield "black-bar.pdf", pdf(f"{whole} 0 5 {WIDTH} 12 re f", [deflated(rgb)]), 1, covered


def main() -> None:
    rgb = drawing()
    rgba = Image.merge("RGBA", [*rgb.split(), rgb.split()[0]])
    page = rgb.convert("1")
    images = [*web_cases(rgb, rgba), *jpeg_cases(rgb), *fax_cases(page), *tiff_cases(rgb, rgba)]
    FOLDER.mkdir(exist_ok=True)
    known: dict[bytes, str] = {}
    for index, cases in [("images.txt", images), ("scans.txt", list(scan_cases(rgb)))]:
        lines = []
        for name, file, tolerance, picture in cases:
            pixels = save((picture or shown(file)).convert("RGB"), "PPM")
            expected = known.setdefault(pixels, f"{name}.ppm")
            (FOLDER / name).write_bytes(file)
            (FOLDER / expected).write_bytes(pixels)
            lines.append(f"{name} {expected} {tolerance}\n")
        (FOLDER / index).write_text("".join(lines))

    twelve_bits = Image.fromarray(np.asarray(rgb.convert("L")).astype(np.uint16) * 16)
    for suffix in ("png", "tif"):
        twelve_bits.save(FOLDER / f"12-in-16.{suffix}")

    more_pages = [Image.new("1", page.size, "white"), page.rotate(180)]
    page.save(FOLDER / "three-pages.tif", compression="group4", save_all=True, append_images=more_pages)
    for name, coding, picture, data in [
        ("jpeg", "DCTDecode", rgb, save(rgb, "JPEG")[:-100]),
        ("ccitt", f"CCITTFaxDecode/DecodeParms<</K -1/Columns {WIDTH}/Rows {HEIGHT}>>", page, group4(page)[:100]),
        ("flate", "FlateDecode", rgb, deflated(rgb)[1][:500]),
    ]:
        cut = pdf(f"{WIDTH} 0 0 {HEIGHT} 0 0 cm /P0 Do", [(entries(picture, coding), data)])
        (FOLDER / f"cut-{name}.pdf").write_bytes(cut)


if __name__ == "__main__":
    main()
