"""Prints the arguments that select a suite of tests, one a line: `python tools/suites.py quick|rest|all ctest|pytest`.

tests/suites.toml says what is quick. The rest is everything else, so each test is in exactly one of the two.
Further arguments name Python test files that count as quick this time.
"""

import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
SUITES = ("quick", "rest", "all")


def arguments(suite: str, runner: str, root: Path = ROOT, also: Sequence[str] = ()) -> list[str]:
    if suite not in SUITES:
        raise SystemExit(f"suites: expected one of {', '.join(SUITES)}, got '{suite}'")
    if suite == "all":
        return []
    lists = tomllib.loads((root / "tests" / "suites.toml").read_text())
    if runner == "ctest":
        return ["--exclude-regex" if suite == "quick" else "--tests-regex", "|".join(lists["slow_cpp"])]
    files, quick = sorted((root / "tests" / "python").rglob("test_*.py")), {*lists["quick_python"], *also}
    if gone := quick - {file.stem for file in files}:
        raise SystemExit(f"suites: there is no test file {', '.join(sorted(gone))}; correct tests/suites.toml")
    return [f"--ignore={file.relative_to(root)}" for file in files if (file.stem in quick) != (suite == "quick")]


if __name__ == "__main__":
    sys.stdout.writelines(f"{word}\n" for word in arguments(sys.argv[1], sys.argv[2], also=sys.argv[3:]))
