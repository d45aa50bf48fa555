"""Runs scripts of benchmarks/python that no gate runs, at sizes whose timings mean nothing."""

import json
import re
from pathlib import Path

import pytest
from launch import run_program, run_python
from watching import installed

SCRIPTS = Path(__file__).parents[3] / "benchmarks" / "python"


def output(script: str, *words: object, cold: bool = False) -> str:
    done = run_python(SCRIPTS / script, *words, cold=cold)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_first_join_uploads_the_model() -> None:
    report = json.loads(output("first_join.py", "--scale", 0.01, "--preset", "auto"))
    assert report["bytes_up_and_down"][0] > report["parameters"] > 0


@pytest.mark.netns
def test_a_long_link_carries_nothing_that_the_far_site_holds(tmp_path: Path) -> None:
    small = "--millions", 1, "--round-trip-ms", 4, "--step-s", 0.02, "--seconds", 0.1, "--turns", 1
    done = run_python(SCRIPTS / "long_link", "download", *small, "--json", tmp_path / "rows", cold=True)
    assert "Traceback" not in done.stderr, done.stderr
    ratios = {row["name"]: row["ratio"] for row in json.loads((tmp_path / "rows").read_text())["results"]}
    assert ratios["reuse"] < 0.02


def test_a_generated_log_passes_the_audit() -> None:
    assert "MiB" in output("audit_scale.py", 96, 3, 1)


def test_the_costs_of_shards_are_measured() -> None:
    (report,) = json.loads(output("shard_scale.py", "size", "--parameters", 5e6, "--preset", "auto")).values()
    assert report["memory_ratio"] > 0


def test_a_collective_sync_is_timed_beside_its_baseline() -> None:
    printed = output("collective_cost.py", "--million", 1, cold=True)
    assert "merge and adopt" in printed and "all_reduce alone" in printed


def test_the_merge_of_a_table_is_timed_beside_its_average() -> None:
    assert "times as long as with iso_floor = 0" in output("table_cost.py", "--shrink", 16, "--turns", 1)


def test_the_start_of_each_command_is_timed() -> None:
    done = run_python(SCRIPTS / "command_start.py", "--runs", 1)
    shares = [float(share) for share in re.findall(r"^diloco .* s, (\S+) of it$", done.stdout, re.MULTILINE)]
    assert len(shares) == 6 and max(shares) > 0 and "Traceback" not in done.stderr, done.stdout + done.stderr
    assert done.returncode in (0, 1)  # 1 is a missed goal


def test_the_profile_finds_the_functions_of_the_merge(tmp_path: Path) -> None:
    probe = run_program(installed("perf"), "record", "-e", "cpu-clock", "-o", tmp_path / "probe", "true")
    if probe.returncode != 0:
        pytest.skip(f"this kernel does not let perf take samples: {probe.stderr}")
    printed = output("cpu_profile.py", "--million", 1, "--seconds", 0.2)
    head, _, *lines = ([cell.strip() for cell in line.split("|")[1:-1]] for line in printed.splitlines())
    rows = [dict(zip(head, line, strict=True)) for line in lines]
    assert len(rows) == 5 and all(float(row["all"]) > 0 for row in rows), printed
    assert any(row["merge step"] for row in rows), printed
