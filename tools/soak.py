"""`make soak`: the gates that CI leaves out, the tests at their larger size, and 200 kills.

    tools/soak.py [python] [slow] [gates] [cpp] [donor] [chaos]

Without a name, it runs all parts. With `gates`, the untimed gates begin at once, beside the parts before it. The report
goes to build/soak/<date>-<commit>.md, outside version control. The part chaos leaves chaos.txt, .json and .png beside
it, which are a source of docs/results/speed.md. The exit status is 0 only if each part ran something and nothing
failed. What takes hours is in benchmarks/studies.py.
"""

import argparse
import datetime
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import threading
import time
import xml.etree.ElementTree as ET
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import tomli

from diloco._lab.chaos.invariants import LOSS_TOLERANCE
from diloco._lab.chaos.report import text as chaos_text
from diloco._tools.report import machine, software

ROOT = Path(__file__).resolve().parent.parent
REPORTS = ROOT / "build" / "soak"
BUILD = ROOT / os.environ.get("DILOCO_BUILD_DIR", f"build/{sys.implementation.cache_tag}")
PART_LIMIT_S = 4 * 3600
# These tests take hours at their larger size, so benchmarks/studies.py runs them.
RANDOM_SCENARIOS = "Parts/RandomScenarios.*"
RANDOM_LAUNCHES = "rules_hold_in_random_scenarios or a_random_scenario or after_any_faults"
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


def run_gates(name: str, start: Callable[..., int]) -> Part:
    """Runs a list of tests/suites.toml. As in CI, a test that lacks root or a program fails and is not skipped."""
    # A gate that calls make must not inherit the ARGS of `make soak`.
    env = ["env", "-u", "MAKEFLAGS", "-u", "ARGS", "CI=true", "MPLBACKEND=Agg"]
    rows, worst = [], 0
    for command in tomli.loads((ROOT / "tests" / "suites.toml").read_text())["slow"][name]:
        began = time.monotonic()
        status = start(*env, *shlex.split(command))
        rows.append(Row(command, time.monotonic() - began, f"exit status {status}" if status else "passed"))
        worst = worst or status
    return Part(name, rows, worst)


class UntimedGates:
    """Runs the gates that depend on no clock, in the CPU time that other parts leave while they wait."""

    # Linux shares time between sessions first, so they need a session of their own with the lowest priority.
    _IDLE = ("chrt", "--idle", "0", "sh", "-c", 'echo 19 2>/dev/null >/proc/self/autogroup; exec "$@"', "idle")

    def __init__(self, log: Path) -> None:
        log.parent.mkdir(parents=True, exist_ok=True)
        self._log, self._lock, self._is_closed = log.open("w"), threading.Lock(), False
        self._process: subprocess.Popen[bytes] | None = None
        self._part = ThreadPoolExecutor(1).submit(run_gates, "untimed", self._call)

    def result(self) -> Part:
        print(f"soak: waiting for the untimed gates, whose output is in {self._log.name}", flush=True)
        return self._part.result()

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            if self._process and self._process.poll() is None:
                os.killpg(self._process.pid, signal.SIGTERM)
        self._part.exception()
        self._log.close()

    def _call(self, *command: str) -> int:
        with self._lock:
            if self._is_closed:
                return 1
            self._process = subprocess.Popen(
                [*self._IDLE, *command], cwd=ROOT, stdout=self._log, stderr=self._log, start_new_session=True
            )
        return self._process.wait()


def slow(folder: Path) -> Part:
    """The tests that CI has no time for."""
    return run_gates("suite", partial(call, soak=False))


def gates(folder: Path, untimed: UntimedGates) -> Part:
    """Runs the gates that have time limits alone, after the untimed ones. Some use what those have built."""
    first, second = untimed.result(), run_gates("gates", partial(call, soak=False))
    return Part("gates", first.rows + second.rows, first.status or second.status)


def cpp(folder: Path, selection: str = f"-{RANDOM_SCENARIOS}") -> Part:
    """Runs the C++ tests of this GoogleTest filter at their larger size, with a share on each core."""
    cores = os.cpu_count() or 1

    def share(index: int) -> int:
        env = ["env", f"GTEST_TOTAL_SHARDS={cores}", f"GTEST_SHARD_INDEX={index}"]
        selected, output = f"--gtest_filter={selection}", f"--gtest_output=xml:{folder}/cpp-{index}.xml"
        return call(*env, BUILD / "tests/cpp/diloco_core_tests", "--gtest_brief=1", selected, output)

    with ThreadPoolExecutor(cores) as pool:
        status = (
            call("cmake", "-S", ".", "-B", BUILD, "-DDILOCO_BUILD_TESTS=ON", soak=False)
            or call("cmake", "--build", BUILD, "--parallel", str(cores), soak=False)
            or max(pool.map(share, range(cores)), key=abs)
        )
    return Part("cpp", rows_of(*sorted(folder.glob("cpp-*.xml"))), status)


def python(folder: Path, *files: str) -> Part:
    """Runs the Python tests that have a larger size, one at a time, because some of them measure delays."""
    xml, selection = folder / "python.xml", ("-m", "soak", "-k", f"not ({RANDOM_LAUNCHES})")
    status = call(sys.executable, "-m", "pytest", "-v", *selection, f"--junitxml={xml}", *files)
    return Part("python", rows_of(xml), status)


def donor(folder: Path) -> Part:
    """`benchmarks/python/donor_cost.py`: fails if giving moments blocks a step a tenth longer than staging does."""
    status, row, values = run("benchmarks/python/donor_cost.py", file=folder / "donor.json")
    row.measured = {name: f"{ms:.3g}" for name, ms in values.items()}
    return Part("donor", [row], status)


def chaos(folder: Path) -> Part:
    """`diloco chaos`: fails on a violation, too few kills of a kind, too much time, or too low a loss."""
    words = ["chaos", "--kills", str(CHAOS_AT_LEAST["kills"]), "--seed", "0", "--preset", "auto"]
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


def nan_for_null(values: dict[str, object]) -> dict[str, object]:
    return {key: float("nan") if value is None else value for key, value in values.items()}


# The report has the minutes of each part. The goal for their sum is 150.
PARTS: dict[str, Callable[..., Part]] = {part.__name__: part for part in (python, slow, gates, cpp, donor, chaos)}


def commit() -> str:
    """The commit that is checked out, with "-dirty" if files differ from it."""
    command = ["git", "describe", "--always", "--abbrev=8", "--exclude=*"]
    name = subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout.strip() or "uncommitted"
    command = ["git", "status", "--porcelain"]
    changed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout.strip()
    return f"{name}-dirty" if changed else name


def report(target: str, of: str, date: str, parts: list[Part]) -> str:
    here, versions = machine(), software()
    verdict = "Everything passed" if all(part.ok for part in parts) else "**Something failed**"
    lines = [
        f"# {target.capitalize()}, {date}, commit {of}",
        "",
        f"Made by `make {target}`. {verdict}.",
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
    lines.append(f"* In all: {sum(part.seconds for part in parts) / 60:.0f} minutes")
    lines += ["", "| test | s | outcome | measured |", "|---|---|---|---|"]
    for part in parts:
        for row in part.rows:
            measured = ", ".join(f"{name} {value}" for name, value in row.measured.items())
            cells = (row.name, f"{row.seconds:.0f}", row.outcome, measured)
            lines.append("| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |")
    return "\n".join(lines) + "\n"


def run_parts(
    target: str, known: Mapping[str, Callable[..., Part]], names: Sequence[str], only: Mapping[str, Sequence[str]]
) -> int:
    """Runs the named parts of `make TARGET`, or all, and writes the report. `only` narrows a part to some items."""
    if unknown := set(names) - set(known):
        print(f"{target}: no part {', '.join(sorted(unknown))}; expected {', '.join(known)}", file=sys.stderr)
        return 2
    of, date = commit(), datetime.date.today().isoformat()
    reports = REPORTS.with_name(target)
    reports.mkdir(parents=True, exist_ok=True)
    parts = []
    with tempfile.TemporaryDirectory() as folder:
        for name in names or known:
            began = time.monotonic()
            parts.append(part := known[name](Path(folder), *only.get(name, [])))
            part.name, part.seconds = name, time.monotonic() - began
            if only.get(name):
                part.name += f" (only {', '.join(Path(one).stem for one in only[name])})"
    file = reports / ("-".join([date, of, *names]) + ".md")
    file.write_text(report(target, of, date, parts))
    print(f"{target}: report in {file.relative_to(ROOT)}")
    return 0 if all(part.ok for part in parts) else 1


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="tools/soak.py", description="Runs the tests that are too long for CI.")
    parser.add_argument("part", nargs="*", help=f"{', '.join(PARTS)}; default: all")
    parser.add_argument("--files", nargs="+", default=[], metavar="FILE", help="of tests/python; default: all")
    given = parser.parse_args(argv)
    only = {"python": given.files}
    if "gates" not in (given.part or PARTS):
        return run_parts("soak", PARTS, given.part, only)
    with closing(UntimedGates(REPORTS / "untimed.log")) as untimed:
        return run_parts("soak", PARTS | {"gates": partial(gates, untimed=untimed)}, given.part, only)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The untimed gates must end with this process.
    sys.exit(main(sys.argv[1:]))
