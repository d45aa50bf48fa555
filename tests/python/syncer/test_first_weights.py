"""Whose weights a run begins with. tests/cpp/sim/first_weights_test.cpp has the races and the restarts."""

from __future__ import annotations

import pytest
import torch
from described import describe_launch
from launched import until

import diloco
from diloco._lab.testing import ProcessError


def filled(value: float) -> torch.nn.ParameterDict:
    return torch.nn.ParameterDict({f"w{i}": torch.nn.Parameter(torch.full((4, 4), value)) for i in range(4)})


def values(model: torch.nn.Module) -> set[float]:
    return {value for parameter in model.parameters() for value in parameter.flatten().tolist()}


@pytest.mark.parametrize("shards", [1, 2])
def test_an_evaluators_weights_give_way_to_a_learner_with_an_optimizer(syncer, shards):
    servers = [syncer(options=["--shard", f"{index}/{shards}"]) for index in range(shards)]
    address = ",".join(server.endpoint for server in servers)
    bare, loaded = filled(0.0), filled(1000.0)
    with (
        diloco.Learner(bare, address, learner_id="evaluator", join_timeout_s=100) as evaluator,
        diloco.DiLoCoOptimizer(torch.optim.SGD(loaded.parameters()), loaded, syncer=address, join_timeout_s=100),
    ):
        assert values(loaded) == {1000}
        until(lambda: (evaluator.step(0), values(bare))[1] == {1000})
    servers[0].wait_line("[first-weights-replaced]")


@pytest.mark.parametrize("shards", [1, 2])
def test_a_bare_learner_that_closes_before_the_others_come_seeds_the_run(syncer, shards):
    servers = [syncer(options=["--shard", f"{index}/{shards}"]) for index in range(shards)]
    address, fresh = ",".join(server.endpoint for server in servers), filled(0.0)
    diloco.Learner(filled(1000.0), address, join_timeout_s=100).close()
    for server in servers:
        server.wait_for("leave")
    with diloco.DiLoCoOptimizer(torch.optim.SGD(fresh.parameters()), fresh, syncer=address, join_timeout_s=100):
        assert values(fresh) == {1000}


@pytest.mark.parametrize("options", [{}, {"join_timeout_s": 10}], ids=str)
def test_a_bare_learner_that_stays_connected_does_not_seed_the_run(syncer, options):
    server, own = syncer(), filled(1000.0)
    with (
        diloco.Learner(filled(7.0), server.endpoint, **options),
        diloco.DiLoCoOptimizer(torch.optim.SGD(own.parameters()), own, server.endpoint, join_timeout_s=100),
    ):
        assert values(own) == {1000}


def test_a_launched_syncer_takes_no_weights_from_an_evaluator(syncer, monkeypatch, caplog):
    server, loaded = syncer(options=["--launched"]), filled(1000.0)
    with diloco.Learner(filled(0.0), server.endpoint, learner_id="evaluator", join_timeout_s=3):
        assert "To evaluate the run's weights, raise join_timeout_s" in caplog.text
        describe_launch(monkeypatch, is_launched=True)
        with diloco.Learner(loaded, server.endpoint, learner_id="trainer", join_timeout_s=100):
            assert server.wait_for("init")["from"] == "trainer" and values(loaded) == {1000}


def test_among_bare_learners_a_giver_that_never_trains_is_named(syncer):
    server = syncer(sync_every=4, num_fragments=4)
    diloco.Learner(filled(0.0), server.endpoint, learner_id="evaluator", join_timeout_s=100).close()
    with diloco.Learner(filled(1000.0), server.endpoint, join_timeout_s=100) as trainer:
        for _ in range(4):
            trainer.step()
        server.wait_line("the run began with the weights of learner 'evaluator', which has not trained")
        server.wait_line("[first-weights-idle]")


@pytest.mark.parametrize("awaits", [False, True])
def test_trained_weights_outlive_a_syncer_that_a_fresh_learner_reaches_first(syncer, tap, caplog, awaits):
    settings = {"sync_every": 4, "num_fragments": 1}
    cable, trained, fresh = tap(syncer(**settings)), filled(1000.0), filled(0.0)
    rebuilt = syncer(env={"DILOCO_AWAIT_WEIGHTS": "1"} if awaits else {}, **settings)
    with (
        diloco.Learner(trained, cable.endpoint, learner_id="late") as late,
        diloco.Learner(fresh, rebuilt.endpoint, learner_id="fresh", join_timeout_s=0) as first,
    ):

        def train_until(done):
            until(lambda: (late.step(), first.step(), done())[-1])

        train_until(lambda: late.stats()["contributions_merged"])
        train_until(lambda: first.stats()["contributions_merged"] or "may bring them" in rebuilt.status()["waiting"])
        cable.target = ("127.0.0.1", rebuilt.port)
        cable.cut_all()
        train_until(lambda: values(trained) == values(fresh) or "had begun anew" in caplog.text)
        assert (values(trained), values(fresh)) == ({1000}, {1000 if awaits else 0})


def test_an_unclear_wish_to_await_weights_is_refused(syncer):
    with pytest.raises(ProcessError, match="DILOCO_AWAIT_WEIGHTS is 'yes'; expected 1"):
        syncer(env={"DILOCO_AWAIT_WEIGHTS": "yes"})
