"""`diloco bench memory`, `merge`, `codec`, `overhead` and `launch`: their rows, and arguments that cannot work. Never
how fast anything is."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from launch import forks
from typer.testing import CliRunner

from diloco._lab.bench import all as everything
from diloco._lab.bench import launch, overhead, picture
from diloco._lab.bench.overhead_learner import COPY_EVERY
from diloco._lab.bench.rows import Row, table
from diloco._lab.bench.timing import in_turn, ratios
from diloco._lab.testing import LearnerProcess
from diloco._tools.doctor import machine
from diloco.cli import app

ROWS = [
    "merge_rda_torch_1m_f32",
    "merge_rda_bf16",
    "merge_rda_arrived_bf16",
    "merge_rda_torch_1m_bf16",
    "merge_rda_torch_16k_bf16",
    "merge_rda_torch_one_bf16",
]
KEYS = {"name", "value", "unit", "yardstick", "ratio", "op", "goal", "reached"}


def run(*words: str) -> tuple[int, str]:
    result = CliRunner().invoke(app, ["bench", *words], catch_exceptions=False)
    return result.exit_code, result.output


def test_every_row_of_merge_is_there_with_its_goal(tmp_path: Path) -> None:
    file = tmp_path / "merge.json"
    status, screen = run("merge", "--elements", "0.03", "--megabytes", "1", "--turns", "1", "--json", str(file))
    report: dict[str, Any] = json.loads(file.read_text())
    assert {"schema", "command", "commit", "machine", "seed", "software"} <= report.keys()
    assert [row["name"] for row in report["results"]] == ROWS
    for row in report["results"]:
        assert row.keys() >= KEYS
        assert row["goal"] > 0
        assert row["value"] > 0
        assert row["yardstick"] > 0
        assert row["ratio"] == pytest.approx(row["ratio_least"])  # of one turn
    assert status == (0 if all(row["reached"] for row in report["results"]) else 1)
    assert screen.count("goal") == 1
    assert screen.count(">=") + screen.count("<=") == len(ROWS)
    assert [row["goal"] for row in report["results"]] == [2.0, 1.0, 1.5, 4.0, 10.0, 20.0]
    assert re.search(r"^machine: (aarch64|.+ \(family \d+, (AVX-512|AVX2|no AVX2)\)), ", screen, re.MULTILINE)


def test_memory_gives_read_copy_and_triad_by_threads() -> None:
    status, screen = run(
        "memory", "--threads", "1", "--threads", "2", "--megabytes", "1", "--turns", "2", "--json", "-"
    )
    assert status == 0
    report = json.loads(screen[screen.index("{") :])
    assert report["gigabytes_per_s"].keys() == {"1", "2"}
    for one in report["gigabytes_per_s"].values():
        assert one.keys() == {"read", "copy", "triad"}
        assert all(each["best"] >= each["median"] > 0 for each in one.values())


def test_every_row_of_codec_is_there_with_its_goal(tmp_path: Path) -> None:
    file = tmp_path / "codec.json"
    status, _ = run("codec", "--elements", "0.05", "--megabytes", "1", "--turns", "1", "--json", str(file))
    report: dict[str, Any] = json.loads(file.read_text())
    goals = {"codec_int4_feedback": 0.4, "codec_int4_link": 1.0, "codec_packed_link": 0.1, "codec_packed_extra": 0.1}
    assert [(row["name"], row["goal"]) for row in report["results"]] == list(goals.items())
    assert all(row.keys() >= KEYS for row in report["results"])
    assert all(row["value"] > 0 and row["ratio"] > 0 for row in report["results"][:-1])  # The last is a difference.
    saved_ms = {row["name"]: row["yardstick"] for row in report["results"]}
    assert saved_ms["codec_int4_link"] == pytest.approx((50_000 * 4 - 391 * 66) / 125e6 * 1e3)
    assert saved_ms["codec_packed_extra"] == pytest.approx(50_000 * 2 / 1e9 * 1e3, rel=0.1)
    assert status == (0 if all(row["reached"] for row in report["results"]) else 1)


OVERHEAD = [
    "overhead_diff_bf16",
    "overhead_blocked",
    "overhead_blocked_copy",
    "overhead_longest_block",
    "overhead_share",
    "overhead_kill_others",
    "overhead_rejoin",
    "overhead_share_launched",
]


@pytest.mark.timeout(300)
def test_every_row_of_overhead_is_there_with_its_goal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("FRAGMENTS", "SYNC_EVERY"):
        monkeypatch.setattr(overhead, name, COPY_EVERY)  # a shorter cycle may have no look at the yardstick

    def small_learner(*words: object, module: str, name: str, **more) -> LearnerProcess:
        if module == "diloco":
            return LearnerProcess(*words, module=module, name=name, **more)
        code = f"import {module} as m; m.SHAPE, m.COPY_MEGABYTES = m.ModelShape(256, 64, 80, 2, 5), 1; m.main()"
        return LearnerProcess(*words, code=code, name=name, forks=forks())

    monkeypatch.setattr(overhead, "LearnerProcess", small_learner)
    file = tmp_path / "overhead.json"
    options = ("--cycles", "1", "--kills", "1", "--turns", "1", "--megabytes", "1")
    status, screen = run("overhead", *options, "--json", str(file))
    assert file.exists(), screen
    report: dict[str, Any] = json.loads(file.read_text())
    assert [row["name"] for row in report["results"]] == OVERHEAD
    for row in report["results"]:
        assert row.keys() >= KEYS
        assert min(row["goal"], row["value"], row["yardstick"], row["ratio"]) > 0
        assert row["yardstick_text"] != row["unit"]  # something that was measured, not one millisecond
        if not row["name"].startswith("overhead_share"):  # in per cent
            assert row["ratio"] == pytest.approx(row["value"] / row["yardstick"])  # of one turn
    assert status == (0 if all(row["reached"] for row in report["results"]) else 1)


@pytest.mark.timeout(300)
def test_every_row_of_launch_is_there_with_its_goal() -> None:
    rows = list(launch.measure({"small": launch.Size(16, 1, 64, 0.01, 20)}, 1, print))
    promised = next(part.rows for part in everything.PARTS if part.verb == "launch")
    assert [(row.name, row.goal) for row in rows] == list(zip(promised, (1.25, 0.25, 2.0, 0.5), strict=False))
    assert all(row.value > 0 and row.ratio == pytest.approx(row.value / row.yardstick) for row in rows)


def test_a_learner_that_fails_ends_the_benchmark(monkeypatch: pytest.MonkeyPatch) -> None:
    failing = "raise SystemExit('no model here')"
    monkeypatch.setattr(overhead, "_start", lambda syncer, name, seed: LearnerProcess(code=failing, name=name))
    status, screen = run("overhead", "--turns", "1", "--megabytes", "1")
    assert status == 1
    assert "no model here" in screen


@pytest.mark.parametrize("command", ["memory", "merge", "codec", "overhead", "launch"])
def test_too_little_memory_says_how_much_it_takes(command: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "memory", lambda: machine.Memory(1 << 20, "the machine"))
    status, screen = run(command)
    assert status == 2
    assert f"diloco bench {command}: this takes " in screen
    assert "of memory, and the machine has 1.0 MiB left" in screen


def test_a_file_that_cannot_be_written_is_refused_before_the_run(tmp_path: Path) -> None:
    for command in ("memory", "merge", "codec", "overhead", "islands", "launch"):
        status, screen = run(command, "--json", str(tmp_path / "no" / "folder.json"))
        assert status == 2
        assert "cannot be written" in screen
    assert run("merge", "--threads", "0")[0] == 2


def test_runs_are_made_in_turn_and_the_first_does_not_count() -> None:
    order: list[str] = []

    def one(name: str) -> float:
        order.append(name)
        return float(len(order))

    seconds = in_turn({"a": lambda: one("a"), "b": lambda: one("b")}, 2)
    assert "".join(order) == "ababab"
    assert seconds == {"a": [3.0, 5.0], "b": [4.0, 6.0]}
    assert ratios(seconds["b"], seconds["a"], 3.0) == (pytest.approx(3.6), pytest.approx(3.8), pytest.approx(4.0))


def test_a_row_is_reached_by_its_median_and_its_direction() -> None:
    def row(ratio: float, op: Any) -> Row:
        return Row("n", "text", 1.0, "ms", 2.0, "other", ratio, 0.1, 9.0, op, 1.5)

    assert [row(1.4, ">=").reached, row(1.5, ">=").reached, row(1.6, "<=").reached] == [False, True, False]
    screen = table([row(1.4, ">="), row(1.4, "<=")])
    assert "1.40  (0.10 … 9.00)    >= 1.5 MISSED: other" in screen
    assert "<= 1.5 reached" in screen


GOOD = Row("a", "what", 2.0, "GB/s", 1.0, "triad", 2.0, 1.9, 2.1, ">=", 1.5)


def test_a_row_comes_back_from_its_values() -> None:
    assert Row.of(json.loads(json.dumps(GOOD.values()))) == GOOD


def test_a_missing_row_and_one_without_a_goal_are_problems() -> None:
    part = everything.Part("merge", ("a", "b"), (1, 1))
    rows, problems = everything.check(part, {"results": [GOOD.values()]})
    assert (rows, problems) == ([GOOD], ["merge: row 'b' is missing"])
    for broken in ({"goal": None}, {"goal": ""}, {"op": ""}):
        rows, problems = everything.check(part, {"results": [{**GOOD.values(), **broken}]})
        assert rows == []
        assert problems[0] == "merge: row 'a' has no goal"
    assert everything.check(part, {})[1] == ["merge: row 'a' is missing", "merge: row 'b' is missing"]


@pytest.mark.parametrize(("row", "status"), [(GOOD, 0), (replace(GOOD, ratio=1.0), 1), (replace(GOOD, name="x"), 2)])
def test_all_joins_the_reports_of_its_parts(
    row: Row, status: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked = []

    def of(verb: str, quick: bool) -> tuple[dict[str, Any], str]:
        asked.append((verb, quick))
        return {"results": [row.values()] if verb == "merge" else []}, ""

    monkeypatch.setattr(
        everything, "PARTS", (everything.Part("memory", (), (1, 1)), everything.Part("merge", ("a",), (1, 1)))
    )
    monkeypatch.setattr(everything, "_run", of)
    file, drawn = tmp_path / "all.json", tmp_path / "all.png"
    got, screen = run("all", "--quick", "--json", str(file), "--picture", str(drawn))
    assert got == status
    assert asked == [("memory", True), ("merge", True)]
    report = json.loads(file.read_text())
    assert report["ok"] == (status == 0)
    assert [one["name"] for one in report["results"]] == [row.name]
    assert ("PROBLEM: merge: row 'a' is missing" in screen) == (status == 2)
    assert drawn.stat().st_size > 1000


def test_a_part_that_fails_is_a_problem_not_a_crash() -> None:
    report, problem = everything._run("nothing-of-this-name", True)
    assert report == {}
    assert "ended with status 2 and no report" in problem


def test_all_refuses_files_before_it_begins(tmp_path: Path) -> None:
    for option in ("--json", "--picture"):
        status, screen = run("all", option, str(tmp_path / "no" / "file.png"))
        assert status == 2
        assert "cannot be written" in screen
    status, screen = run("all", "--picture", str(tmp_path / "x.nothing"))
    assert status == 2
    assert "no kind of picture" in screen


def test_how_far_a_row_is_from_its_goal() -> None:
    assert picture.margin(GOOD) == pytest.approx(2 / 1.5)
    assert picture.margin(replace(GOOD, op="<=")) == pytest.approx(0.75)
