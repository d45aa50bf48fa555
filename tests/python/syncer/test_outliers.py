"""One learner with finite but wrong updates is left out and named, and healthy learners never are."""

import functools
import itertools
import json
import random
import statistics
from contextlib import ExitStack

import pytest
import torch
from byte_task import STEPS, TRAIN, Network, Run, adamw
from launched import until

import diloco

FAULT_AT = 0.7 * STEPS


@functools.cache
def healthy(**options):
    return Run(**options).final_loss()


def spoilt(fault, at=FAULT_AT, **options):
    run = Run(**options)
    run.run_until(at)
    victim = run.trainees[1]
    if fault == "flip":
        victim.model.mid.weight.data[3, 5] += 100
    elif fault == "lr":
        victim.rate *= 30
    elif fault == "reload":
        with torch.random.fork_rng():
            victim.model.load_state_dict(Network().state_dict())
    else:
        victim.data = torch.randint(128, TRAIN.shape)
    return run


@pytest.mark.parametrize("fault", ["flip", "lr", "reload"])
@pytest.mark.parametrize("options", [{}, {"preset": "finetune"}, {"step_s": (1, 1)}], ids=str)
def test_a_faulty_learner_is_left_out_and_named(fault, options):
    run = spoilt(fault, **options)
    assert run.final_loss() < 1.01 * healthy(**options)
    assert run.named() == {"l1"} and run.status()["refused"]["outlier"] > 0
    assert 1 <= len(run.said("learner 'l1' is an outlier")) <= 2
    assert run.said("[outlier]")
    if fault != "lr":
        assert len(run.said("the global weights are taken again")) == 1
        assert "l1" in {member.learner for member in run.merges()[-1].members}


@pytest.mark.parametrize(
    "options",
    [{"min_quorum": 4}, {"mode": "lockstep"}, {"grace": "none"}, {"preset": "async", "outliers": "refuse"}],
    ids=str,
)
def test_rounds_of_every_kind_go_on_without_an_outlier(options):
    run = spoilt("flip", **options)
    run.final_loss()
    assert run.named() == {"l1"} and run.said("above all in 'mid.weight'")
    assert run.global_parameters()["mid.weight"].abs().max() < 3
    assert any(member.learner == "l1" for merge in run.merges()[-8:] for member in merge.members)


class Signs(torch.optim.SGD):
    def step(self):
        for weights in self.param_groups[0]["params"]:
            weights.grad.sign_()
        super().step()


OPTIMIZERS = {
    "AdamW": adamw,
    "SGD": lambda model: torch.optim.SGD(model.parameters(), lr=0.03, momentum=0.9),
    "Muon": lambda model: torch.optim.Muon([one for one in model.parameters() if one.dim() == 2], lr=0.02),
    "unknown": lambda model: Signs(model.parameters(), lr=2e-3),
}


# At a constant rate, the first weights are within AdamW's reach, and only its steady past gives a reload away.
# SGD moves this network's scalar so far that only gross faults show.
@pytest.mark.parametrize(
    ("name", "fault"), [*itertools.product(["AdamW", "Muon", "unknown"], ["flip", "lr", "reload"]), ("SGD", "flip")]
)
def test_faults_are_refused_with_any_optimizer(name, fault):
    run = spoilt(fault, at=120, step_s=(1, 1), schedule=lambda *_: 1, optimizer=OPTIMIZERS[name], preset="finetune")
    assert not run.named()
    run.run_until(160)
    assert run.named() == {"l1"} and "refused" in run.fates()


def test_a_rate_that_is_wrong_from_the_start_is_left_out():
    run = spoilt("lr", at=0.5)
    run.final_loss()
    assert run.named() == {"l1"} and run.merged_fraction("l1") < 0.2


def test_the_history_guards_a_learner_whose_only_peer_has_just_died():
    run = spoilt("flip", step_s=(1, 1))
    run.kill_learner(0)
    run.final_loss()
    assert run.named() == {"l1"} and run.global_parameters()["mid.weight"].abs().max() < 3


def test_a_suspect_that_is_left_alone_is_not_merged_into_other_fragments():
    run = spoilt("flip", at=100, step_s=(1, 1))
    while not run.fates() and run.now < 130:
        run.run_until(run.now + 1)
    assert run.fates() == {"put_off"}
    run.kill_learner(0)
    before = len(run.records())
    run.run_until(160)
    events = [json.loads(line) for line in run.records()[before:]]
    until_refused = itertools.takewhile(lambda event: event["event"] != "refuse", events)
    merged = [one["learner"] for event in until_refused if event["event"] == "merge" for one in event["members"]]
    assert "l1" not in merged and run.merges()[-1].members[0].learner == "l1" and run.check() == []


def usual_norm(run, tensor):
    """The median over the last eight rounds of the tensor's fragment."""
    fragment = [one["tensors"] for one in run.logged("plan")[0]["fragments"]].index([tensor])
    merges = [merge for merge in run.logged("merge") if merge["fragment"] == fragment]
    return statistics.median_high(member["norm"] for merge in merges[-8:] for member in merge["members"])


@pytest.mark.parametrize("can_wait", [True, False])
@pytest.mark.parametrize("settings", [{}, {"iso_floor": 0}], ids=str)
@pytest.mark.parametrize(("embed", "head", "refused"), [(3.75, 0, False), (7.5, 0, True), (3.75, 4, True)])
def test_a_burst_is_merged_unless_it_is_gross_or_in_two_fragments(embed, head, settings, refused, can_wait):
    """The bursts are multiples of the usual norm. The limit is three for two fragments, and six for one."""
    run = Run(step_s=(1, 1), **settings)
    run.run_until(FAULT_AT)
    if not can_wait:
        run.kill_learner(0)
    model = run.trainees[1].model
    model.embed.weight.data[0, 0] += embed * usual_norm(run, "embed.weight")  # of a byte that the text lacks
    model.lm_head.weight.data[0, 0] -= head * usual_norm(run, "lm_head.weight")
    run.final_loss()
    assert ("put_off" in run.fates()) == can_wait and ("refused" in run.fates()) == refused


def spike(trainee):
    """One large gradient, as the rows of rare tokens get it. It is the same for all rows, so no prediction changes."""
    trainee.optimizer.zero_grad()
    trainee.model.lm_head.weight.grad = torch.full_like(trainee.model.lm_head.weight, 100)
    trainee.optimizer.step()


def longest_merged(run, after):
    return max(member["norm"] for merge in run.logged("merge") if merge["t"] > after for member in merge["members"])


@pytest.mark.parametrize("can_wait", [True, False])
@pytest.mark.parametrize("sync_every", [8, 16])
def test_a_spike_is_merged_however_far_it_exceeds_the_usual_norm(sync_every, can_wait):
    run = Run(step_s=(1, 1), schedule=lambda *_: 1, sync_every=sync_every)
    run.run_until(612)  # Adam's bias correction damps an earlier burst.
    if not can_wait:
        run.kill_learner(0)
    usual = usual_norm(run, "lm_head.weight")
    spike(run.trainees[1])
    run.run_until(680)
    assert not run.named() and run.fates() <= {"put_off"} and run.check() == []
    assert longest_merged(run, after=612) > 6 * usual


def with_a_wide_head():
    model = Network()
    model.lm_head = torch.nn.Linear(48, 22_000)
    return model


@pytest.mark.parametrize(("event", "can_wait"), [("spike", True), ("spike", False), ("lr", True), ("reload", True)])
def test_row_ranges_of_one_tensor_may_share_a_spike_but_no_fault(event, can_wait):
    options = {"model": with_a_wide_head, "iso_floor": 0, "num_fragments": 4, "sync_every": 16}
    run = Run(step_s=(1, 1), batches=(16, 16), schedule=lambda *_: 1, **options)
    run.run_until(300)
    assert all("lm_head.weight" in fragment["tensors"] for fragment in run.logged("plan")[0]["fragments"])
    if not can_wait:
        run.kill_learner(0)
    usual, trainee = longest_merged(run, after=292), run.trainees[1]
    if event == "spike":
        spike(trainee)
    elif event == "lr":
        trainee.rate *= 5
    else:
        trainee.model.load_state_dict(with_a_wide_head().state_dict())
    run.run_until(360)
    assert run.check() == []
    if event == "spike":
        assert not run.named() and longest_merged(run, after=300) > 3 * usual
    else:
        assert run.named() == {"l1"} and "refused" in run.fates()


def left_alone(restarted_at=None, **options):
    run = Run(step_s=(1, 1), **options)
    run.run_until(50)
    run.kill_learner(0)
    if restarted_at:
        run.run_until(restarted_at)
        run.kill_learner(1)
        run.start_learner(1)
    run.run_until(FAULT_AT)
    return run


@pytest.mark.parametrize("restarted_at", [None, 50, FAULT_AT - 25])
def test_a_learner_is_guarded_however_it_came_to_be_alone(restarted_at):
    run = left_alone(restarted_at)
    assert not run.named()
    for weights in run.trainees[1].model.parameters():
        weights.data += 100
    run.final_loss()
    assert run.named() == {"l1"} and max(one.abs().max() for one in run.global_parameters().values()) < 10


def test_a_lasting_change_of_a_sole_survivor_is_believed():
    run = left_alone(schedule=lambda now, _steps: 1 if now > FAULT_AT else 0.001)
    run.final_loss()
    assert run.merged_fraction("l1") > 0.85 and run.status()["refused"] == {"outlier": 1}


@pytest.mark.parametrize("options", [{}, {"preset": "finetune"}], ids=str)
def test_a_learner_that_trains_on_garbage_is_named(options):
    run = spoilt("data", **options)
    run.final_loss()
    assert run.named() == {"l1"}


def test_garbage_at_one_of_two_learners_is_mostly_named():
    """The other learner's updates grow too, since it undoes the garbage. So the norms do not always tell."""
    runs = [spoilt("data", at=FAULT_AT - earlier, step_s=(1, 1)) for earlier in range(0, 48, 8)]
    for run in runs:
        run.final_loss()
    assert sum(run.named() == {"l1"} for run in runs) > len(runs) / 2


def test_other_settings_warn_and_merge():
    run = spoilt("flip", preset="none")
    run.final_loss()
    assert run.named() == {"l1"} and run.fates() == {"merged"} and run.said("outliers = refuse")
    assert run.status()["refused"] == {} and run.global_parameters()["mid.weight"][3, 5] > 5


def different_data(run):
    for index, trainee in run.trainees.items():
        trainee.data = (TRAIN + 17 * index) % 128


def fresh_optimizer(run):
    run.run_until(200)
    run.kill_learner(1)
    run.start_learner(1)
    run.run_until(300)
    run.trainees[0].optimizer.state.clear()


def outages(run):
    run.run_until(100)
    run.partition_learner(1)
    run.run_until(150)
    run.partition_learner(1, False)
    run.run_until(200)
    run.kill_syncer()
    run.run_until(330)
    run.start_syncer()


def warm_up(_now, steps):
    return min(1, steps / 250)


def raised(now, _steps):
    return 1 if now > 200 else 0.001


HEALTHY = {
    "speeds": ({"step_s": (1, 1.5, 3, 10)}, None),
    "batches": ({"batches": (4, 16, 16, 256)}, None),
    "data": ({}, different_data),
    "warm-up": ({"schedule": warm_up, "step_s": (1, 3, 3, 4)}, None),
    "warm-up of one of two": ({"schedule": warm_up, "step_s": (1, 1)}, fresh_optimizer),
    "fresh optimizer": ({}, fresh_optimizer),
    "outages": ({}, outages),
    "experts": ({"model": lambda: Network(experts=6)}, None),
    "raised rate": ({"schedule": raised, "step_s": (1, 1.3, 2, 3)}, None),
    "raised rate of two": ({"schedule": raised, "step_s": (1, 3)}, None),
    "raised rate of one alone": ({"schedule": raised, "step_s": (1,)}, None),
}


@pytest.mark.parametrize("case", HEALTHY)
def test_healthy_runs_lose_nothing(case):
    options, events = HEALTHY[case]
    run = Run(**options)
    if events:
        events(run)
    run.final_loss()
    assert run.fates() <= {"put_off"} and not run.said("is an outlier") and not run.said("diverges")


def learners_that_report(stack, address, name_of_data=None):
    """Returns a function that lets three learners step. The third reports a loss of 7.4, and the others one of 2.2."""
    learners = {}
    for name in ("a", "b", "wrong"):
        model = torch.nn.Linear(4, 4)
        optimizer = diloco.DiLoCoOptimizer(
            torch.optim.SGD(model.parameters(), lr=0.01), model, address, learner_id=name
        )
        stack.callback(optimizer.close)
        batches = itertools.repeat(None)
        if name_of_data:
            loader = diloco.data.ShareLoader(range(10**6), "lease", 1, name=name_of_data(name))
            optimizer.recover(data=loader)
            batches = iter(loader)
        learners[name] = model, optimizer, batches

    def step():
        for name, (model, optimizer, batches) in learners.items():
            next(batches)
            for parameter in model.parameters():
                parameter.grad = torch.randn_like(parameter)
            optimizer.report_loss((7.4 if name == "wrong" else 2.2) + random.random() / 99)
            optimizer.step()
        return learners["wrong"][1].stats()["steps"]

    return step


QUICK = {"preset": "finetune", "sync_every": 4, "heartbeat_interval_s": 0.02, "shutdown_s": 0.5}


@pytest.mark.parametrize("name_of_data", [None, lambda _: "same"], ids=["own loaders", "one dataset"])
def test_a_learner_whose_loss_stays_several_times_the_others_is_barred_until_it_is_readmitted(name_of_data):
    with diloco.Syncer(**QUICK) as syncer, ExitStack() as stack:
        step = learners_that_report(stack, syncer.endpoint, name_of_data)
        with pytest.raises(ValueError, match=r"'wrong' is no longer merged.*7\.4.*2\.2.*\[refused-loss\]"):
            until(lambda: not step(), syncer.status, 60)
        with pytest.raises(ValueError, match=r"\[refused-loss\]"):
            diloco.Learner(torch.nn.Linear(4, 4), syncer.endpoint, learner_id="wrong")
        diloco.ctl(syncer.endpoint, "readmit", learner="wrong")
        diloco.Learner(torch.nn.Linear(4, 4), syncer.endpoint, learner_id="wrong").close()


@pytest.mark.parametrize(
    ("settings", "name_of_data"),
    [({"outliers": "warn"}, None), ({}, lambda name: "code" if name == "wrong" else "prose")],
    ids=["by the setting", "by its dataset's name"],
)
def test_a_learner_whose_data_are_declared_to_differ_is_only_named(settings, name_of_data):
    with diloco.Syncer(**QUICK | settings) as syncer, ExitStack() as stack:
        step = learners_that_report(stack, syncer.endpoint, name_of_data)
        reports = set()  # A broken learner is found within eight reports and 64 steps.
        until(lambda: reports.add(syncer.status()["learners"][2]["loss"]) or (step() > 200 and len(reports) > 12))
        assert [row["id"] for row in syncer.status()["learners"] if row["outliers"]] == ["wrong"]
