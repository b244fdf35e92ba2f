"""Asks a daemon for the JSON schemas that are derived from its types."""

import json
import subprocess
from pathlib import Path
from typing import Any

Schema = dict[str, Any]


def printed_by(programs: Path, daemon: str) -> dict[str, Schema]:
    """The schema of its `settings`. The controller adds `admin`, the admin API's part of /openapi.json."""
    return dict(json.loads(subprocess.check_output([programs / f"izar-{daemon}", "--print-schemas"])))
