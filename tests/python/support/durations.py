"""How long each test file takes. The slowest begin first, so that no worker is left with one of them at the end.

`python tests/python/support/durations.py build/cpython-311/pytest.xml` records that report's files in durations.json.
"""

from __future__ import annotations

import json
import sys
import xml.etree.ElementTree as ET
from collections import Counter
from pathlib import Path

FILE = Path(__file__).with_suffix(".json")


def recorded() -> dict[str, int]:
    """Seconds by the stem of the file."""
    return json.loads(FILE.read_text())


def record(report: Path) -> None:
    measured: Counter[str] = Counter()
    for case in ET.parse(report).iter("testcase"):
        measured[Path(case.attrib["file"]).stem] += float(case.attrib["time"])
    seconds = recorded() | {stem: round(total) for stem, total in measured.items()}
    present = {file.stem for file in FILE.parents[1].rglob("test_*.py")}
    kept = {stem: seconds[stem] for stem in sorted(seconds) if stem in present}
    FILE.write_text(json.dumps(kept, indent=0) + "\n")


if __name__ == "__main__":
    record(Path(sys.argv[1]))
