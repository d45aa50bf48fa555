"""A learner that got only named_parameters() starts without a syncer, and later meets a run that has buffers."""

import pytest
import torch
from launched import until
from whole_model import Whole, assert_equal

import diloco

SETTINGS = {"sync_every": 4, "num_fragments": 1, "outer_optimizer": "sgd", "outer_lr": 1.0, "merge": "mean"}


class LateRun:
    """A learner with the whole module has begun it. Nobody answers at `address` until come_up()."""

    def __init__(self, run, cable):
        self.run, self._cable, self.address = run, cable, cable.endpoint
        self.syncer, self.model = run.syncer(**SETTINGS), Whole()
        self.model(torch.randn(8, 32))
        self._with_module(self.model).close()

    def _with_module(self, model):
        return diloco.Learner(model, self.syncer.endpoint, ledger_dir=self.run.ledgers, join_timeout_s=100)

    def train(self):
        learner = self._with_module(self.model)
        learner.step(7)
        learner.close(finish=True)

    def come_up(self):
        self._cable.target = ("127.0.0.1", self.syncer.port)

    def assert_has_moved_by(self, amount, tokens):
        assert diloco.status(self.syncer.endpoint)["trained"]["late"] == tokens
        with self._with_module(model := Whole()):
            assert_equal(dict(model.named_buffers()), dict(self.model.named_buffers()))
            torch.testing.assert_close(model.first.bias, self.model.first.bias + amount)
        self.run.end(self.syncer)


@pytest.fixture
def late(run, tap, nobody):
    return LateRun(run, tap(nobody))


@pytest.mark.parametrize("meets_it_in", ["step", "recover", "close"])
def test_it_joins_with_the_work_that_it_has_done_alone(late, meets_it_in):
    model = Whole()
    named = model.named_parameters(remove_duplicate=False)
    with diloco.Learner(named, late.address, learner_id="late", ledger_dir=late.run.ledgers) as learner:
        if meets_it_in == "recover":
            late.come_up()
            learner.recover()
        for _ in range(3):
            model.first.bias.data += 0.25
            learner.step(7)
        late.come_up()
        if meets_it_in == "step":
            until(lambda: learner.step(7).adopted)
        if meets_it_in == "close":
            until(lambda: diloco.learner.runtime_of(learner).session.native.refusal()[0] == "refused-buffers")
        learner.close(finish=True)
        steps = learner.stats()["total_steps"]
    assert steps > 3 if meets_it_in == "step" else steps == 3
    late.assert_has_moved_by(0.75, 7 * steps)


@pytest.mark.parametrize("whole", [False, True])
def test_a_trained_run_replaces_longer_work_as_it_does_for_a_whole_module(late, whole):
    late.train()
    model = Whole()
    given = model if whole else model.named_parameters(remove_duplicate=False)
    options = {"learner_id": "late", "ledger_dir": late.run.ledgers, "tokens": lambda: 7}
    with diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), 0.25), given, late.address, **options) as optimizer:
        model.first.bias.grad = torch.ones(32)
        for _ in range(SETTINGS["sync_every"] + 1):
            optimizer.step()
        optimizer.zero_grad()
        late.come_up()
        until(lambda: optimizer.step() or optimizer.stats()["contributions_merged"])
        optimizer.close(finish=True)
    late.assert_has_moved_by(0.0, optimizer.stats()["total_tokens"])


@pytest.mark.parametrize("split", [False, True])
def test_so_does_an_island(late, ranks, split):
    job = ranks("before_its_syncer", 2, syncer=late.address, split_replicas=split, ledger_dir=str(late.run.ledgers))
    job.every("alone")
    late.come_up()
    late.assert_has_moved_by(0.75, sum(report["tokens"] for report in job.finish()))


def test_one_that_keeps_buffers_local_on_purpose_is_still_refused(late):
    with diloco.Learner(Whole(), late.address, local_buffers="count") as learner:
        late.come_up()
        with pytest.raises(ValueError, match=r"\[refused-buffers\]"):
            until(lambda: learner.step().adopted)
