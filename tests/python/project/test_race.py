"""The race's harness for a few steps, and its pure parts. No time is asserted, and torchft is not needed."""

from __future__ import annotations

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from itertools import islice
from pathlib import Path

import pytest
import torch

ROOT = Path(__file__).resolve().parents[3]
sys.path.append(str(ROOT))

from benchmarks.peers.race import __main__ as command  # noqa: E402
from benchmarks.peers.race import heat, inner, pace, page, plot, search, simulation, standings  # noqa: E402
from benchmarks.peers.race.curves import time_to_target  # noqa: E402
from benchmarks.peers.race.rules import LEARNERS, SEED, Heat, Record, Torchft  # noqa: E402
from benchmarks.quality import task  # noqa: E402
from benchmarks.quality.trainer import Trainer  # noqa: E402
from benchmarks.quality.workloads import WORKLOADS  # noqa: E402

RESULTS = ROOT / "docs" / "results" / "race.json"


@pytest.fixture
def results() -> Record:
    """The recorded results with made-up curves: ours reaches 2.0 at 15 s, DDP at 90 s, and torchft never."""
    found = json.loads(RESULTS.read_text()) | {"target": 2.0}
    for heats in found["heats"].values():
        heats["ours"]["curve"] = [[10.0, 3.0, 100], [20.0, 1.0, 200]]
        heats["ddp"]["curve"] = [[50.0, 2.8, 50], [100.0, 1.8, 100]]
        heats["torchft"]["curve"] = [[15.0, 3.0, 100], [30.0, 2.5, 200]]
    return found


@pytest.mark.netns
@pytest.mark.usefixtures("warm_starts")
def test_ours_and_ddp_train_through_the_harness() -> None:
    heats = [
        Heat("ours", "straggler", 50.0, 64, step_s=0.04, save_every=32),
        Heat("ddp", "equal", 50.0, 8, save_every=8),
    ]
    with ThreadPoolExecutor(2) as pool:
        ours, ddp = pool.map(heat.run, heats)
    assert [one["steps"] for one in ours["pace"]] == [64, 64, 64, 32]
    assert [step for _, _, step in ours["curve"]] == [32, 64]
    assert ours["rounds"]["merged"] > 0
    assert ours["curve"][-1][1] < inner.held_out_loss(task.Model(inner.TASK, SEED).state_dict()) - 0.1
    assert ddp["curve"][0][1] == pytest.approx(simulation.ddp_loss(heats[1].lr, 8), abs=2e-3)
    # A ring of four sends 1.5 times the gradient, which is 3 bytes per parameter in bf16, and it crosses the link.
    parameters = sum(parameter.numel() for parameter in task.Model(inner.TASK, SEED).parameters())
    assert ddp["traffic"]["sent"] > 8 * 3 * parameters


@pytest.mark.parametrize(
    ("target", "expected"), [(5.0, 1.0), (3.0, 1.5), (2.0, 2.0), (1.5, 3.75), (0.9, None)], ids=str
)
def test_the_time_to_the_target_is_the_first_crossing(target: float, expected: float | None) -> None:
    assert time_to_target([(1.0, 4.0), (2.0, 2.0), (3.0, 3.0), (4.0, 1.0)], target) == expected


def test_a_curve_that_diverged_or_is_empty_has_no_time() -> None:
    assert time_to_target([(1.0, 4.0), (2.0, float("nan"))], 2.0) is None
    assert time_to_target([], 2.0) is None


def paced(compute_s: list[float], blocked_s: float = 0.0) -> dict[str, float]:
    """The summary of steps of nominally 1 s, on a clock that only the test moves."""
    passed: list[float] = []
    clock = pace.Pace(1.0, lambda: sum(passed), passed.append)
    for seconds in compute_s:
        passed.append(seconds)
        clock.hold()
        passed.append(blocked_s)
        clock.resume()
    return clock.summary()


def test_compute_is_padded_and_communication_is_not_hidden_in_the_padding() -> None:
    summary = paced([0.25, 1.125, 0.25, 0.5], blocked_s=9.0)
    assert (summary["step_s"], summary["blocked_share"], pace.missed(summary)) == (1.0, 0.9, "")


def test_a_missed_pace_is_named() -> None:
    assert "1100.0 ms instead of 1000.0 ms" in pace.missed(paced([1.1] * 10))
    assert "10.0 % of the steps were late" in pace.missed(paced([2.0] + [0.1] * 9))


def test_a_heat_that_missed_its_pace_is_refused(
    results: Record, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    compute_s = {"equal": 0.5, "straggler": 1.5}
    monkeypatch.setattr(heat, "run", lambda one: {"pace": [paced([0.5]), paced([compute_s[one.scenario]])]})
    file = tmp_path / "results.json"
    assert not command.race(results, [command.planned(results, "ours", name) for name in compute_s], file)
    heats = json.loads(file.read_text())["heats"]
    assert sorted(heats["straggler"]) == ["ddp", "torchft"]
    assert heats["equal"]["ours"]["pace"][1]["step_s"] == 1.0


def test_only_rounds_with_all_learners_are_complete() -> None:
    events = [{"event": "merge", "members": [{}] * count} for count in (LEARNERS, LEARNERS - 1, LEARNERS)]
    assert heat.round_counts([{"event": "join"}, *events]) == {"merged": 3, "complete": 2}


def test_the_inner_step_is_that_of_the_quality_task() -> None:
    model, ours = task.Model(inner.TASK, SEED), inner.Inner(0, 6e-3)
    trainer, batch = Trainer(model, 6e-3, muon=False), WORKLOADS["gpt"].batches(1000 * SEED, task.BATCH)
    for _ in range(3):
        trainer.step(batch(), 0.0)
        ours.prepare(ours.model(ours.batch()))
        ours.optimizer.step()
    torch.testing.assert_close(ours.model.state_dict(), model.state_dict())


def test_the_simulated_torchft_updates_one_fragment_at_a_time() -> None:
    first = task.Model(inner.TASK, SEED)
    fragments, start = inner.fragment_names(first, 2), first.state_dict()
    changed = [
        {name for name in start if not torch.equal(weights[name], start[name])}
        for weights in islice(simulation.torchft_weights(Torchft(sync_every=4, fragments=2, delay=1)), 4)
    ]
    assert changed == [set(), set(fragments[0]), set(fragments[0]), set(start)]


def test_the_best_settings_of_torchft_depend_on_the_scenario() -> None:
    def trial(steps: float | None, delay: int) -> Record:
        return {"settings": asdict(Torchft(sync_every=32, fragments=4, delay=delay)), "steps": steps, "loss": 2.0}

    trials = [trial(None, 7), trial(1000, 5), trial(950, 3)]
    assert [search.best_trial(trials, name)["settings"]["delay"] for name in ("equal", "straggler")] == [5, 3]


def test_the_page_and_the_plot_give_times_ratios_and_bounds(results: Record) -> None:
    text = page.write(results, "race.png")
    assert "| Equal learners | diloco | 15.0 s |  | 150 |" in text
    assert "| Equal learners | DDP | 90.0 s | 6.00x | 90 |" in text
    assert "| torchft DiLoCo | not within 30 s | more than 2.00x | - |" in text
    legends = [[label.get_text() for label in axes.get_legend().get_texts()] for axes in plot.draw(results).axes]
    assert legends == [["diloco: 15 s", "torchft DiLoCo: not reached", "DDP: 90 s"]] * 2


def test_there_is_no_ratio_without_a_time_of_ours(results: Record) -> None:
    del results["heats"]["equal"]["ours"]
    results["heats"]["straggler"]["ours"]["curve"] = [[10.0, 3.0, 100]]
    assert [standings.ratio(results, scenario, "ddp") for scenario in results["heats"]] == ["-", "-"]


def test_the_recorded_page_is_that_of_the_recorded_results() -> None:
    recorded = json.loads(RESULTS.read_text())
    assert page.write(recorded, "race.png") == RESULTS.with_suffix(".md").read_text()
