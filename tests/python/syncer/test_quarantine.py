"""Finite contributions that still make no sense, on real processes (F102, F148). NaN is in test_cases_wire.py."""

from __future__ import annotations

import math

from tiny_learner import make_model

import diloco

HUGE_ONCE = """
import sys, diloco, torch
from tiny_learner import Task, make_model, loss_of, say
diloco.logs.log_to_stderr()
model, task = make_model(64, 2, 0), Task(1, 8)
opt = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), lr=0.05), model, syncer=sys.argv[1], learner_id="sick",
                             ledger_dir=sys.argv[2], tokens=lambda: 8)
broken = False
for step in range(1, 10**9):
    opt.zero_grad(); loss_of(model, task.sample()).backward(); opt.step()
    if not broken and opt.stats()["contributions_merged"] > 60:
        broken = True
        with torch.no_grad(): model[2].weight[0, 0] = 1e30
        say("broken", step=step)
    if step % 10 == 0: say("step", step=step)
"""


def test_one_huge_weight_is_refused_and_nobody_else_notices(run, program):
    """F102: a weight becomes 1e30. The tensor is named, the global weights stay, the learner is healed."""
    syncer = run.syncer(max_carry_steps=10**6)  # or a round that it misses may drop the weight before it is sent
    well = run.learner(syncer, "well")
    sick = program(syncer.endpoint, run.ledgers, code=HUGE_ONCE, name="sick")
    sick.wait_for("broken")
    refused = syncer.wait_for("refuse", lambda event: event["cause"] == "norm")
    assert refused["learner"] == "sick" and "'2.weight'" in refused["text"] and "max_norm_ratio" in refused["text"]
    sick.wait_line("the global weights are taken again")
    syncer.wait_merges("sick", 8)  # it is a member again
    assert math.isfinite(well.steps(20)["held_out"]) and well.steps(1)["held_out"] < 10
    status = syncer.status()
    assert status["refused"]["norm"] >= 1 and "nonfinite" not in status["refused"]
    sick.terminate()
    sick.wait()
    ledger = run.end(syncer, well)["ledger"]
    assert ledger["discarded"]["refused"] > 0


def test_a_change_to_an_older_anchor_is_refused(run):
    """Against a version that the learner itself has said to have replaced: F148's delta of three rounds ago."""
    from raw_learner import RawLearner, layout_of

    syncer = run.syncer(heartbeat_timeout_s=60, wire_dtype="f32")  # as the learner written by hand has it
    steady = run.learner(syncer, "steady")
    syncer.wait_merges("steady", start=0)  # its weights are the run's
    with RawLearner(syncer.endpoint, layout_of(make_model(64, 2, 0)), "liar") as raw:
        raw.adopt_all()
        first = dict(raw.versions)
        while any(raw.versions[p] <= first[p] for p in first):  # newer ones of everything
            raw.image()
        raw.step()
        pull = raw.control.expect("pull")
        raw.contribute(pull, base=list(first[pull.body()["fragment"]]))
        verdict = raw.control.expect("verdict").body()
    assert "the learner had adopted" in verdict["text"] and verdict["readopt"]
    assert syncer.wait_for("refuse", lambda event: event["learner"] == "liar")["cause"] == "anchor"
    assert diloco.status(syncer.endpoint)["refused"]["anchor"] == 1
    run.end(syncer, steady)


def test_honest_learners_are_never_refused(run):
    """A run with the default bound, unequal learners, one of them killed and back: nothing is called implausible."""
    syncer = run.syncer()
    learners = [
        run.learner(syncer, "slow", seed=1, step_time_s=0.03, lr=0.02),
        run.learner(syncer, "adam", seed=2, optimizer="adamw", lr=0.003),
        run.learner(syncer, "fast", seed=3, step_time_s=0.002),
    ]
    for one in learners:
        syncer.wait_merges(one.learner_id, 40, start=0)
    learners[2].kill()
    learners[2] = run.learner(syncer, "fast", seed=4)
    syncer.wait_merges("fast", 20)
    assert set(syncer.status()["refused"]) <= {"stale"}
    run.end(syncer, *learners)
