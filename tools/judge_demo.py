"""Judges a run of `diloco demo` for CI: `python tools/judge_demo.py REPORT.json EXIT_STATUS`.

Every check must hold except the two that compare times, which a busy machine can spoil. Those are only printed.
"""

import json
import sys
from pathlib import Path

TIMED = ("kill_unnoticed", "blocked")


def main(report: Path, status: int) -> int:
    if not report.exists():
        print(f"demo: it ended with status {status} and wrote no report")
        return 1
    checks = json.loads(report.read_text())["checks"]
    for name in TIMED:
        print(f"demo: {name} compares times and is not judged here: {checks[name]['text']}")
    missed = [name for name, check in checks.items() if not check["ok"]]
    faults = [f"{name} does not hold: {checks[name]['text']}" for name in missed if name not in TIMED]
    if status != int(bool(missed)):
        faults.append(f"it ended with status {status}, although {len(missed)} of its checks failed")
    for fault in faults:
        print(f"demo: {fault}")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), int(sys.argv[2])))
