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

from benchmarks import pages  # noqa: E402
from benchmarks.peers.race import __main__ as command  # noqa: E402
from benchmarks.peers.race import heat, inner, pace, plot, search, simulation, standings, tables  # noqa: E402
from benchmarks.peers.race.curves import time_to_target  # noqa: E402
from benchmarks.peers.race.rules import LEARNERS, SEED, Adam, Heat, Record, Torchft  # noqa: E402
from benchmarks.quality.run import DATA_PARALLEL, Run  # noqa: E402
from diloco._tools.report import common  # noqa: E402

RESULTS = ROOT / "docs" / "results" / "race.json"


def made_up(seed: int, curve: list[list[float]]) -> Record:
    measured = {"curve": curve, "pace": [paced([0.5])], "traffic": {"sent": 1000, "drops": 0}}
    kill = {"restarted": 1, "longest_step_s": 0.25, "merged_after_s": 6.0 + seed}
    return common("diloco.race.2", "make race", seed) | measured | {"kill": kill}


@pytest.fixture
def results() -> Record:
    """The recorded search with made-up heats: ours reaches 2.0 at 15 s, DDP at 90 s, and torchft never."""
    curves = {
        "ours": [[10.0, 3.0, 100], [20.0, 1.0, 200]],
        "ddp": [[50.0, 2.8, 50], [100.0, 1.8, 100]],
        "torchft": [[15.0, 3.0, 100], [30.0, 2.5, 200]],
    }
    heats = {s: {name: made_up(SEED, curve) for name, curve in curves.items()} for s in ("equal", "straggler")}
    return json.loads(RESULTS.read_text()) | {"target": 2.0, "heats": heats, "other_seeds": {}}


@pytest.mark.netns
@pytest.mark.timeout(300)
@pytest.mark.usefixtures("warm_starts")
def test_ours_and_ddp_train_through_the_harness() -> None:
    heats = [
        Heat("ours", "straggler", 50.0, 64, step_s=0.04, save_every=32),
        Heat("ddp", "equal", 50.0, 8, save_every=8, seed=1),
    ]
    with ThreadPoolExecutor(2) as pool:
        ours, ddp = pool.map(heat.run, heats)
    assert [one["nominal_step_s"] for one in ours["pace"]] == [0.04, 0.04, 0.04, 0.08]
    assert [step for _, _, step in ours["curve"]] == [32, 64]
    assert ours["rounds"]["merged"] > 0
    assert ours["curve"][-1][1] < inner.held_out_loss(inner.WORKLOAD.model(SEED).state_dict()) - 0.1
    assert ddp["curve"][0][1] == pytest.approx(simulation.ddp_loss(heats[1].lr, 8, seed=1), abs=2e-3)
    # A ring of four sends 1.5 times the gradient, which is 3 bytes per parameter in bf16, and it crosses the link.
    parameters = sum(parameter.numel() for parameter in inner.WORKLOAD.model(SEED).parameters())
    assert ddp["traffic"]["sent"] > 8 * 3 * parameters


@pytest.mark.netns
@pytest.mark.usefixtures("warm_starts")
def test_the_loop_by_hand_loses_nothing_to_a_kill_and_stops_at_the_target() -> None:
    settings = Torchft(sync_every=4)
    undisturbed = [inner.held_out_loss(weights) for weights in islice(simulation.torchft_weights(settings), 3, 12, 4)]
    one = Heat("by_hand", "kill", 50.0, 20, torchft=settings, save_every=4, kill_step=4, down_s=0.0)
    record = heat.run(one, target=undisturbed[-1] + 0.01)
    assert [loss for _, loss, _ in record["curve"]] == pytest.approx(undisturbed, abs=2e-3)
    assert record["kill"]["restarted"] == LEARNERS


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


def test_a_heat_that_missed_its_pace_is_refused_and_only_that_one_is_resumed(
    results: Record, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    compute_s, ran = dict.fromkeys(("equal", "kill", "decay", "eight", "slow"), 0.5) | {"straggler": 1.5}, []

    def run(one: Heat, target: float) -> Record:
        ran.append(one.scenario)
        paces = [paced([0.5]), paced([compute_s[one.scenario]])]
        return made_up(one.seed, [[7.0, target, 100]]) | {"heat": asdict(one), "pace": paces}

    file = tmp_path / "results.json"
    file.write_text(json.dumps(results))
    monkeypatch.setattr(heat, "run", run)
    monkeypatch.setattr(heat, "run_lengths", run)
    monkeypatch.setattr(command, "missing", lambda: "")
    monkeypatch.setattr(sys, "argv", ["race", "--resume", "--only", "ours", "--json", str(file)])
    assert command.main() == 1
    assert sorted(json.loads(file.read_text())["heats"]["straggler"]) == ["ddp", "torchft"]
    text = file.with_suffix(".md").read_text()
    assert "| One learner killed | diloco | 7.0 s |" in text and "| diloco | 1 | 0.25 s | 6.00 s |" in text
    assert f"| {standings.TITLES['straggler']} | diloco | not run |" in text
    compute_s["straggler"] = 0.5
    assert command.main() == 0
    assert ran == ["equal", "straggler", "kill", "decay", "eight", "slow", "straggler"]
    file.write_text(json.dumps(results | {"parameters": 7}))
    with pytest.raises(SystemExit, match="has 7"):
        command.main()


@pytest.mark.parametrize(("needed", "lengths"), [(400, [384, 480, 576]), (600, [576, 672])])
def test_a_decaying_rate_is_timed_between_two_whole_runs(monkeypatch, needed, lengths):
    monkeypatch.setattr(heat, "run", lambda one: made_up(0, [[one.steps / 10, 9 - one.steps / 100, one.save_every]]))
    record = heat.run_lengths(Heat("ours", "decay", 50.0, 576), target := 9 - needed / 100)
    assert [step for _, _, step in record["curve"]] == lengths and len(record["pace"]) == len(lengths)
    assert standings.seconds(record | {"target": target}) == pytest.approx(needed / 10)


def test_the_descent_ends_where_no_neighbour_is_better():
    trials = search.descend(
        Torchft(), lambda one: abs(one.lr - 0.0135) + abs(one.outer_lr - 0.47) + abs(one.momentum - 0.7)
    )
    assert search.lowest(trials)["settings"] == asdict(Torchft(lr=0.0135, outer_lr=0.47))


def test_a_file_without_the_decaying_rate_is_still_reported(results, tmp_path, monkeypatch):
    del results["search"]["decay"], results["search"]["eight"], results["decayed_target"], results["target_of_eight"]
    (file := tmp_path / "old.json").write_text(json.dumps(results))
    monkeypatch.setattr(sys, "argv", ["race", "--report", "--json", str(file)])
    assert command.main() == 0 and "| DDP | 90.0 s | 6.00x |" in file.with_suffix(".md").read_text()


def test_only_rounds_with_all_learners_are_complete() -> None:
    events = [{"event": "merge", "members": [{}] * count} for count in (LEARNERS, LEARNERS - 1, LEARNERS)]
    assert heat.round_counts([{"event": "join"}, *events]) == {"merged": 3, "complete": 2}


def test_the_inner_step_is_that_of_the_quality_task() -> None:
    model, ours = inner.WORKLOAD.model(SEED), inner.Inner(0, 6e-3, adam=Adam(3))
    trainer = Run(DATA_PARALLEL, "small").trainer(model)
    batch = inner.WORKLOAD.batches(1000 * SEED, inner.WORKLOAD.batch)
    for step in range(3):
        trainer.step(batch(), step / 3)
        ours.prepare(ours.model(ours.batch()))
        ours.optimizer.step()
    torch.testing.assert_close(ours.model.state_dict(), model.state_dict())


def test_the_simulated_torchft_updates_one_fragment_at_a_time() -> None:
    first = inner.WORKLOAD.model(SEED)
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
    text = pages.markdown(tables.times(results))
    assert "| Equal learners | diloco | 15.0 s |  | 150 |" in text
    assert "| Equal learners | DDP | 90.0 s | 6.00x | 90 |" in text
    assert "| torchft DiLoCo | not within 30 s | more than 2.00x | - |" in text
    legends = [[label.get_text() for label in axes.get_legend().get_texts()] for axes in plot.draw(results).axes]
    assert legends == [["diloco: 15 s", "torchft DiLoCo: not reached", "DDP: 90 s"]] * 2


def test_each_seed_has_its_own_target_and_ratios_pair_the_seeds(results: Record) -> None:
    for seed, target in ((1, 2.8), (2, 1.8)):  # Ours takes 11 s and 16 s, and DDP takes 50 s and 100 s.
        heats = {name: made_up(seed, one["curve"]) for name, one in results["heats"]["equal"].items()}
        results["other_seeds"][str(seed)] = {"target": target, "decayed_target": 1.0, "heats": {"equal": heats}}
    text = pages.markdown(tables.times(results))
    assert "| DDP | 90.0 s (50.0 to 100.0) | 6.00x (4.55 to 6.25) |" in text
    assert "| not within 30 s, 21.0 s, not within 30 s |" in text
    del results["heats"]["equal"]["ours"]
    assert standings.ratio(results, "equal", "ddp") == "5.40x (4.55 to 6.25)"


def test_there_is_no_ratio_without_a_time_of_ours(results: Record) -> None:
    del results["heats"]["equal"]["ours"]
    results["heats"]["straggler"]["ours"]["curve"] = [[10.0, 3.0, 100]]
    assert [standings.ratio(results, scenario, "ddp") for scenario in results["heats"]] == ["-", "-"]


def test_the_recorded_page_is_that_of_the_recorded_results() -> None:
    page = pages.SPEED_PAGE.read_text()
    assert pages.filled(page, tables.of(json.loads(RESULTS.read_text()))) == page


def test_a_table_replaces_the_one_below_its_comment():
    page = "<!-- a -->\n\n| old |\n| --- |\n\nProse.\n\n<!-- b -->\n\n| kept |\n"
    assert pages.filled(page, {"a": [["x"], [r"\1"]]}) == page.replace("| old |\n| --- |", "| x |\n| --- |\n| \\1 |")
    assert pages.filled("<!-- a -->\n\nProse.\n", {"a": [["x"]]}) == "<!-- a -->\n\n| x |\n| --- |\n\nProse.\n"
    with pytest.raises(ValueError, match="0 times"):
        pages.filled(page, {"c": [["x"]]})
