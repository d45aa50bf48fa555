"""`diloco chaos`: the script, the relay, the command, and that every invariant can fail. `.ci/run` has a whole run."""

from __future__ import annotations

import asyncio
import json
import math
import shutil
import signal
from collections import Counter
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path

import pytest
from launch import forks
from typer.testing import CliRunner

from diloco._lab.chaos import cluster, command, experiment, faults, invariants, job
from diloco._lab.chaos.network import Network
from diloco._lab.chaos.outcome import ChaosOutcome, read_back
from diloco._lab.chaos.record import ChaosRecord, Hit, Violated
from diloco._lab.chaos.relay import Relay
from diloco._lab.chaos.script import SYNCER, FailureModel, Fault, draw
from diloco.cli import app


@pytest.mark.parametrize("kills", [1, 9, 20, 200])
def test_a_script_has_as_many_kills_as_asked_and_follows_from_its_seed(kills):
    script = draw(kills, 1, FailureModel(), job.LEARNERS)
    assert sum(fault.kind.startswith("kill") + (fault.again_s is not None) for fault in script) == kills
    assert script == draw(kills, 1, FailureModel(), job.LEARNERS) != draw(kills, 2, FailureModel(), job.LEARNERS)


def test_twenty_kills_come_with_every_kind_of_fault():
    script = draw(20, 0, FailureModel(), job.LEARNERS)
    assert {fault.kind for fault in script if fault.target == SYNCER} == set(faults.OF_SYNCER)
    assert {fault.kind for fault in script if fault.target != SYNCER} == set(faults.OF_LEARNER)
    assert Counter(fault.target == SYNCER for fault in script if fault.kind.startswith("kill")) == {True: 2, False: 16}


def test_shards_change_only_whom_the_faults_of_the_syncer_hit():
    script = draw(30, 0, FailureModel(), job.LEARNERS, shards=3)
    assert [replace(fault, shard=0) for fault in script] == draw(30, 0, FailureModel(), job.LEARNERS)
    assert sorted(fault.shard for fault in script if fault.target == SYNCER and "kill" in fault.kind) == [0, 1, 2]


def test_the_papers_parameters_set_the_times():
    assert FailureModel(speedup=1).gap_s == pytest.approx(26.3, abs=0.05)
    model = FailureModel(mtbi_chip_s=1e6, chips=1000, downscale_s=50, upscale_s=70, repair_s=1, speedup=10)
    script = draw(200, 0, model, job.LEARNERS)
    assert script[-1].at_s == pytest.approx(200 * 100, rel=0.03)
    assert {fault.lasts_s for fault in script if fault.kind == "kill"} == {5.0}
    assert sum(fault.lasts_s == 7.0 for fault in script) == 160
    assert not any(fault.lasts_s == 7.0 for fault in draw(200, 0, replace(model, repair_s=1e15), job.LEARNERS))


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--chips", "0"], "--chips must be a finite number above 0, got 0"),
        (["--preset", "diloco"], "--preset must be auto or finetune, got 'diloco'"),
        (["--repair-s", "nan"], "--repair-s must be a finite number above 0, got nan"),
        (["--speed-variance", "1"], "--speed-variance must be at least 0 and below 1"),
        (["--shards", "5"], "--shards must be from 1 to 4"),
        (["--json", "/no/such/file.json"], "cannot be written"),
        (["--picture", "x.nonsense"], "is no kind of picture"),
        (["--keep", str(Path(__file__).parent)], "is not empty"),
    ],
)
def test_bad_arguments_are_refused_before_anything_starts(arguments, words):
    done = CliRunner().invoke(app, ["chaos", *arguments])
    assert done.exit_code == 2 and words in done.output


def test_a_relay_passes_nothing_while_unplugged_and_everything_afterwards():
    async def echo(reader, writer):
        writer.write(await reader.readexactly(5))
        writer.close()

    async def talk():
        async with await asyncio.start_server(echo, "127.0.0.1", 0) as server:
            with closing(Relay()) as relay:
                port = await relay.listen(server.sockets[0].getsockname()[1])
                reader, writer = await asyncio.open_connection("127.0.0.1", port)
                relay.change(delay_ms=5, loss=1.0)
                relay.unplug()
                writer.write(b"hello")
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(reader.read(1), 0.6)
                relay.plug()
                assert await reader.read() == b"hello"
                writer.close()

    asyncio.run(talk())


def outcome_of(*events, hits=()) -> ChaosOutcome:
    return ChaosOutcome(ChaosRecord(Path(), list(hits)), list(events), {})


def about(event: str, epoch: int, n: int) -> dict:
    return {"event": event, "fragment": 0, "version": [epoch, n]}


@pytest.mark.parametrize(
    ("then", "holds"),
    [
        (about("merge", 2, 5), True),
        (about("merge", 2, 4), False),
        (about("merge", 2, 6), False),
        (about("merge", 1, 5), False),
        ({"event": "epoch", "epoch": 2}, False),
    ],
)
def test_a_version_out_of_turn_is_a_violation(then, holds):
    assert any(invariants.versions(outcome_of({"event": "epoch", "epoch": 2}, about("init", 2, 4), then))) != holds


@pytest.mark.parametrize(("mode", "kept", "holds"), [("merge", 5, True), ("merge", 4, False), ("async", 4, True)])
def test_a_lost_version_is_a_violation_where_it_was_promised(mode, kept, holds):
    start = {"event": "start", "settings": {"durability": mode}}
    assert any(invariants.durability(outcome_of(start, about("published", 1, 5), about("init", 2, kept)))) != holds


@pytest.mark.parametrize("poisoned", [False, True])
@pytest.mark.parametrize("cause", ["stale", "nonfinite"])
def test_refusing_the_wrong_learners_is_a_violation(poisoned, cause):
    join = {"event": "join", "incarnation": "a", "pid": 7}
    refuse = {"event": "refuse", "incarnation": "a", "cause": cause, "text": ""}
    run = outcome_of(join, refuse, hits=[Hit("nan", "learner-0", 7, "merged", 0, 1)] * poisoned)
    assert any(invariants.quarantine(run)) == (poisoned != (cause == "nonfinite"))


@pytest.mark.parametrize(("norm", "holds"), [(3.0, True), (job.SPOILT, False)])
def test_merging_a_spoilt_contribution_is_a_violation(norm, holds):
    merge = {"event": "merge", "members": [{"learner": "learner-0", "norm": norm}]}
    assert any(invariants.quarantine(outcome_of(merge))) != holds


@pytest.mark.parametrize(("end", "holds"), [(2.03, True), (2.05, False), (1.95, True), (math.nan, False)])
def test_a_higher_loss_is_a_violation(end, holds):
    assert any(invariants.loss(end, 2.0)) != holds


def test_a_crash_or_a_standstill_is_a_violation(tmp_path, monkeypatch):
    name = job.LEARNERS[0]

    async def violated(waiting) -> str:
        with pytest.raises(Violated) as caught:
            await waiting
        return caught.value.violation.invariant

    async def break_things(run: cluster.ChaosCluster):
        await run.start_learner(name)
        await run.until(lambda: run.learners[name].steps > 0, "a step")
        run.learners[name].send(signal.SIGSTOP)
        monkeypatch.setattr(cluster, "PATIENCE_S", 0.1)
        monkeypatch.setattr(faults, "REPORT_EVERY", 10**6)  # more than can still be on their way
        assert await violated(faults.stop_syncer(run, Fault(0, "stop", SYNCER, 0))) == "nobody_waits"
        assert await violated(run.next_round()) == "progress"
        monkeypatch.undo()
        run.learners[name].send(signal.SIGKILL)
        assert await violated(run.next_round()) == "no_crash"
        run.learners.pop(name).process.close()
        run.shards[0].process.kill()
        assert await violated(run.next_round()) == "no_crash"

    with (
        ExitStack() as stack,
        closing(cluster.ChaosCluster(ChaosRecord(tmp_path), forks(), Network(False, stack), 0, 0)) as run,
    ):
        asyncio.run(break_things(run))


@pytest.mark.timeout(240)
@pytest.mark.usefixtures("warm_starts")
def test_a_run_without_root_is_reported_and_damage_to_its_files_is_found(tmp_path, monkeypatch):
    script = [Fault(0, kind, job.LEARNERS[i % 4], 0.2) for i, kind in enumerate(faults.OF_LEARNER)]
    monkeypatch.setattr(command, "draw", lambda *_: [*script, Fault(1, "kill_on_full_disk", SYNCER, 0.1)])
    monkeypatch.setattr(job, "LEAST_TOKENS", 1)
    monkeypatch.setattr(experiment, "LAST_MERGES", 4)
    monkeypatch.setattr("diloco._lab.chaos.outcome.POINTS", 2)
    monkeypatch.setattr(invariants, "LOSS_TOLERANCE", -1.0)  # one violation for certain
    file, picture, folder = tmp_path / "report.json", tmp_path / "run.png", tmp_path / "kept"
    done = CliRunner().invoke(app, f"chaos --in-process --json {file} --picture {picture} --keep {folder}")
    assert done.exit_code == 1 and "VIOLATED loss" in done.output, done.output
    report = json.loads(file.read_text())
    assert [one["invariant"] for one in report["violations"]] == ["loss"]
    assert (report["kills"], report["kills_of_merged_learners"], report["kills_of_syncer_in_round"]) == (2, 1, 1)
    assert all(f"pid {fault['pid']}" in done.output for fault in report["faults"])
    assert report["goodput"] > 0 and report["ledger"]["merged"] > 0 and set(report["loss"]) == {"end", "undisturbed"}
    assert picture.read_bytes().startswith(b"\x89PNG")

    def violated(run: ChaosOutcome) -> set[str]:
        return {one.invariant for one in invariants.violations_of(run)}

    record = ChaosRecord(folder / "reference")
    run = read_back(record)
    assert violated(run) == set()
    run.weights["lm_head.weight"][0, 0] = math.nan
    assert violated(run) == {"quarantine", "storage"}
    next(record.ledgers.iterdir()).unlink()
    for path in (*record.capture.iterdir(), *record.state.glob("fragment-0000-*")):
        path.write_bytes(path.read_bytes()[::-1])
    assert violated(read_back(record)) == {"ledger", "replay", "storage"}


@pytest.mark.timeout(240)
@pytest.mark.usefixtures("warm_starts")
def test_shards_are_killed_one_at_a_time_and_checked_as_one_run(tmp_path, monkeypatch):
    script = [Fault(0, "kill", SYNCER, 0.1, shard=0), Fault(0, "kill_on_full_disk", SYNCER, 0.1, shard=1)]
    monkeypatch.setattr(command, "draw", lambda *_: script)
    monkeypatch.setattr(job, "LEAST_TOKENS", 1)
    monkeypatch.setattr(experiment, "LAST_MERGES", 4)
    monkeypatch.setattr("diloco._lab.chaos.outcome.POINTS", 4)
    monkeypatch.setattr(invariants, "LOSS_TOLERANCE", -1.0)  # so short a run cannot be compared
    file, folder = tmp_path / "report.json", tmp_path / "kept"
    done = CliRunner().invoke(app, f"chaos --in-process --shards 2 --json {file} --keep {folder}")
    assert "ok       one_run" in done.output, done.output
    report = json.loads(file.read_text())
    assert [one["invariant"] for one in report["violations"]] == ["loss"], done.output
    assert [fault["shard"] for fault in report["faults"] if fault["kind"] == "kill"] == [0, 1]
    assert (report["shards"], report["kills_of_syncer_in_round"], len(report["fragment_versions"])) == (2, 2, 4)
    assert report["curves"]["disturbed"][-1][0] == report["merged_tokens"]

    record = ChaosRecord(folder / "reference", shards=2)
    assert invariants.violations_of(read_back(record)) == []
    shutil.rmtree(record.state / "shard-1-of-2")
    record.event_logs[1].write_text("")
    assert {one.invariant for one in invariants.violations_of(read_back(record))} == {"ledger", "storage"}
