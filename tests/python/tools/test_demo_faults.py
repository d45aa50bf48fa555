"""The demo's checks under real faults. test_demo_checks.py spoils invented runs, one detail at a time."""

from __future__ import annotations

from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
import torch
from launch import forks

import diloco
from diloco._lab.demo import checks, experiment, paired
from diloco._lab.demo.cluster import DemoCluster
from diloco._lab.demo.record import DemoRecord, Paired
from diloco._lab.demo.table import DemoScreen
from diloco._lab.testing import Process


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
def test_faults_of_a_real_run_fail_their_checks(nobody: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Merges hardly move the weights, the slowest and the restarted learner reach no syncer, and a ledger is lost."""

    class Faulty(DemoCluster):
        def start_syncer(self, name: str, *options: str) -> tuple[Process, str]:
            return super().start_syncer(name, *options, "--outer-lr", "1e-4")

        def start_python(self, name: str, module: str, config: dict[str, Any], fork: bool = True) -> Process:
            if name in ("learner-3.0", "learner-1.1"):
                config["syncer"] = nobody
            if name == "learner-2.0":
                config["ledger_dir"] = str(tmp_path)
            return super().start_python(name, module, config)

    monkeypatch.setattr(experiment, "DemoCluster", Faulty)
    monkeypatch.setattr(experiment, "ForkServer", lambda env: nullcontext(forks()))
    monkeypatch.setattr(experiment, "MERGE_PATIENCE_S", 0.0)
    monkeypatch.setattr(experiment, "QUICK_PAIRS", 1)
    record = experiment.run_experiment(0, 36, True, tmp_path, DemoScreen(plain=True))
    found = {check.name: check for check in checks.run_checks(record)}
    assert [name for name, check in found.items() if check.ok] == ["blocked"], found
    assert record.rounds and record.losses.end == pytest.approx(record.losses.start, rel=0.05)
    assert [found[name].value for name in ("nobody_starved", "kill_unnoticed", "came_back")] == [0, 0, 0]
