"""Scans with the real SmolVLM that `izar dev --vision` serves. `.ci/run clients/vision` runs this."""

import re
import subprocess

from cluster import IZAR, Cluster, until
from test_knowledge import EXAMPLES, add, found

HIDDEN_NUMBER = "BT 3 Tr /F 9 Tf 20 270 Td (ID 20270104-0042) Tj ET"
WATERMARK = "0.75 g " + " ".join(
    f"BT /F 10 Tf 0.9 0.42 -0.42 0.9 {x} {y} Tm (INTERNAL 004217 2027-01-04 09:30) Tj ET"
    for x in (15, 205, 395)
    for y in (10, 100, 190)
)


def referral_with(text):
    """The scanned example, with text drawn on it. The reader finds the objects without their outdated index."""
    page = f"q 595.44 0 0 288 0 0 cm /image Do Q {text}"
    stream = f"/Length {len(page)}\n>>stream\n{page}\nendstream".encode()
    scan = (EXAMPLES / "referral.pdf").read_bytes()
    file, count = re.subn(rb"/Length 47\s*>>stream.*?endstream", stream, scan, flags=re.S)
    assert count == 1
    return file.replace(b"/ProcSet", b"/Font<</F<</Subtype/Type1/BaseFont/Helvetica>>>>/ProcSet")


class RealScans(Cluster):
    OPTIONS = "--vision"

    def run_izar(self, *words):
        return subprocess.check_output([IZAR, *map(str, words), "--ready-file", self.file], text=True)

    def client_with_vision(self):
        client = self.openai(max_retries=5)
        until(lambda: any(one.id == "smolvlm-256m" and one.ready for one in client.models.list()), 900)
        return client

    def test_a_scan_with_useless_text_is_read_and_a_typed_file_is_not(self):
        client = self.client_with_vision()
        store = client.vector_stores.create(extra_body={"vision_model": "smolvlm-256m"})
        self.addCleanup(client.vector_stores.delete, store.id)

        def passages(file):
            return client.vector_stores.files.content(add(client, store, file).id, vector_store_id=store.id).data

        for name, text in (("tracked.pdf", HIDDEN_NUMBER), ("marked.pdf", WATERMARK)):
            read = [one.text for one in passages((name, referral_with(text))) if hasattr(one, "read_by")]
            self.assertIn("penicillin", " ".join(read).lower(), name)
        self.assertEqual([hasattr(one, "read_by") for one in passages(EXAMPLES / "pharmacy.pdf")], [False, False])

    def test_a_scan_is_found_by_a_word_in_its_picture_until_it_is_removed(self):
        client = self.client_with_vision()
        self.run_izar("knowledge", "create", "post", "--vision-model", "smolvlm-256m")
        self.run_izar("knowledge", "add", "post", EXAMPLES / "referral.pdf", EXAMPLES / "pharmacy.pdf")
        (store,) = client.vector_stores.list()
        self.assertNotIn(b"penicillin", (EXAMPLES / "referral.pdf").read_bytes())
        self.assertEqual(found(client, store, "penicillin"), ["referral.pdf"])
        shown = self.run_izar("knowledge", "search", "post", "penicillin")
        self.assertIn("referral.pdf, page 1, read by smolvlm-256m", shown)

        self.run_izar("knowledge", "remove", "post", "referral.pdf", "--yes")
        self.assertEqual(found(client, store, "penicillin"), [])
        self.assertNotIn("referral", self.run_izar("knowledge", "search", "post", "penicillin"))
