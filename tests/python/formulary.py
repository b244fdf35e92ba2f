"""A PDF of three pages, of which only the second gets a warning: it has a comment."""

DRUGS = ("Aspirin", "Velotrin", "Insulin")


def formulary() -> bytes:
    font = "/Resources<</Font<</F<</Type/Font/Subtype/Type1/BaseFont/Helvetica>>>>>>"
    comment = "<</Type/Annot/Subtype/Text/Rect[400 690 420 710]/Contents(Halve it for children)>>"
    objects = [
        "<</Type/Catalog/Pages 2 0 R>>",
        f"<</Type/Pages/Count 3/Kids[3 0 R 5 0 R 7 0 R]/MediaBox[0 0 595 842]{font}>>",
    ]
    for drug in DRUGS:
        text = f"BT /F 12 Tf 72 700 Td (The daily dose of {drug} is 35 mg, taken with food.) Tj ET"
        notes = comment if drug == "Velotrin" else ""
        objects.append(f"<</Type/Page/Parent 2 0 R/Contents {len(objects) + 2} 0 R/Annots[{notes}]>>")
        objects.append(f"<</Length {len(text)}>>stream\n{text}\nendstream")
    body = "".join(f"{number} 0 obj\n{one}\nendobj\n" for number, one in enumerate(objects, 1))
    return f"%PDF-1.7\n{body}trailer<</Root 1 0 R>>\n%%EOF".encode()
