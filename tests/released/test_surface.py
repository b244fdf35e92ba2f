"""This build offers every name that a release did, and the released bytes are unchanged."""

import subprocess
import unittest

import surface
from fixture import RELEASES
from testbed import ROOT

# The check must report these, or it would not notice a real loss either.
NEVER_OFFERED = [
    "command izar keys forge",
    "command izar dev --colour",
    "command izar bench engine --colour",
    "setting izar-controller raft.colour",
    "api GET /v1/colours",
    "api PUT /v1/files/{}",
    "api GET /api/v1/colours",
    "api PUT /api/v1/models",
    "admin GET /v1/colours",
    "admin PUT /v1/keys",
    "metric izar_colours gauge",
    "metric izar_workers counter",
    "label izar_workers state=colourful",
    "label izar_turns_total outcome=passed_on",
    "label izar_requests_total route=/v1/colours",
    "schema api Colour",
    "schema izar-controller admin Colour",
    "schema izar-agent settings Colour",
]


class Surface(unittest.TestCase):
    maxDiff = None

    def test_no_released_name_has_disappeared(self):
        lists = [(folder / "surface.txt").read_text() for folder in RELEASES.values()]
        released = sorted(set("".join(lists).splitlines()))
        self.assertEqual(surface.missing(released + NEVER_OFFERED), NEVER_OFFERED, "keep a released name as an alias")

    def test_released_bytes_are_unchanged(self):
        line = ["sha256sum", "--check", "--strict", "--quiet", *(folder / "SHA256SUMS" for folder in RELEASES.values())]
        done = subprocess.run(line, cwd=ROOT, capture_output=True, text=True)
        self.assertEqual(
            done.returncode, 0, f"restore these files, and add new ones instead:\n{done.stdout}{done.stderr}"
        )
