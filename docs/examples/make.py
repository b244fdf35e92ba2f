"""Makes the examples that are not plain text. Needs `pip install python-docx reportlab`, and espeak-ng and lame."""

import pathlib
import subprocess

import docx
from reportlab.pdfgen.canvas import Canvas

HERE = pathlib.Path(__file__).parent
ROUND = """Good morning. This is the report from the night shift. The patient in room twelve slept well and had no fever.
She may go home on Friday if her blood pressure stays low. The man in room fifteen had pain in his chest after midnight.
We called the doctor, who ordered another test for this morning. His daughter will visit in the afternoon.
Two new patients arrived before six. Both are waiting for a bed near the window. The elevator is still out of order,
so please use the stairs. We are running out of clean towels, and the kitchen has asked for the lunch orders by ten.
Remember to wash your hands before you enter a room. The meeting about the new schedule has been moved to next week.
Thank you all for your help, and have a good day."""

pdf = Canvas(str(HERE / "pharmacy.pdf"), invariant=True)
for lines in (["Pharmacy notes", "The pharmacy closes at 20:00."], ["Velotrin", "The daily dose of Velotrin is 35 mg, taken with food."]):
    for at, line in enumerate(lines):
        pdf.drawString(72, 760 - 24 * at, line)
    pdf.showPage()
pdf.save()

scan = Canvas(str(HERE / "scan.pdf"), invariant=True)
scan.rect(72, 600, 400, 160, fill=True)
scan.save()

letter = docx.Document()
letter.add_heading("Discharge letter", 1)
letter.add_heading("Allergies", 2)
letter.add_paragraph("Mr Halvorsen is allergic to latex & kiwi. Keep his INR < 3.")
line = letter.add_paragraph("Take 5")
line.runs[0].element.append(docx.oxml.OxmlElement("w:noBreakHyphen"))
line.add_run("10 mg while platelets are above 50 x 10")
line.add_run("9").font.superscript = True
table = letter.add_table(1, 2)
table.cell(0, 0).text, table.cell(0, 1).text = "Next visit", "9 March"
letter.save(HERE / "discharge-4711.docx")

speech = subprocess.run(["espeak-ng", "-v", "en-us", "-s", "138", "--stdout", " ".join(ROUND.split())], capture_output=True, check=True)
subprocess.run(["lame", "--quiet", "-b", "24", "--resample", "16", "-", HERE / "night-report.mp3"], input=speech.stdout, check=True)
