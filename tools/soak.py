"""`make soak`: what CI leaves out, tests that are larger with DILOCO_SOAK=1, the demo's margin, long links, mutations,
evidence, fuzzing, other versions of torch. The report goes to build/soak/<date>-<commit>.md, outside version control.

    tools/soak.py [gates] [cpp] [python] [margin] [links] [mutations] [evidence] [fleet] [donor] [fuzz] [chaos] [torch]
                  [rehearsal]

Without a name: all.

evidence also rewrites docs/results/evidence.md and docs/results/evidence.json. chaos
leaves chaos.txt, .json and .png beside the report; they are the source of docs/results/faults.md.

Exit status 0 only if each part ran something and nothing failed.
"""

import argparse
import csv
import datetime
import json
import os
import re
import shlex
import subprocess
import sys
import tempfile
import time
import tomllib
import xml.etree.ElementTree as ET
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from diloco._lab.chaos.invariants import LOSS_TOLERANCE
from diloco._lab.chaos.report import text as chaos_text
from diloco._lab.evidence.command import recorded_tables
from diloco._tools.report import machine, software

ROOT = Path(__file__).resolve().parent.parent
REPORTS = ROOT / "build" / "soak"
BUILD = ROOT / os.environ.get("DILOCO_BUILD_DIR", f"build/{sys.implementation.cache_tag}")
PART_LIMIT_S = 4 * 3600
REHEARSAL_LIMIT_S = 24 * 3600
MARGIN_SEEDS = 5
FUZZ_S = 30 * 60
MESSAGE_SIZE = 300
CHAOS_LIMIT_S = 600
CHAOS_AT_LEAST = {"kills": 200, "kills_of_merged_learners": 150, "kills_of_syncer_in_round": 20}


@dataclass
class Row:
    name: str
    seconds: float
    outcome: str
    measured: dict[str, str] = field(default_factory=dict)


@dataclass
class Part:
    name: str
    rows: list[Row]
    status: int
    seconds: float = 0.0

    @property
    def ok(self) -> bool:
        return self.status == 0 and any(row.outcome == "passed" for row in self.rows)


def outcome(case: ET.Element) -> str:
    for tag in ("failure", "error", "skipped"):
        element = case.find(tag)
        if element is not None:
            message = (element.get("message") or "").replace(f"{ROOT}/", "")
            return " ".join([tag, *message.split()])[:MESSAGE_SIZE]
    return "passed"


def rows_of(*files: Path) -> list[Row]:
    """The tests of JUnit files that recorded something or did not pass. Tests that differ only by a number at their
    end (`Seeds/RandomSchedule.KeepsTheInvariants/7`) are added up."""
    rows: dict[str, Row] = {}
    for case in (case for xml in files if xml.exists() for case in ET.parse(xml).getroot().iter("testcase")):
        measured = {str(p.get("name")): str(p.get("value")) for p in case.iter("property")}
        result = outcome(case)
        if result == "passed" and not measured:
            continue
        classname = re.sub(r"^tests\.python\.(\w+\.)*?(?=test_)", "", case.get("classname", ""))
        name = re.sub(r"/\d+$", "", f"{classname}::{case.get('name')}")
        row = Row(name, float(case.get("time", 0)), result, measured)
        if name in rows:
            add(rows[name], row)
        else:
            rows[name] = row
    return list(rows.values())


def add(row: Row, more: Row) -> None:
    row.seconds += more.seconds
    if row.outcome == "passed":
        row.outcome = more.outcome
    for name, value in more.measured.items():
        row.measured[name] = str(int(row.measured.get(name, 0)) + int(value))


def call(*command: str | Path, soak: bool = True, limit_s: float = PART_LIMIT_S) -> int:
    env = {**os.environ, "DILOCO_SOAK": "1"} if soak else None
    try:
        return subprocess.run([str(word) for word in command], cwd=ROOT, env=env, timeout=limit_s).returncode
    except subprocess.TimeoutExpired:
        return 124


def run(*words: str, file: Path | None = None, more: tuple[str | Path, ...] = ()) -> tuple[int, Row, Any]:
    """Runs `diloco ...` or a script. Returns its status, a row named after `words`, and its JSON `file` or {}."""
    python = [sys.executable, "-m"] if words[0] == "diloco" else [sys.executable]
    began = time.monotonic()
    status = call(*python, *words, *more, *(("--json", file) if file else ()), soak=False)
    row = Row(" ".join(words), time.monotonic() - began, f"exit status {status}" if status else "passed")
    return status, row, json.loads(file.read_text()) if file and file.exists() else {}


def gates(folder: Path) -> Part:
    """The slow gates of tests/suites.toml. As in CI, a test that lacks root or a program fails and is not skipped."""
    # A gate that calls make must not inherit the ARGS of `make soak`.
    env = ["env", "-u", "MAKEFLAGS", "-u", "ARGS", "CI=true", "MPLBACKEND=Agg"]
    rows, worst = [], 0
    for command in tomllib.loads((ROOT / "tests" / "suites.toml").read_text())["slow"]["gates"]:
        began = time.monotonic()
        status = call(*env, *shlex.split(command), soak=False)
        rows.append(Row(command, time.monotonic() - began, f"exit status {status}" if status else "passed"))
        worst = worst or status
    return Part("gates", rows, worst)


def cpp(folder: Path) -> Part:
    """All of them run, which takes little more than those with a soak size alone; a share on each core."""
    cores = os.cpu_count() or 1

    def share(index: int) -> int:
        env = ["env", f"GTEST_TOTAL_SHARDS={cores}", f"GTEST_SHARD_INDEX={index}"]
        output = f"--gtest_output=xml:{folder}/cpp-{index}.xml"
        return call(*env, BUILD / "tests/cpp/diloco_core_tests", "--gtest_brief=1", output)

    with ThreadPoolExecutor(cores) as pool:
        status = (
            call("cmake", "-S", ".", "-B", BUILD, "-DDILOCO_BUILD_TESTS=ON", soak=False)
            or call("cmake", "--build", BUILD, "--parallel", str(cores), soak=False)
            or max(pool.map(share, range(cores)), key=abs)
        )
    return Part("cpp", rows_of(*sorted(folder.glob("cpp-*.xml"))), status)


def python(folder: Path, *files: str) -> Part:
    xml = folder / "python.xml"
    status = call(sys.executable, "-m", "pytest", "-v", "-m", "soak", f"--junitxml={xml}", *files)
    return Part("python", rows_of(xml), status)


def rehearsal(folder: Path) -> Part:
    """Runs the dress rehearsal for 8 B parameters, with short and with long steps side by side."""
    xml, sizes = folder / "rehearsal.xml", ["env", "REHEARSAL_BILLIONS=8", "REHEARSAL_STEPS_S=2 90"]
    words = ["-m", "pytest", "-n", "2", f"--junitxml={xml}", "tests/python/launcher/test_rehearsal.py"]
    status = call(*sizes, sys.executable, *words, limit_s=REHEARSAL_LIMIT_S)
    return Part("rehearsal", rows_of(xml), status)


def margin(folder: Path, seeds: int = MARGIN_SEEDS, *options: str) -> Part:
    """`diloco demo --margin-seeds`: fails if the margin over training alone is too small for its spread."""
    words = ["diloco", "demo", "--margin-seeds", str(seeds), *options]
    status, row, values = run(*words, file=folder / "margin.json", more=("--plain",))
    row.measured = {name: f"{values[name]:.4g}" for name in ("margin", "spread", "ratio") if name in values}
    return Part("margin", [row], status)


def evidence(folder: Path, *options: str) -> Part:
    """`diloco evidence`: writes the whole page. Verdicts are findings and fail nothing; a starved learner does."""
    file = ROOT / "docs" / "results" / "evidence.json"
    names = tuple(table.name for table in recorded_tables(file.parent))
    status, row, _ = run("diloco", "evidence", "--write", *options, more=names)
    verdicts: dict[str, int] = {}
    for table in json.loads(file.read_text())["tables"] if status in (0, 1) else []:
        for claim in table["claims"]:
            name = claim["verdict"] + (" (fitted)" if claim.get("fitted") else "")
            verdicts[name] = verdicts.get(name, 0) + 1
    row.measured = {name: str(count) for name, count in sorted(verdicts.items())}
    return Part("evidence", [row], status)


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


def mutations(folder: Path) -> Part:
    """`tools/mutations.py`: every one of them."""
    status, row, _ = run("tools/mutations.py")
    return Part("mutations", [row], status)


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


def donor(folder: Path) -> Part:
    """`benchmarks/python/donor_cost.py`: fails if giving moments blocks a step a tenth longer than staging does."""
    status, row, values = run("benchmarks/python/donor_cost.py", file=folder / "donor.json")
    row.measured = {name: f"{ms:.3g}" for name, ms in values.items()}
    return Part("donor", [row], status)


def fuzz(folder: Path, *names: str) -> Part:
    """`tools/fuzz.sh`: the named fuzzers, or all, side by side, each for half an hour of CPU time."""
    table = ROOT / "build" / "fuzz" / "results.tsv"
    table.unlink(missing_ok=True)
    status = call("env", "JOBS=0", "tools/fuzz.sh", str(FUZZ_S), *names, soak=False)
    found = csv.DictReader(table.read_text().splitlines() if table.exists() else [], delimiter="\t")
    rows = [Row(f"fuzz_{one.pop('name')}", float(one.pop("seconds")), one.pop("outcome"), one) for one in found]
    return Part("fuzz", sorted(rows, key=lambda row: row.name), status)


def chaos(folder: Path) -> Part:
    """`diloco chaos`: fails on a violation, too few kills of a kind, too much time, or too low a loss."""
    words = ["chaos", "--kills", str(CHAOS_AT_LEAST["kills"]), "--seed", "0", "--preset", "pretrain"]
    file, kept = folder / "chaos.json", REPORTS / "chaos.json"
    status, row, written = run("diloco", *words, file=file, more=("--picture", kept.with_suffix(".png")))
    if not written:
        return Part("chaos", [Row(row.name, row.seconds, f"exit status {status}")], status)
    values = json.loads(file.read_text(), object_hook=nan_for_null)
    kept.write_text(file.read_text())
    where = f"commit {commit()}, {values['machine']['cpu']}, {values['machine']['cores']} cores"
    kept.with_suffix(".txt").write_text(f"$ {row.name}\n{where}\n\n{chaos_text(values)}\n")
    missed = sorted({f"{one['invariant']} violated" for one in values["violations"]})
    missed += [f"{key} below {least}" for key, least in CHAOS_AT_LEAST.items() if values[key] < least]
    missed += [f"more than {CHAOS_LIMIT_S} s"] if row.seconds > CHAOS_LIMIT_S else []
    if values["loss"]["end"] < (1 - LOSS_TOLERANCE) * values["loss"]["undisturbed"]:
        missed.append("loss too far below the reference")
    measured = {key: f"{values[key]:.4g}" for key in (*CHAOS_AT_LEAST, "goodput")}
    measured |= {f"loss {key}": f"{value:.4f}" for key, value in values["loss"].items()}
    return Part("chaos", [Row(row.name, row.seconds, ", ".join(missed) or "passed", measured)], status)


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


def nan_for_null(values: dict[str, object]) -> dict[str, object]:
    return {key: float("nan") if value is None else value for key, value in values.items()}


PARTS: dict[str, Callable[..., Part]] = {
    "gates": gates,  # It checks the recorded evidence, so it comes before the part that rewrites that.
    "cpp": cpp,
    "python": python,
    "margin": margin,
    "links": links,
    "mutations": mutations,
    "evidence": evidence,
    "fleet": fleet,
    "donor": donor,
    "fuzz": fuzz,
    "chaos": chaos,
    "torch": other_torch,
    "rehearsal": rehearsal,
}


def commit() -> str:
    """The commit that is checked out, with "-dirty" if files differ from it."""
    command = ["git", "describe", "--always", "--abbrev=8", "--exclude=*"]
    name = subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout.strip() or "uncommitted"
    command = ["git", "status", "--porcelain"]
    changed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout.strip()
    return f"{name}-dirty" if changed else name


def report(of: str, date: str, parts: list[Part]) -> str:
    here, versions = machine(), software()
    lines = [
        f"# Soak, {date}, commit {of}",
        "",
        f"Made by `make soak`. {'Everything passed' if all(part.ok for part in parts) else '**Something failed**'}.",
        "",
        f"* Machine: {here['cpu']}, {here['cores']} cores, {here['memory_bytes'] / 2**30:.0f} GiB, {here['os']}",
        f"* Software: Python {versions['python']}, torch {versions['torch']}, diloco {versions['diloco']}",
    ]
    for part in parts:
        failed = sum(not row.outcome.startswith(("passed", "skipped")) for row in part.rows)
        lines.append(
            f"* {part.name}: {len(part.rows)} rows, {failed} failed, exit status {part.status}, "
            f"{part.seconds / 60:.1f} minutes"
        )
    lines += ["", "| test | s | outcome | measured |", "|---|---|---|---|"]
    for part in parts:
        for row in part.rows:
            measured = ", ".join(f"{name} {value}" for name, value in row.measured.items())
            cells = (row.name, f"{row.seconds:.0f}", row.outcome, measured)
            lines.append("| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |")
    return "\n".join(lines) + "\n"


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="tools/soak.py", description="long proofs")
    parser.add_argument("part", nargs="*", help=f"{', '.join(PARTS)}; default: all")
    parser.add_argument("--fuzzers", nargs="+", default=[], metavar="NAME", help="of tests/fuzz; default: all")
    parser.add_argument("--files", nargs="+", default=[], metavar="FILE", help="of tests/python; default: all")
    given = parser.parse_args(argv)
    only = {"fuzz": given.fuzzers, "python": given.files}
    names = given.part or list(PARTS)
    if unknown := set(names) - set(PARTS):
        parser.error(f"no part {', '.join(sorted(unknown))}; expected {', '.join(PARTS)}")
    of, date = commit(), datetime.date.today().isoformat()
    REPORTS.mkdir(parents=True, exist_ok=True)
    parts = []
    with tempfile.TemporaryDirectory() as folder:
        for name in names:
            began = time.monotonic()
            parts.append(PARTS[name](Path(folder), *only.get(name, [])))
            if only.get(name):
                parts[-1].name += f" (only {', '.join(Path(one).stem for one in only[name])})"
            parts[-1].seconds = time.monotonic() - began
    target = REPORTS / ("-".join([date, of, *(names if names != list(PARTS) else [])]) + ".md")
    target.write_text(report(of, date, parts))
    print(f"soak: report in {target.relative_to(ROOT)}")
    return 0 if all(part.ok for part in parts) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
