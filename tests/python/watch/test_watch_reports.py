"""What a syncer's status has for the page: the loss that learners report, and the completeness of rounds."""

from __future__ import annotations

import math

import pytest
import torch
from launched import until
from watching import QUICK, url_of, view_at

import diloco
from diloco._learner.parts.loss import LossMean


def test_losses_are_averaged_between_readings() -> None:
    mean = LossMean(iter([0.0, 0.1, 0.2, 0.5, 1.0, 1.5]).__next__)
    with_graph = torch.ones(1, requires_grad=True) * 2
    losses = [7, with_graph, torch.tensor(3.0, dtype=torch.bfloat16), 4.0, math.inf, 1.0]
    assert [mean.add(loss) for loss in losses] == [7.0, None, None, 3.0, math.inf, 1.0]


@pytest.mark.parametrize(("loss", "got"), [(torch.ones(3), r"shape \[3\]"), ("2.5", "'2.5'"), (None, "None")])
def test_what_is_no_loss_is_refused(loss, got) -> None:
    with pytest.raises(TypeError, match=f"expected a real number .* got .*{got}"):
        LossMean().add(loss)


def test_the_status_has_the_last_loss_and_tells_none_from_not_finite(syncer) -> None:
    running, model = syncer(**QUICK), torch.nn.Linear(2, 2)
    optimizer = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, running.endpoint)

    def reported(loss=None):
        if loss is not None:
            optimizer.report_loss(loss)
        (row,) = running.status()["learners"]
        return row["loss"], row["loss_finite"]

    assert reported() == (None, True)
    until(lambda: reported(torch.tensor(-1.5)) == (-1.5, True))
    until(lambda: reported(math.nan) == (None, False))
    until(lambda: reported(0.0) == (0.0, True))
    assert optimizer.stats()["reconnects"] == 0
    optimizer.close()


def test_rounds_without_a_frozen_learner_are_incomplete(syncer, learner) -> None:
    running = syncer(**QUICK, heartbeat_timeout_s=100)
    learner(running, "a")
    frozen = learner(running, "b", seed=1)
    running.wait_merges("b", 4)
    frozen.pause()
    until(
        lambda: {row["id"]: row["in_rounds"] < 0.1 for row in running.status()["learners"]} == {"a": False, "b": True}
    )
    before = running.status()
    running.wait_merges("a", 5)
    after = running.status()
    rounds = after["rounds_merged"] - before["rounds_merged"]
    grown = {key: after["completeness"][key] - count for key, count in before["completeness"].items()}
    assert rounds > 0 and grown == {"complete_rounds": 0, "expected": 2 * rounds, "contributions": rounds}
    assert before["completeness"]["complete_rounds"] > 0
    frozen.kill()
    until(lambda: running.status()["completeness"]["complete_rounds"] > before["completeness"]["complete_rounds"])


@pytest.mark.netns
def test_a_narrow_link_is_named_as_the_limit(syncer, learner, host, link) -> None:
    here, there = host("syncer"), host("a")
    cable = link(there, here, rate_mbit=5)
    running = syncer(bind="0.0.0.0:0", insecure=True, place=here, options=["--http", "127.0.0.1:0"], **QUICK)
    learner(f"{cable.address(here)}:{running.port}", "a", place=there, width=384)

    def view():
        return here.call(lambda: view_at(url_of(running)))

    until(
        lambda: "The network limits the run: learner 'a'" in view()["limit"]["sentence"], lambda: str(view()["limit"])
    )


def test_a_learner_that_delivers_its_work_is_finished_and_not_lost(syncer) -> None:
    running = syncer(options=["--http", "127.0.0.1:0"], **QUICK)
    with diloco.Learner(torch.nn.Linear(2, 2), running.endpoint) as one:
        one.step(10)
        one.close(finish=True)
    until(lambda: [row["state"] for row in view_at(url_of(running))["learners"]] == ["finished"])
