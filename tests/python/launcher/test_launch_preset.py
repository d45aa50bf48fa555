"""The command of the README, with new interpreters and no setting."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from launched import SCRIPT, assert_delivered, events, logs, saved_model, training

from diloco._lab.testing import Process


@pytest.mark.timeout(300)
def test_two_learners_train_under_auto(program: Callable[..., Process], nobody: str, tmp_path: Path) -> None:
    out = tmp_path / "run"
    command = ["launch", "--learners", 2, "--max-tokens", "2e7", "--out", out]
    launcher = program(*command, SCRIPT, nobody, tmp_path, module="diloco", forks=None)
    learners = [training(out, f"learner-{number}") for number in range(2)]
    (tmp_path / "hurry").touch()
    assert launcher.wait() == 0, launcher.tail() + logs(out)
    assert events(out, "start")[0]["settings"]["merge"] == "iso"
    assert len(events(out, "fit")[0]["settings"]) == 6  # the launcher fixes none of them
    for learner in learners:
        assert_delivered(out, learner)
    assert all(weights.isfinite().all() for weights in saved_model(out).values())
