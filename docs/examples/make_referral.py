"""Draws `referral.pdf`, a letter as an office scanner saves it: slightly askew, in black and white, without any text.
`referral.jpg` is the same letter as a phone saves it: on its side, with a note on how to turn it.

pip install pillow && python docs/examples/make_referral.py
"""

# mypy: disable-error-code="import-not-found"

from pathlib import Path

from PIL import Image, ImageDraw, ImageFont

LINES = [
    "Referral to Ward 7",
    "Mrs Lindqvist has had a fever for three days.",
    "She is allergic to penicillin.",
    "Please admit her on Monday.",
]

page = Image.new("L", (1654, 800), "white")
for at, line in enumerate(LINES):
    font = ImageFont.load_default(44 if at else 64)
    ImageDraw.Draw(page).text((160, 140 + 110 * at + 30 * bool(at)), line, font=font, fill="black")
scan = page.rotate(0.6, Image.Resampling.BICUBIC, fillcolor="white").convert("1", dither=Image.Dither.NONE)
scan.save(Path(__file__).with_name("referral.pdf"), resolution=200, creationDate=None, modDate=None)

ORIENTATION, TURN_RIGHT = 0x0112, 6
exif = Image.Exif()
exif[ORIENTATION] = TURN_RIGHT
page.convert("RGB").rotate(90, expand=True).save(Path(__file__).with_name("referral.jpg"), quality=50, exif=exif)
