"""`diloco bench fleet` and its light learners: what is done, reported and refused. Never how fast it is."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from launch import run_program
from typer.testing import CliRunner

from diloco import audit
from diloco._lab.bench import fleet
from diloco._lab.bench.cost import Cost, merge_bytes
from diloco._lab.bench.fleet_cell import Cell, Stretch, fleet_program, measure
from diloco._lab.bench.rows import table
from diloco._lab.testing.child import Process
from diloco._lab.testing.processes import SyncerProcess
from diloco._tools.doctor import machine
from diloco.cli import app

ROWS = ["fleet_rounds", "fleet_fairness", "fleet_tail", "fleet_cost", "fleet_memory", "virtual_cluster"]
SMALL = Cell(learners=3, parameters=20_000, fragments=2, step_s=0.01, sync_every=4, seconds=0.5, spread=1.0)


class SmallOptions(fleet.FleetOptions):
    def fleets(self) -> list[Cell]:
        return [replace(SMALL, learners=1), SMALL]

    def sizes(self) -> list[Cell]:
        return [SMALL, replace(SMALL, parameters=10**12)]

    def memory_cell(self) -> Cell:
        return replace(SMALL, settings={"outer_optimizer": "nesterov", "outer_momentum": 0.9})


def test_the_syncer_keeps_its_memory_bound_while_its_threads_replace_the_weights() -> None:
    cell = fleet.FleetOptions().memory_cell()
    stretch = measure(cell)
    assert fleet.STATE_BYTES * cell.parameters < stretch.peak_bytes <= fleet.memory_bound(cell, stretch)


def test_a_fleet_trains_without_torch_and_its_account_is_exact(tmp_path: Path) -> None:
    log = tmp_path / "events.jsonl"
    with SyncerProcess(event_log=log, sync_every=4, num_fragments=2) as syncer:
        options = {"syncer": syncer.endpoint, "learners": 3, "of": 3, "parameters": 20_000, "step-s": 0.01}
        words = [str(word) for name, value in options.items() for word in (f"--{name}", value)]
        with Process([fleet_program(), *words, "--ledger-dir", str(tmp_path)], name="fleet") as light:
            light.wait_for("ready")
            assert "torch" not in Path(f"/proc/{light.pid}/maps").read_text()
            light.tell("start")
            for number in range(3):
                syncer.wait_merges(f"light-{number:03}", 2)
            light.close_stdin()
            report = light.wait_for("done")
            assert light.wait() == 0
        assert syncer.stop() == 0
    assert [one["id"] for one in report["learners"]] == ["light-000", "light-001", "light-002"]
    for one in report["learners"]:
        assert one["tokens"] == 1000 * one["steps"] > 0
        assert len(one["adopted"]) > 0
    found = audit.audit(audit.read_events([log])[0], audit.read_ledgers(tmp_path))
    assert found["errors"] == []
    assert found["ledger"]["merged"] > 0
    for merge in (event for event in syncer.events if event["event"] == "merge"):
        assert all(member["answer_s"] >= 0 for member in merge["members"])


def test_every_row_is_there_with_its_goal() -> None:
    said: list[str] = []
    found = fleet.run(SmallOptions(quick=True, megabytes=1), 10**9, said.append)
    rows = fleet.rows(found)
    assert [row.name for row in rows] == ROWS
    assert all(row.goal > 0 and row.value > 0 and row.yardstick > 0 for row in rows)
    screen = fleet.tables(found)
    assert "left out: takes" in screen
    assert "next bottleneck" in screen
    assert len(said) == 6
    values = json.loads(json.dumps(fleet.values(found)))
    assert [one["learners"] for one in values["cells"]] == [1, 3, 3, 3, 3]
    assert values["cells"][3]["left_out"]
    assert values["cells"][1]["cpu_s_per_round"] > 0
    assert values["cells"][1]["model_s_per_round"] > 0


def stretch(**changes: Any) -> Stretch:
    whole = Stretch(
        seconds=10.0,
        rounds=10,
        members=2000,
        bytes_in=2_000_000_000,
        bytes_out=4_000_000_000,
        frames=30_000,
        cpu_s={"io": 2.0, "zmq": 1.0},
        load_cpu_s=8.0,
        answer_s=[0.1] * 99,
        adopt_s=[0.5],
        resident_bytes=1,
        peak_bytes=1,
        most_rounds_open=1,
        merged_shares=[0.9] * 200,
    )
    return replace(whole, **changes)


def rows_of(**changes: Any) -> dict[str, bool]:
    cell = fleet.FleetOptions().fleet(200)
    one = stretch(**changes)
    cost = Cost(transport=3e9, memory=2e10, message_s=1e-5)
    small = replace(cell, learners=8, parameters=16 << 20, fragments=24)
    found = fleet.FleetResults(cost, [(cell, one)], [], (small, one), [changes.get("rate", 3e5)])
    return {row.name: row.reached for row in fleet.rows(found)}


def test_each_row_can_miss_its_goal() -> None:
    assert all(rows_of().values())
    assert not rows_of(rounds=5)["fleet_rounds"]
    assert not rows_of(merged_shares=[0.9, 0.5])["fleet_fairness"]
    assert not rows_of(answer_s=[0.1] * 90 + [1.1] * 10)["fleet_tail"]
    assert not rows_of(cpu_s={"io": 9.0})["fleet_cost"]
    assert not rows_of(peak_bytes=3 * 10**8)["fleet_memory"]


def test_the_cost_of_a_round_is_the_sum_of_its_terms() -> None:
    cell = Cell(learners=2, parameters=2000, fragments=2, step_s=1.0, sync_every=4, seconds=1.0)
    one = stretch(rounds=3, members=6, bytes_in=100, bytes_out=200, frames=7)
    # a fragment has 4000 bytes, a contribution 2000; weights and image of sgd
    assert merge_bytes(cell, one) == 6 * 3 * 2000 + 3 * 4 * 4000
    cost = Cost(transport=1e3, memory=1e6, message_s=0.5)
    assert cost.of(cell, one) == pytest.approx(300 / 1e3 + 84_000 / 1e6 + 7 * 0.5)


def test_a_fleet_too_large_for_the_machine_says_how_much_it_takes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine, "memory", lambda: machine.Memory(1 << 20, "the machine"))
    result = CliRunner().invoke(app, ["bench", "fleet"])
    assert result.exit_code == 2
    assert "diloco bench fleet: this takes " in result.output
    assert "GiB of memory, and the machine has 1.0 MiB left" in result.output


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["--learners", "9", "--of", "9"], "expected 1 to 8 in one process, got 9"),
        (["--learners", "2", "--first", "3", "--of", "4"], "learners 3 to 4 are not in a fleet of 4"),
        (["--step-s", "0"], "expected more than 0"),
        (["--parameters", "1", "--tensors", "2"], "at least one parameter"),
        (["--syncre", "x"], "--help lists every option"),
    ],
)
def test_arguments_that_cannot_work_are_refused(words: list[str], text: str) -> None:
    command = [fleet_program(), "--syncer", "127.0.0.1:1", *words]
    done = run_program(*command, timeout_s=30)
    assert done.returncode == 2
    assert text in done.stderr


def test_a_syncer_that_is_not_there_is_trouble_and_no_hang() -> None:
    command = [fleet_program(), "--syncer", "127.0.0.1:1", "--join-s", "5"]
    done = run_program(*command, timeout_s=60)
    assert done.returncode == 1
    assert "could not join the run" in done.stderr


def test_a_measured_stretch_is_of_a_run_that_went_on() -> None:
    """Also if no round falls into the time that the cell asks for."""
    assert measure(replace(SMALL, seconds=0.0)).rounds >= 3
    one = measure(SMALL)
    assert one.rounds > 0
    assert one.members >= one.rounds
    assert one.bytes_in > 0 and one.bytes_out > one.bytes_in  # bf16 up, f32 down
    assert {"diloco-io", "diloco-worker"} <= one.cpu_s.keys()
    assert 0 < min(one.merged_shares) <= max(one.merged_shares) <= 1
    assert table([])
