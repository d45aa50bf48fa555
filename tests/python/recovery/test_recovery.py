"""A learner that returns takes moments, schedule and step from a donor, through the syncer."""

from __future__ import annotations

import itertools
import json
from contextlib import closing
from types import SimpleNamespace

import pytest
import torch
from described import describe_launch
from recovering import Position, Trainer, assert_equal, meanwhile
from torch import nn
from toys import LOCKSTEP, small_model

import diloco
from diloco._checkpoint.client import Client
from diloco._lab.testing import Keys
from diloco._learner.recovery import donor as serving
from diloco._learner.recovery import from_donor
from diloco._loop.handle import LearnerHandle


@pytest.fixture
def live(syncer):
    return syncer(sync_every=4, num_fragments=2)


@pytest.fixture
def donor(trainer):
    def make(*arguments, **options):
        new = trainer(*arguments, **options)
        assert new.recover() == ("fresh", 0, ())
        new.train_until_merged()
        return new

    return make


OPTIMIZERS = {
    "adamw": lambda p: torch.optim.AdamW(p, lr=0.01, amsgrad=True),
    "fused": lambda p: torch.optim.AdamW(p, lr=0.01, fused=True),
    "sgd": lambda p: torch.optim.SGD(p, lr=0.01, momentum=0.9),
    "stateless": lambda p: torch.optim.SGD(p, lr=0.01),
    "adagrad": lambda p: torch.optim.Adagrad(p, lr=0.01),
    "adafactor": lambda p: torch.optim.Adafactor(p, lr=0.01),
    "muon and adam": lambda p: [torch.optim.Muon(p[::2], lr=0.01), torch.optim.Adam(p[1::2], lr=0.01)],
}


@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_moments_schedule_and_step_are_the_donors_and_the_weights_the_runs(live, donor, trainer, kind):
    a = donor(live, "a", OPTIMIZERS[kind])
    trained = a.opt.stats()["steps"]
    b = trainer(live, "b", OPTIMIZERS[kind], small_model(seed=9))
    found = meanwhile(b.recover, a.idle)
    assert (found.source, found.learners) == ("donor", ("a",))
    assert_equal(b.moments(), a.moments())
    assert trained <= found.step == b.scheduler.last_epoch == b.opt.stats()["total_steps"] < a.opt.stats()["steps"]
    assert b.opt.param_groups[-1]["lr"] == pytest.approx(0.01 * Trainer.DECAY**found.step)
    assert b.data.at == 0
    assert_equal(dict(b.model.state_dict()), b.opt.learner.anchor_state_dict())
    b.train_until_merged()


def test_a_donor_copies_one_fragments_worth_at_a_step_however_many_ask(syncer, donor, trainer, monkeypatch):
    def wide():
        return nn.Sequential(nn.Linear(6, 1100), nn.Linear(1100, 1100), nn.Linear(1100, 2))

    live = syncer(sync_every=4, num_fragments=2)
    a = donor(live, "a", model=wide())
    b, c = trainer(live, "b", model=wide()), trainer(live, "c", model=wide())
    copied, pack = [0], serving.pack

    def counting(*what):
        copied[-1] += len(chunk := pack(*what))
        return chunk

    monkeypatch.setattr(serving, "pack", counting)
    meanwhile(lambda: meanwhile(b.recover, c.recover), a.idle, lambda: copied.append(0))
    fragment = 4 * 1100 * 1100  # more than a window of credit
    assert fragment <= max(copied) <= fragment + 4096
    assert_equal(b.moments(), a.moments())
    assert_equal(c.moments(), a.moments())


def two_donors(live, trainer):
    """The first is asked first."""
    pair = trainer(live, "a"), trainer(live, "b")
    for one in pair:
        one.recover()
    pair[1].train_until_merged()
    for _ in range(pair[1].opt.stats()["steps"] + 20):
        pair[0].step()
    return settle(live, pair)


def settle(live, pair):
    """Afterwards both have the newest weights, and so are fit donors."""
    diloco.ctl(live.endpoint, "pause")
    while (seen := live.status())["rounds"] or any(
        one.opt.stats()["versions"] != [tuple(fragment["version"]) for fragment in seen["fragments"]] for one in pair
    ):
        for one in pair:
            one.idle()
    return pair


def test_a_silent_donor_is_replaced_after_the_deadline(live, trainer, caplog, monkeypatch):
    a, b = two_donors(live, trainer)
    monkeypatch.setattr(a.opt.learner._runtime.donor, "answer", lambda _: None)
    c = trainer(live, "c")
    assert meanwhile(lambda: c.recover(patience_s=2.0), a.idle, b.idle).learners == ("b",)
    assert "donor 'a' failed with 4 parameters left: it has sent nothing for 2 s" in caplog.text
    assert "[donor-failed]" in caplog.text
    assert_equal(c.moments(), b.moments())


@pytest.mark.parametrize(
    ("poison", "text"), [(torch.full((8, 6), torch.nan), "is not finite"), (torch.ones(3), "has shape [3]")]
)
def test_moments_are_verified(live, trainer, caplog, poison, text):
    a, b = two_donors(live, trainer)
    a.opt.state[a.model[0].weight]["exp_avg"] = poison
    c = trainer(live, "c")
    assert meanwhile(c.recover, a.idle, b.idle).learners == ("b",)
    assert f"its exp_avg of '0.weight' {text}" in caplog.text
    assert_equal(c.moments(), b.moments())


def test_moments_from_before_and_after_a_reset_are_not_paired(live, donor, trainer, caplog, monkeypatch):
    a, b = donor(live, "a"), trainer(live, "b")
    given, pack = [], serving.pack
    monkeypatch.setattr(serving, "pack", lambda tree, *more: given.append(tree) or pack(tree, *more))

    def step():
        a.idle()
        if (
            given
            and isinstance(batch := given.pop(), list)
            and "exp_avg" in batch[-1]
            and "exp_avg_sq" not in batch[-1]
        ):
            with monkeypatch.context() as silent:
                silent.setattr(a.opt.learner._runtime.donor, "answer", lambda _: None)
                a.model[0].weight.data[0, 0] = torch.nan
                while a.moments()["0.weight"]["step"] > 0:
                    a.idle()
                a.step()

    meanwhile(b.recover, step)
    assert "its optimizer state was reset while it gave that of '0.weight'" in caplog.text
    assert not b.moments()["0.weight"]


def test_fresh_moments_are_the_last_resort_and_said_aloud(live, donor, trainer, caplog):
    a = donor(live, "a")
    assert "no donor" not in caplog.text  # a new run
    b = trainer(live, "b", OPTIMIZERS["sgd"])
    assert meanwhile(b.recover, a.idle) == ("fresh", 0, ())
    assert "no donor ('a': it trains with AdamW, this learner with SGD momentum)" in caplog.text
    a.opt.close()
    assert b.recover() == ("fresh", 0, ())
    assert "(no other learner is training): the optimizer state of 4 of 4 parameters starts fresh" in caplog.text
    assert "as does a schedule that counts steps" in caplog.text
    b.train_until_merged()
    b.opt.close()
    caplog.clear()
    c = trainer(live, "c", OPTIMIZERS["sgd"])
    LearnerHandle(c.opt).follow_run()  # The run's progress then moves the schedule.
    assert c.recover().source == "fresh"
    c.step()  # The warning waits for it, since such a learner may have nothing left to do.
    assert "starts fresh" in caplog.text and "schedule" not in caplog.text


def test_nothing_is_taken_from_a_donor_with_other_groups_or_schedulers(live, donor, trainer, caplog):
    def grouped(order):
        return lambda p: torch.optim.AdamW([{"params": p[::2]}, {"params": p[1::2], "weight_decay": 0}][::order])

    a = donor(live, "a", grouped(1))
    b, c = trainer(live, "b", grouped(-1)), trainer(live, "c", grouped(1))
    c.scheduler = torch.optim.lr_scheduler.StepLR(c.opt, 10)
    for one in (b, c):
        assert meanwhile(one.recover, a.idle) == ("fresh", 0, ())
        assert not one.opt.state
    assert "its parameter groups are those of ['0.weight', '0.bias']" in caplog.text
    assert "it shares ExponentialLR as 'scheduler', this learner StepLR" in caplog.text


def test_the_syncer_is_killed_in_mid_transfer(run, donor, trainer, monkeypatch):
    old = run.syncer()
    a = donor(old, "a")
    b = trainer(old, "b")
    chunks, pack = itertools.count(), serving.pack

    def killing(*what):
        if next(chunks) == 2:
            old.kill()
            run.restart(old)
        return pack(*what)

    monkeypatch.setattr(serving, "pack", killing)
    assert meanwhile(b.recover, a.idle).source == "donor"
    assert b.opt.stats()["epoch"] > 1
    assert_equal(b.moments(), a.moments())


def test_in_lockstep_a_donor_gives_while_it_waits_for_the_recipient(syncer, donor, trainer):
    live = syncer(**LOCKSTEP | {"min_quorum": 1})
    a = donor(live, "a")
    b = trainer(live, "b")
    diloco.ctl(live.endpoint, "pause")

    def recover():
        try:
            return b.recover()
        finally:
            b.opt.close()
            diloco.ctl(live.endpoint, "resume")

    assert meanwhile(recover, a.idle).source == "donor"
    assert_equal(b.moments(), a.moments())


def test_with_keys_only_a_learner_under_its_own_key_gets_state(run, donor, trainer, tmp_path):
    keys = Keys(tmp_path, "a", "b")
    live = run.syncer(keys=keys)
    a = donor(live, "a", **keys.files("a"))
    b = trainer(live, "b", **keys.files("b"))
    assert meanwhile(b.recover, a.idle).source == "donor"
    assert len(b.opt.learner._runtime.session.run_state().learners) == 2  # as load_state_dict() asks
    with closing(Client(live.endpoint, tuple(keys.files().values()), 30.0, incarnation_of(b))) as client:
        for name in ("donors", f"donors/{incarnation_of(a)}/0/index"):
            with pytest.raises(ConnectionError, match="with its own key"):
                client.read(name)


def incarnation_of(trainer):
    return int(trainer.opt.learner.incarnation, 16)


@pytest.mark.parametrize(
    "name", ["state", "[" * 5000, '[["nothing", ["x"]]]', json.dumps([["0.weight", ["exp_avg"]]] * 99)], ids=len
)
def test_no_request_harms_the_donor(live, donor, trainer, name):
    a, b = donor(live, "a"), trainer(live, "b")
    client = Client(live.endpoint, ("", ""), 30.0, incarnation_of(b))
    with closing(client), pytest.raises(ConnectionError, match="Error: "):
        meanwhile(lambda: client.read(f"donors/{incarnation_of(a)}/0/{name}"), a.step)
    assert meanwhile(b.recover, a.step).source == "donor"


def test_a_donor_is_waited_for_by_its_own_pace(live, donor, trainer, monkeypatch):
    """Each look at the client's clock takes ten seconds."""
    a, b = donor(live, "a"), trainer(live, "b")
    with closing(Client(live.endpoint, ("", ""), 30.0, incarnation_of(b))) as client:
        assert json.loads(client.read("donors"))[0]["step_s"] > 0
        monkeypatch.setattr(
            "diloco._checkpoint.client.time", SimpleNamespace(monotonic=itertools.count(0, 10).__next__)
        )
        for step_s, waited_s in ((1, 30), (90, 360)):
            with pytest.raises(ConnectionError, match=f"sent nothing for {waited_s} s"):
                next(client.stream(f"donors/{incarnation_of(a)}/0/index", step_s))


def test_bad_calls(nobody, caplog):
    with diloco.Learner(small_model(), nobody) as learner:
        with pytest.raises(TypeError, match=r"expected state_dict\(\) and load_state_dict\(\) of 'step', a int"):
            learner.recover(shared={"step": 3})
        with pytest.raises(TypeError, match="of 'data' cannot travel"):
            learner.recover(own={"data": Position(print)})
        with pytest.raises(ValueError, match="patience_s: expected more than 0"):
            learner.recover(patience_s=0)
        assert learner.recover(patience_s=0.1).source == "fresh"
        assert f"no donor (no syncer at {nobody})" in caplog.text and "[no-donor]" in caplog.text
        learner.step()
        with pytest.raises(RuntimeError, match="before its first step"):
            learner.recover()


@pytest.mark.parametrize(
    ("giver", "taker"),
    [("learner-0", "lyon.learner-0"), ("lyon.learner-0", "learner-0"), ("lyon.learner-0", "lyon.learner-1")],
)
def test_only_the_schedule_crosses_the_link_to_a_joined_site(live, donor, trainer, monkeypatch, caplog, giver, taker):
    describe_launch(monkeypatch, site="lyon")
    a, b = donor(live, giver, Counting), trainer(live, taker, Counting)
    sent, pack = [], serving.pack
    monkeypatch.setattr(serving, "pack", lambda *what: sent.append(pack(*what)) or sent[-1])
    found = meanwhile(b.recover, a.idle)
    assert (found.source, found.learners, len(sent)) == ("donor", (giver,), 1)
    assert 0 < found.step == b.scheduler.last_epoch
    assert not any(b.moments().values())
    assert "count" not in b.opt.param_groups[0] and a.opt.param_groups[0]["count"] > 0
    assert "[state-not-restored]" not in caplog.text and "[no-donor]" not in caplog.text
    b.train_until_merged()


class Counting(torch.optim.Optimizer):
    """Counts its steps in its groups, as fused optimizers do for their bias correction."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            group["count"] = group.get("count", 0) + 1
            for one in (one for one in group["params"] if one.grad is not None):
                mean = self.state[one].setdefault("mean", torch.zeros_like(one)).lerp_(one.grad, 0.1)
                one.sub_(mean, alpha=group["lr"] / (1 - 0.9 ** group["count"]))


def test_a_far_donor_with_another_schedule_is_refused(live, donor, trainer, monkeypatch, caplog):
    describe_launch(monkeypatch, site="lyon")
    a, b = donor(live, "learner-0"), trainer(live, "lyon.learner-0", OPTIMIZERS["sgd"])
    assert meanwhile(b.recover, a.idle).source == "fresh"
    assert "it trains with AdamW" in caplog.text


def test_a_near_donor_is_preferred_to_one_that_has_trained_longer(live, trainer, monkeypatch):
    a, b = two_donors(live, trainer)
    offers = from_donor._offers
    monkeypatch.setattr(
        from_donor, "_offers", lambda *x, **k: [one | {"slow": one["learner"] == "a"} for one in offers(*x, **k)]
    )
    c = trainer(live, "c")
    assert meanwhile(c.recover, a.idle, b.idle).learners == ("b",)
    assert_equal(c.moments(), b.moments())


def test_the_wait_for_a_donor_shows_the_bytes_that_travel(live, donor, trainer, monkeypatch):
    def wide():
        return nn.Sequential(*(nn.Linear(*sizes, bias=False) for sizes in ((6, 512), (512, 512), (512, 2))))

    def show_and_read(self, *request):
        self._while_waiting()
        return read(self, *request)

    shown, read = [], from_donor.Donations._read
    monkeypatch.setattr(from_donor.Donations, "_read", show_and_read)
    monkeypatch.setattr(from_donor, "WaitLine", lambda *_: SimpleNamespace(show=lambda *sizes: shown.append(sizes)))
    giver, taker = donor(live, "a", model=wide()), trainer(live, "b", model=wide())
    meanwhile(lambda: taker.recover(data=diloco.data.ShareLoader(range(99), batch_size=1, share=(0, 1))), giver.idle)
    received, expected = shown[-1]
    assert expected == 8 * 512 * 520 and received == pytest.approx(expected, rel=0.05)
