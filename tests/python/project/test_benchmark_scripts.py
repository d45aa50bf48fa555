"""Runs scripts of benchmarks/python that no gate runs, at sizes whose timings mean nothing."""

import json
from pathlib import Path

from launch import run_python

SCRIPTS = Path(__file__).parents[3] / "benchmarks" / "python"


def output(script: str, *words: object, cold: bool = False) -> str:
    done = run_python(SCRIPTS / script, *words, cold=cold)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_first_join_uploads_the_model() -> None:
    report = json.loads(output("first_join.py", "--scale", 0.01))
    assert report["bytes_up_and_down"][0] > report["parameters"] > 0


def test_the_costs_of_shards_are_measured() -> None:
    (report,) = json.loads(output("shard_scale.py", "size", "--parameters", 5e6)).values()
    assert report["memory_ratio"] > 0


def test_a_collective_sync_is_timed_beside_its_baseline() -> None:
    printed = output("collective_cost.py", "--million", 1, cold=True)
    assert "merge and adopt" in printed and "all_reduce alone" in printed
