"""Prints the arguments that select a suite of tests, one a line: `python tools/suites.py SUITE ctest|pytest`.

tests/suites.toml says what is quick and what is slow. The rest is everything else, so each test is in exactly one of
the three. The suite `all` has every test.
Further arguments name Python test files that count as quick this time.
"""

import re
import sys
from collections.abc import Sequence
from pathlib import Path

import tomli

ROOT = Path(__file__).resolve().parent.parent
SUITES = ("quick", "rest", "slow", "all")


def check_entries(file: Path, entries: Sequence[str]) -> None:
    """Each entry must name one function, so that neither a renamed test nor a new one changes its suite unnoticed."""
    functions = re.findall(r"^def (test_\w+)", file.read_text(), re.MULTILINE)
    for entry in entries:
        if (count := sum(entry.partition("[")[0] in function for function in functions)) != 1:
            raise SystemExit(
                f"suites: expected one test '{entry}' in {file.name}, got {count}; correct tests/suites.toml"
            )


def arguments(suite: str, runner: str, root: Path = ROOT, also: Sequence[str] = ()) -> list[str]:
    if suite not in SUITES:
        raise SystemExit(f"suites: expected one of {', '.join(SUITES)}, got '{suite}'")
    if suite == "all":
        return []
    lists = tomli.loads((root / "tests" / "suites.toml").read_text())
    if runner == "ctest":
        long, slow = "|".join(lists["long_cpp"]), "|".join(lists["slow"]["cpp"])
        return {
            "quick": ["--exclude-regex", f"{long}|{slow}"],
            "rest": ["--tests-regex", long, "--exclude-regex", slow],
            "slow": ["--tests-regex", slow],
        }[suite]
    files = {file.stem: file for file in sorted((root / "tests" / "python").rglob("test_*.py"))}
    quick, slow_tests = {*lists["quick_python"], *also}, lists["slow"]["python"]
    if gone := {*quick, *slow_tests} - set(files):
        raise SystemExit(f"suites: there is no test file {', '.join(sorted(gone))}; correct tests/suites.toml")
    for stem, entries in slow_tests.items():
        check_entries(files[stem], entries)
    if suite == "slow":
        return ["-m", "slow"]
    others = [file for stem, file in files.items() if (stem in quick) != (suite == "quick")]
    return ["-m", "not slow", *(f"--ignore={file.relative_to(root)}" for file in others)]


if __name__ == "__main__":
    sys.stdout.writelines(f"{word}\n" for word in arguments(sys.argv[1], sys.argv[2], also=sys.argv[3:]))
