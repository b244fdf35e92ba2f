"""This build offers every name that the release did, and the released bytes are unchanged."""

import subprocess
import unittest

import surface
from fixture import RELEASE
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
]


class Surface(unittest.TestCase):
    maxDiff = None

    def test_no_released_name_has_disappeared(self):
        released = (RELEASE / "surface.txt").read_text().splitlines()
        self.assertEqual(surface.missing(released + NEVER_OFFERED), NEVER_OFFERED, "keep a released name as an alias")

    def test_released_bytes_are_unchanged(self):
        line = ["sha256sum", "--check", "--strict", "--quiet", RELEASE / "SHA256SUMS"]
        done = subprocess.run(line, cwd=ROOT, capture_output=True, text=True)
        self.assertEqual(
            done.returncode, 0, f"restore these files, and add new ones instead:\n{done.stdout}{done.stderr}"
        )
