"""The quality study's arithmetic and its bookkeeping."""

import json
import math
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).parents[3]))

from benchmarks.quality import ablation, results
from benchmarks.quality.link_tables import against_rivals
from benchmarks.quality.picture import picture
from benchmarks.quality.results import Results, is_baseline, uses_diloco
from benchmarks.quality.run import DATA_PARALLEL, Outcome
from benchmarks.quality.script_run import ScriptRun
from benchmarks.quality.script_tables import AUTO, SpeedUp, mean_of
from benchmarks.quality.speed_up import equal_share

OURS = ScriptRun(AUTO, "lstm", 8)


def alone(share):
    return 5 - math.log2(share)


@pytest.fixture
def trained(monkeypatch):
    """Lists the runs that are trained. Learners match three quarters of the samples, and DDP is best at 8."""
    runs = []

    def outcome_of(run):
        runs.append(run)
        if uses_diloco(run):
            return Outcome(alone(0.75 * getattr(run, "length", 1)), less_traffic=20.0)
        return Outcome(alone(run.length) + (run.learners > 1) * abs(math.log2(run.ddp_rate / 8)), less_traffic=1.0)

    monkeypatch.setattr(results, "outcome_of", outcome_of)
    monkeypatch.setattr(results, "present_commit", lambda: "first")
    return runs


@pytest.fixture
def executor():
    with ThreadPoolExecutor(1) as executor:
        yield executor


@pytest.mark.parametrize(
    ("share", "found"), [(0.07, 0.07), (0.3, 0.3), (1, 1), (1.5, 1.5), (2, 2), (3, 2), (1 / 16, 0), (0.01, 0)]
)
def test_the_share_of_equal_loss_is_interpolated_between_its_caps(share, found):
    assert equal_share(alone(share), alone) == pytest.approx(found)


def test_a_diverged_run_is_worth_nothing_and_an_unmeasured_one_is_unknown():
    assert equal_share(math.inf, alone) == 0
    assert math.isnan(equal_share(math.nan, alone))
    assert math.isnan(equal_share(alone(1.5), lambda share: alone(share) if share <= 1 else math.nan))


def test_a_mean_is_geometric_and_shows_the_caps_of_its_values():
    assert str(mean_of([SpeedUp(4, "", 10), SpeedUp(16, "≥", 40)])) == "≥ 8.0 (20x)"
    assert str(mean_of([SpeedUp(0.5, "≤"), SpeedUp(8, "≥")])) == "≈ 2.0"


def test_the_best_rate_has_two_worse_neighbours_and_no_run_is_trained_twice(tmp_path, trained, executor):
    best = Results(tmp_path / "results.json", executor).at_best(ScriptRun(DATA_PARALLEL, "lstm", 8), "ddp_rate")
    assert best.ddp_rate == 8
    assert sorted(run.ddp_rate for run in trained) == [0.5, 1, 2, 4, 8, 16]


def test_baselines_are_recorded_first_and_outlast_a_new_rule(tmp_path, monkeypatch, trained, executor):
    file, runs = tmp_path / "results.json", [OURS.alone(), OURS]
    assert math.isnan(Results(file, executor, trains=is_baseline).losses(*runs)[1])
    Results(file, executor, repeats=uses_diloco).of(*runs)
    Results(file, executor, repeats=uses_diloco).of(*runs)
    assert trained == runs
    monkeypatch.setattr(results, "present_commit", lambda: "second")
    assert [one.commit for one in Results(file, executor, repeats=uses_diloco).of(*runs)] == ["first", "second"]


def test_runs_that_nobody_asks_for_are_dropped(tmp_path, trained, executor):
    Results(file := tmp_path / "results.json", executor).of(OURS, replace(OURS, learners=2))
    (later := Results(file)).of(OURS)
    later.drop_unasked()
    assert list(json.loads(file.read_text())) == ["preset=auto; script=lstm; learners=8"]


def test_a_variants_file_is_a_row_of_the_ablation(tmp_path, monkeypatch, trained, executor):
    monkeypatch.setattr(ablation, "VARIANTS", tmp_path / "variants")
    Results(tmp_path / "variants" / "without_a_part.json", executor).of(*ablation.runs_of(AUTO))
    _, unchanged, *_, variant = ablation.ablation(Results(tmp_path / "results.json", executor, is_baseline))
    assert variant[:3] == ["without a part", "6.0 (20x)", "6.0 (20x)"]
    assert all("nan" in cell for cell in unchanged[1:])


def test_the_picture_shows_the_table_against_the_rivals():
    recorded = Results()
    (_, _, *names), *rows = against_rivals(recorded)
    lines = picture(recorded).axes[0].lines[: len(names)]
    assert [line.get_label() for line in lines] == names
    for column, line in enumerate(lines, 2):
        assert [f"{value:.1f}" for value in line.get_ydata()] == [row[column].split()[-1] for row in rows]
