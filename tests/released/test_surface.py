"""This build offers the last release's names, less those that the changelog removes. Released bytes are unchanged."""

import re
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
]


def without_removed(names, changelog):
    """Leaves out what the first column of the newest section's table "Removed" names, with its flags and labels."""
    newest = changelog.split("\n## ")[1]
    table = newest.partition("\n**Removed**\n")[2].partition("\n**")[0]
    removed = re.findall(r"`(.+?)`", "".join(re.findall(r"(?m)^\|(.*?)\|", table)))
    # A name begins with its kind.
    return [name for name in names if not any(f"{name.partition(' ')[2]} ".startswith(f"{one} ") for one in removed)]


class Surface(unittest.TestCase):
    maxDiff = None

    def test_no_name_has_disappeared_without_notice(self):
        *_, last_release = RELEASES.values()
        released = (last_release / "surface.txt").read_text().splitlines()
        promised = without_removed(released, (ROOT / "CHANGELOG.md").read_text())
        advice = 'keep the name, or give its replacement under "Removed" in CHANGELOG.md'
        self.assertEqual(surface.missing(promised + NEVER_OFFERED), NEVER_OFFERED, advice)

    def test_only_the_newest_removals_are_excused(self):
        changelog = "# Changelog\n## 2\n**Removed**\n| `izar a` | `izar b` |\n## 1\n**Removed**\n| `izar c` | |\n"
        kept = ["command izar ab", "command izar b", "command izar c"]
        self.assertEqual(without_removed(["command izar a", "command izar a --all", *kept], changelog), kept)

    def test_released_bytes_are_unchanged(self):
        line = ["sha256sum", "--check", "--strict", "--quiet", *(folder / "SHA256SUMS" for folder in RELEASES.values())]
        done = subprocess.run(line, cwd=ROOT, capture_output=True, text=True)
        self.assertEqual(
            done.returncode, 0, f"restore these files, and add new ones instead:\n{done.stdout}{done.stderr}"
        )
