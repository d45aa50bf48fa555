"""`make studies`: the measurements and random searches that are too long for `make soak`. All of them take a day.

    python -m benchmarks.studies [scenarios] [launches] [fuzz] [torch] [margin] [links] [fleet] [rehearsal]

Without a name, it runs all. The report goes to build/studies/, in the form of the soak's. The exit status is 0 only
if each study ran something and nothing failed.
"""

import argparse
import csv
import sys
import time
from collections.abc import Callable
from pathlib import Path

from tools.soak import RANDOM_LAUNCHES, RANDOM_SCENARIOS, ROOT, Part, Row, call, cpp, rows_of, run, run_parts

REHEARSAL_LIMIT_S = 24 * 3600
MARGIN_SEEDS = 5
FUZZ_S = 30 * 60


def scenarios(folder: Path) -> Part:
    """Runs 10^8 events and 30,000 random schedules in the virtual cluster."""
    return cpp(folder, RANDOM_SCENARIOS)


def launches(folder: Path) -> Part:
    """Runs random scenarios of a launch, both simulated and with real processes, and random faults of its data."""
    xml = folder / "launches.xml"
    status = call(sys.executable, "-m", "pytest", "-n", "2", "-k", RANDOM_LAUNCHES, f"--junitxml={xml}")
    return Part("launches", rows_of(xml), status)


def margin(folder: Path, seeds: int = MARGIN_SEEDS, *options: str) -> Part:
    """`diloco demo --margin-seeds`: fails if the margin over training alone is too small for its spread."""
    words = ["diloco", "demo", "--margin-seeds", str(seeds), *options]
    status, row, values = run(*words, file=folder / "margin.json", more=("--plain",))
    row.measured = {name: f"{values[name]:.4g}" for name in ("margin", "spread", "ratio") if name in values}
    return Part("margin", [row], status)


def links(folder: Path, *options: str) -> Part:
    """`benchmarks/python/link_throughput.py`: long links, with and without loss, over 1, 4 and 16 lanes."""
    status, whole, cells = run("benchmarks/python/link_throughput.py", *options, file=folder / "links.json")
    rows = []
    for found in cells:
        cell = found["cell"]
        link = f"{cell['round_trip_ms']:g} ms, {cell['mbit']:g} Mbit/s, {cell['loss_percent']:g} % loss"
        measured = {name: f"{found[name]:.4g}" for name in found if name not in ("cell", "never_blocked")}
        result = "passed" if found["never_blocked"] else "training was blocked"
        rows.append(Row(f"{link}, lanes {cell['lanes']}", whole.seconds / len(cells), result, measured))
    return Part("links", rows, status)


def fleet(folder: Path) -> Part:
    """`diloco bench fleet`: up to 200 light learners against a real syncer; fails if a goal is missed."""
    status, whole, values = run("diloco", "bench", "fleet", file=folder / "fleet.json")
    rows = [
        Row(
            f"diloco bench fleet: {row['name']}",
            whole.seconds,
            "passed" if row["reached"] else "missed its goal",
            {
                row["unit"]: f"{row['value']:.4g}",
                "ratio": f"{row['ratio']:.3g}",
                "goal": f"{row['op']} {row['goal']:g}",
            },
        )
        for row in values.get("results", [])
    ]
    for cell in values.get("cells", []):
        name = f"{cell['learners']} learners, {cell['parameters'] / 1e6:.3g} M parameters"
        numbers = {key: f"{value:.4g}" for key, value in cell.items() if isinstance(value, float)}
        measured = numbers or {"needs_bytes": str(cell["needed_bytes"])}
        for key in ("answer_s", "adopt_s", "merged_share"):
            measured |= {f"{key} {which}": f"{value:.3g}" for which, value in cell.get(key, {}).items()}
        rows.append(Row(name, 0.0, "passed" if numbers else "skipped: too little memory", measured))
    return Part("fleet", rows, status)


def fuzz(folder: Path, *names: str) -> Part:
    """`tools/fuzz.sh`: the named fuzzers, or all, side by side, each for half an hour of CPU time."""
    table = ROOT / "build" / "fuzz" / "results.tsv"
    table.unlink(missing_ok=True)
    status = call("env", "JOBS=0", "tools/fuzz.sh", str(FUZZ_S), *names, soak=False)
    found = csv.DictReader(table.read_text().splitlines() if table.exists() else [], delimiter="\t")
    rows = [Row(f"fuzz_{one.pop('name')}", float(one.pop("seconds")), one.pop("outcome"), one) for one in found]
    return Part("fuzz", sorted(rows, key=lambda row: row.name), status)


def other_torch(folder: Path) -> Part:
    """`tools/check_torch.sh`: the oldest torch that the package admits, and the newest that pip can install."""
    rows, worst = [], 0
    for which in ("oldest", "newest"):
        began, command = time.monotonic(), ("tools/check_torch.sh", which)
        status = call(*command, "install", soak=False)
        found = ROOT.glob(f"build/torch-{which}/venv/lib/*/site-packages/torch-*.dist-info")
        measured = dict(one.stem.split("-", 1) for one in found)
        status = status or call(*command, "test", soak=False)
        result = f"exit status {status}" if status else "passed"
        rows.append(Row(" ".join(command), time.monotonic() - began, result, measured))
        worst = worst or status
    return Part("torch", rows, worst)


def rehearsal(folder: Path) -> Part:
    """Runs the dress rehearsal for 8 B parameters, with short and with long steps side by side."""
    xml, sizes = folder / "rehearsal.xml", ["env", "REHEARSAL_BILLIONS=8", "REHEARSAL_STEPS_S=2 90"]
    words = ["-m", "pytest", "-n", "2", f"--junitxml={xml}", "tests/python/launcher/test_rehearsal.py"]
    status = call(*sizes, sys.executable, *words, limit_s=REHEARSAL_LIMIT_S)
    return Part("rehearsal", rows_of(xml), status)


STUDIES: dict[str, Callable[..., Part]] = {
    "scenarios": scenarios,
    "launches": launches,
    "fuzz": fuzz,
    "torch": other_torch,
    "margin": margin,
    "links": links,
    "fleet": fleet,
    "rehearsal": rehearsal,
}


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.studies", description="Runs the long studies.")
    parser.add_argument("study", nargs="*", help=f"{', '.join(STUDIES)}; default: all")
    parser.add_argument("--fuzzers", nargs="+", default=[], metavar="NAME", help="of tests/fuzz; default: all")
    given = parser.parse_args(argv)
    return run_parts("studies", STUDIES, given.study, {"fuzz": given.fuzzers})


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
