"""The demo's checks under real faults. test_demo_checks.py spoils invented runs, one detail at a time."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from launch import run_python

import diloco
from diloco._lab.demo import checks, experiment, paired
from diloco._lab.demo.plan import DemoFolder, DemoOptions
from diloco._lab.demo.record import DemoRecord, Paired


@pytest.mark.parametrize(("mode", "holds"), [("decoupled", True), ("lockstep", False)])
def test_a_learner_that_waits_for_its_syncer_is_blocked(
    syncer: Any, monkeypatch: pytest.MonkeyPatch, mode: str, holds: bool
) -> None:
    if not holds:
        monkeypatch.setattr(paired, "PATIENCE_S", 2.0)
    server = syncer(preset="auto", mode=mode, heartbeat_timeout_s=3600)
    model = torch.nn.Linear(4, 4)
    model(torch.ones(4)).sum().backward()
    optimizer = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, syncer=server.endpoint)
    made = paired.steps_without_syncer(optimizer, server.pid)
    optimizer.close()
    assert checks.blocked(DemoRecord(0, 0, paired=Paired(free_steps=made))).ok == holds


@pytest.mark.timeout(400)
def test_faults_of_a_real_run_fail_their_checks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Merges hardly move the weights, and a ledger is lost."""

    def without_a_ledger(folder: DemoFolder) -> dict[str, Any]:
        next(folder.run.glob("ledgers/learner-2.*")).unlink()
        return audit(folder)

    audit = experiment._audit
    monkeypatch.setattr(experiment, "_audit", without_a_ledger)
    monkeypatch.setattr(experiment, "LAUNCH", [*experiment.LAUNCH, "--setting", "outer_lr=1e-4"])
    monkeypatch.setattr(experiment, "QUICK_PAIRS", 1)
    record = experiment.run_experiment(DemoOptions(steps=36, quick=True), tmp_path)
    failed = [check for check in checks.run_checks(record) if not check.ok]
    assert [check.name for check in failed] == ["matches_data_parallel", "better_than_alone", "ledger_exact"], failed
    assert record.rounds and record.losses.end == pytest.approx(record.losses.start, rel=0.05)


HOOKS_OF_A_STEP = """
import torch
from diloco._lab.workload.timed import TimedAdamW
optimizer = TimedAdamW(torch.nn.Linear(2, 2).parameters())
optimizer.register_step_pre_hook(lambda *_: print("hook"))
optimizer.step()
"""


def test_a_timed_step_runs_its_hooks_once_in_a_process_without_other_optimizers() -> None:
    """The inner step is scaled by a hook."""
    assert run_python("-c", HOOKS_OF_A_STEP, cold=True).stdout.split() == ["hook"]
