"""An optimizer updates with scaled settings, and nothing else sees them. The scale is the test's own here."""

import copy
import gc
import weakref
from functools import partial

import pytest
import torch
from inner_scale import BETAS, SCALE, told
from torch import optim
from torch._dynamo.testing import CompileCounter
from toys import assert_same, loss_of, small_model, train_step

import diloco
from diloco._learner.inner_step import InnerStep
from diloco._model.optim import scaling
from diloco._model.optim.kinds import scalable
from diloco._model.optim.scaling import NEUTRAL, Scale

RATE, SHORT = 0.01, BETAS[0]
FAST = RATE * SCALE.rate
SUMMED = FAST * (1 - SHORT) / (1 - 0.9)  # It keeps the speed of a momentum that is a sum.


class Scaled:
    """A model whose optimizer follows `scale`."""

    def __init__(self, make, scale=SCALE):
        self.model, self.scale, self.reports, self.steps = small_model(), scale, [], 0
        self.optimizer = make(self.model.parameters())
        self.inner_step = InnerStep(lambda: self.scale, lambda *report: self.reports.append(report))
        self.inner_step.find([], self.optimizer)

    def train(self, steps):
        for _ in range(steps):
            self.inner_step.prepare()
            train_step(self.model, self.optimizer, self.steps)
            self.inner_step.count()
            self.steps += 1
        return self.model


def trained(make, steps=5):
    optimizer = make((model := small_model()).parameters())
    for step in range(steps):
        train_step(model, optimizer, step)
    return model


def settings_of(optimizer):
    return copy.deepcopy(optimizer.state_dict()["param_groups"])


class OwnStep(optim.AdamW):
    def step(self):
        super().step()


def muon(parameters, **options):
    return optim.Muon([one for one in parameters if one.dim() == 2], **options)


ADAMW, ADAMW_BY_HAND = partial(optim.AdamW, lr=RATE), partial(optim.AdamW, lr=FAST, betas=BETAS)
OF_ADAM, OF_SGD = {"lr": FAST, "betas": BETAS}, {"lr": SUMMED, "momentum": SHORT}
BY_HAND = {
    "adam": (optim.Adam, {"amsgrad": True, "weight_decay": 0.1}, OF_ADAM),
    "adamw": (optim.AdamW, {"weight_decay": 0.5}, OF_ADAM),
    "foreach": (optim.AdamW, {"foreach": True}, OF_ADAM),
    "fused": (optim.AdamW, {"fused": True}, OF_ADAM),
    "subclass": (type("Mine", (optim.AdamW,), {}), {}, OF_ADAM),
    "nadam": (optim.NAdam, {}, OF_ADAM),
    "radam": (optim.RAdam, {}, OF_ADAM),
    "adamax": (optim.Adamax, {}, {"lr": FAST, "betas": (SHORT, 0.999)}),
    "plain sgd": (optim.SGD, {}, {"lr": FAST}),
    "nesterov": (optim.SGD, {"momentum": 0.9, "nesterov": True}, OF_SGD),
    "dampened": (optim.SGD, {"momentum": 0.9, "dampening": 0.5}, OF_SGD),
    "rmsprop": (optim.RMSprop, {"momentum": 0.9}, OF_SGD),
    "muon": (muon, {"momentum": 0.9}, {"lr": FAST, "momentum": SHORT}),
    "adafactor": (optim.Adafactor, {}, {"lr": FAST}),
    "own step": (OwnStep, {}, {"lr": FAST, "betas": (SHORT, 0.999)}),
}


@pytest.mark.parametrize(("kind", "options", "by_hand"), BY_HAND.values(), ids=BY_HAND)
def test_an_update_is_that_of_the_scaled_settings_and_the_script_keeps_its_own(kind, options, by_hand):
    scaled = Scaled(partial(kind, lr=RATE, **options))
    before = settings_of(scaled.optimizer)
    assert_same(scaled.train(5), trained(partial(kind, **options | by_hand)), atol=1e-7)
    assert settings_of(scaled.optimizer) == before


@pytest.mark.parametrize("kind", [float, torch.tensor])
@pytest.mark.parametrize(("own", "used"), [(0.5, 0.5**SCALE.variance_power), (0.995, 0.999), (0.9999, 0.9999)])
def test_beta2_is_lengthened_up_to_a_thousand_steps(own, used, kind):
    def adam(beta1, beta2, rate):
        return partial(optim.Adam, lr=rate, betas=(kind(beta1), kind(beta2)))

    ours = Scaled(adam(0.9, own, RATE)).train(30)
    assert_same(ours, trained(adam(SHORT, used, FAST), 30), atol=2e-6)


@pytest.mark.parametrize("options", [{"nesterov": True}, {"dampening": 0.5}])
def test_sgd_keeps_its_speed_under_a_shorter_momentum(options):
    def speed(scale):
        scaled = Scaled(partial(optim.SGD, lr=RATE, momentum=0.9, **options), scale)
        weight = next(scaled.model.parameters())
        weight.grad = torch.ones_like(weight)
        for _ in range(150):
            weight.data.zero_()
            scaled.optimizer.step()
        return weight.mean().item()

    assert speed(SCALE) == pytest.approx(SCALE.rate * speed(NEUTRAL), rel=1e-4)


@pytest.mark.parametrize("kind", [optim.SGD, optim.RMSprop])
@pytest.mark.parametrize("momentum", [0.9, 0.99])
def test_a_momentum_that_is_a_sum_keeps_its_speed_at_the_step_at_which_it_changes(kind, momentum):
    scales = [NEUTRAL] * 1500 + [Scale(2.0, 8.0)] * 5 + [Scale(1.5, 2.0)] * 5 + [NEUTRAL] * 5
    found = moves(Scaled(partial(kind, lr=RATE, momentum=momentum)), scales)
    assert found[-16:] == pytest.approx([1 / (1 - momentum)] * 16, rel=0.01)


def test_the_momentum_of_lion_is_its_second_beta():
    class Lion(optim.Optimizer):
        def step(self):
            seen.append({key: self.param_groups[0][key] for key in ("lr", "betas")})

    seen = []
    Scaled(partial(Lion, defaults={"lr": RATE, "betas": (0.9, 0.99)})).train(1)
    assert seen == [{"lr": FAST, "betas": (0.9, 0.99**SCALE.momentum_power)}]


@pytest.mark.parametrize("kind", [optim.AdamW, optim.SGD])
@pytest.mark.parametrize(("excess", "room", "factor"), [(100, 26, 1), (100, 150, 1.5), (100, 500, 2), (0.1, 2, 2)])
def test_a_group_is_raised_only_as_far_as_its_own_step_has_room(kind, excess, room, factor):
    def with_rates(of_body, of_head, **options):
        def make(parameters):
            *body, head = parameters
            return kind([{"params": body, "lr": of_body}, {"params": [head], "lr": of_head}], **options)

        return make

    scaled = Scaled(with_rates(1e-3, 1e-3 * excess), Scale(rate=2.0, room=room))
    assert_same(scaled.train(3), trained(with_rates(2e-3, 1e-3 * excess * factor), 3), atol=1e-7)


@pytest.mark.parametrize("fused", [False, True])
def test_tensor_settings_are_scaled_and_stay_as_they_are(fused):
    rate, betas = torch.tensor(RATE), (torch.tensor(0.9), torch.tensor(0.999))
    scaled = Scaled(partial(optim.AdamW, lr=rate, betas=betas, fused=fused))
    assert_same(scaled.train(5), trained(ADAMW_BY_HAND), atol=2e-5)
    assert scaled.optimizer.param_groups[0]["lr"] is rate
    assert torch.equal(torch.stack([rate, *betas]), torch.tensor([RATE, 0.9, 0.999]))


def test_no_setting_and_no_count_of_steps_is_read_from_its_device():
    """A tensor on the meta device has no value to read."""
    weight = torch.nn.Parameter(torch.zeros(3, device="meta"))
    optimizer, number = optim.AdamW([weight]), torch.tensor(0.5, device="meta")
    optimizer.param_groups[0].update(lr=number, betas=(number, number))
    optimizer.state[weight].update(step=number, exp_avg=torch.zeros_like(weight), exp_avg_sq=torch.zeros_like(weight))
    (inner_step := InnerStep(lambda: SCALE, lambda *_: None)).find([], optimizer)
    (stand_in,), _ = scaling.Scaler.of(optimizer)(optimizer, (optimizer,), {})
    assert stand_in.param_groups[0]["lr"].is_meta and inner_step.applied == SCALE


def test_one_cycle_moves_the_scripts_values_and_the_update_follows():
    scaled, plain = Scaled(ADAMW), Scaled(ADAMW, NEUTRAL)
    schedules = [optim.lr_scheduler.OneCycleLR(one.optimizer, RATE, total_steps=8) for one in (scaled, plain)]
    for _ in range(7):
        group = plain.optimizer.param_groups[0]
        own = {"lr": group["lr"], "betas": group["betas"]}
        group.update(lr=own["lr"] * SCALE.rate, betas=(own["betas"][0] ** SCALE.momentum_power, BETAS[1]))
        assert_same(scaled.train(1), plain.train(1))
        group.update(own)
        for schedule in schedules:
            schedule.step()
        assert settings_of(scaled.optimizer) == settings_of(plain.optimizer)


def test_hooks_closures_and_signal_handlers_see_the_scripts_values_also_after_an_error(monkeypatch):
    scaled, seen = Scaled(ADAMW), []
    optimizer, own = scaled.optimizer, settings_of(scaled.optimizer)

    def look(given=optimizer, *_):
        seen.append(settings_of(given))

    def interrupted(*_, **__):
        look()
        raise KeyboardInterrupt

    optimizer.register_step_pre_hook(lambda _, args, __: look(args[0]))
    optimizer.register_step_post_hook(lambda _, args, __: look(args[0]))
    scaled.train(1)
    optimizer.step(look)
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(type(next(iter(optimizer.state))), "addcdiv_", interrupted)
        optimizer.step()
    look()
    assert seen == [own] * 8


@pytest.mark.parametrize("how", ["hook", "closure", "keyword"])
def test_a_rate_that_is_set_within_the_step_is_scaled(how):
    scaled = Scaled(partial(optim.AdamW, lr=1.0))

    def set_rate(*_):
        scaled.optimizer.param_groups[0]["lr"] = RATE

    if how == "hook":
        scaled.optimizer.register_step_pre_hook(set_rate)
        scaled.inner_step.prepare()
    loss_of(scaled.model, 0).backward()
    scaled.optimizer.step(*[set_rate] * (how == "closure"), **{"closure": set_rate} if how == "keyword" else {})
    assert_same(scaled.model, trained(ADAMW_BY_HAND, 1))


def test_what_an_update_notes_reaches_the_optimizer_and_only_that_is_finalised():
    """Apex counts steps in its groups, and DeepSpeed frees native state in __del__."""
    finalised = []

    class Counting(optim.SGD):
        def step(self):
            self.param_groups[0]["step"] = self.count = self.param_groups[0].get("step", 0) + 1

        def __del__(self):
            finalised.append(type(self))

    (scaled := Scaled(partial(Counting, lr=RATE))).train(3)
    assert (scaled.optimizer.count, scaled.optimizer.param_groups[0]["step"], scaled.inner_step.applied) == (
        3,
        3,
        SCALE,
    )
    del scaled
    gc.collect()
    assert finalised == [Counting]


def test_the_state_of_a_dropped_optimizer_is_freed_at_once():
    Scaled(ADAMW).train(1)  # The first optimizer of a process stays in the frames of an import.
    (scaled := Scaled(ADAMW)).train(1)
    moment = weakref.ref(next(iter(scaled.optimizer.state.values()))["exp_avg"])
    del scaled.optimizer
    assert moment() is None


def moves(scaled, scales):
    """Returns each step on a constant gradient, over the scaled rate. The bias correction makes that 1."""
    weight, found = next(scaled.model.parameters()), []
    weight.grad = torch.ones_like(weight)
    for scaled.scale in scales:
        weight.data.zero_()
        scaled.inner_step.prepare()
        scaled.optimizer.step()
        scaled.inner_step.count()
        found.append(-weight.mean().item() / (RATE * scaled.scale.rate))
    return found


@pytest.mark.parametrize("make", [optim.Adam, partial(optim.Adam, fused=True, amsgrad=True), optim.Adamax])
def test_the_bias_correction_holds_while_the_scale_changes(make):
    scales = [NEUTRAL] * 2 + [SCALE] * 30 + [Scale(1.5, 2.0, 0.25)] * 5 + [NEUTRAL] * 5
    assert moves(Scaled(partial(make, lr=RATE, betas=(0.9, 0.99))), scales) == pytest.approx(
        [1.0] * len(scales), rel=1e-3
    )


def test_a_variance_in_16_bits_keeps_its_beta():
    def last_move(scale):
        scaled = Scaled(partial(optim.Adam, lr=RATE, betas=(0.9, 0.99)))
        scaled.model.bfloat16()
        return moves(scaled, [scale] * 600)[-1]

    assert last_move(SCALE) == pytest.approx(last_move(NEUTRAL), rel=0.02)


def test_loaded_state_fits_again_once_the_learners_are_back():
    first, second = (Scaled(partial(optim.Adam, lr=RATE, betas=(0.9, 0.99)), NEUTRAL) for _ in range(2))
    moves(first, [SCALE] * 100)
    second.optimizer.load_state_dict(first.optimizer.state_dict())
    half = Scale(1.5, 2.0, 0.25)
    assert moves(second, [half, SCALE, SCALE, half, NEUTRAL])[1:] == pytest.approx([1.0] * 4, rel=0.01)


def test_a_neutral_scale_touches_nothing():
    scaled = Scaled(ADAMW, NEUTRAL)
    assert_same(scaled.train(5), trained(ADAMW))
    assert not scaled.optimizer._optimizer_step_pre_hooks and not scaled.optimizer._optimizer_step_post_hooks


class Wrapper(optim.Optimizer):
    def __init__(self, parameters, inner=ADAMW, left_out=0, **defaults):
        parameters = list(parameters)
        super().__init__(parameters, defaults)
        self.base = inner(parameters[left_out:])

    def step(self):
        self.base.step()


@pytest.mark.parametrize(
    "make",
    [
        optim.LBFGS,
        partial(type("DAdaptAdam", (optim.Optimizer,), {}), defaults={"lr": 1.0, "betas": (0.9, 0.99), "d": 1e-6}),
        partial(Wrapper, inner=optim.Adagrad),
        partial(Wrapper, left_out=1),
        partial(type("ScheduleFree", (Wrapper,), {"train": None}), train_mode=True),
    ],
)
def test_an_optimizer_that_is_not_understood_is_left_alone(make):
    scaled = Scaled(make)
    assert scaled.reports[-1][-2:] == (False, 1.0) and not scaled.optimizer._optimizer_step_pre_hooks


class Unknown(optim.Optimizer):
    def step(self):
        self.state["seen"] = {key: value for key, value in self.param_groups[0].items() if key != "params"}


@pytest.mark.parametrize(
    ("name", "like", "own", "scaled"),
    [
        ("Muon", None, {"mu": 0.9}, {"lr": FAST, "mu": SHORT}),
        ("Muon", None, {"beta": 0.9}, {"lr": FAST, "beta": SHORT}),
        ("Other", "muon", {"mu": 0.9}, {"lr": FAST, "mu": SHORT}),
        ("Other", "sgd", {"momentum": 0.9}, OF_SGD),
        ("Other", "adam", {"betas": (0.9, 0.95)}, {"lr": FAST, "betas": (SHORT, 0.95)}),
        ("Other", "rate", {"mu": 0.9}, {"lr": FAST, "mu": 0.9}),
    ],
)
def test_a_momentum_is_found_by_its_name_and_an_unknown_step_is_scaled_as_declared(name, like, own, scaled):
    def make(parameters):
        optimizer = type(name, (Unknown,), {})(parameters := list(parameters), {"lr": RATE, **own})
        diloco.DiLoCoOptimizer(
            optimizer, [(str(at), one) for at, one in enumerate(parameters)], scale_like=like
        ).close()
        return optimizer

    (run := Scaled(make)).train(1)
    assert run.optimizer.state["seen"] == {key: pytest.approx(value) for key, value in scaled.items()}
    assert run.reports[0][2] == 0.9


def test_a_declared_kind_needs_its_momentum():
    with pytest.raises(ValueError, match=r"expected betas in a group.*Pass 'rate'"):
        diloco.DiLoCoOptimizer(optim.Adagrad((model := small_model()).parameters()), model, scale_like="adam")


def test_a_list_is_scaled_if_the_optimizers_that_are_understood_train_most_weights():
    large, small = ([torch.nn.Parameter(torch.zeros(size))] for size in (9, 8))
    assert scalable([adamw := ADAMW(large), optim.Adagrad(small)]) == [adamw]
    assert scalable([ADAMW(small), optim.Adagrad(large)]) == []


def test_each_group_of_a_scripts_own_muon_is_scaled_by_the_settings_that_it_has():
    class MuonWithAuxAdam(optim.Optimizer):
        def step(self):
            seen.extend({key: group[key] for key in group.keys() - {"params"}} for group in self.param_groups)

    def make(parameters):
        *hidden, head = parameters
        of_muon, of_adam = {"use_muon": True, "momentum": 0.9}, {"use_muon": False, "betas": (0.9, 0.95)}
        return MuonWithAuxAdam([{"params": hidden, **of_muon}, {"params": [head], **of_adam}], {"lr": RATE})

    seen = []
    Scaled(make, SCALE._replace(room=100.0)).train(1)
    assert seen == [
        {"lr": FAST, "use_muon": True, "momentum": SHORT},
        {"lr": FAST, "use_muon": False, "betas": (SHORT, 0.95)},
    ]


@pytest.mark.parametrize("rate_after", [lambda rate: rate / 2, lambda _: RATE / 3], ids=["relative", "absolute"])
def test_an_optimizer_that_sets_its_rate_in_its_step_keeps_its_own_schedule(rate_after):
    class Scheduled(optim.SGD):
        def step(self):
            self.param_groups[0]["lr"] = rate_after(self.param_groups[0]["lr"])
            super().step()

    scaled, plain = (Scaled(partial(Scheduled, lr=RATE), scale) for scale in (SCALE, NEUTRAL))
    scaled.train(40), plain.train(40)
    assert settings_of(scaled.optimizer)[0]["lr"] == pytest.approx(settings_of(plain.optimizer)[0]["lr"], abs=0)
    assert scaled.inner_step.applied == NEUTRAL


@pytest.mark.parametrize("name", ["AdamW8bit", "AdamW4bit", "AdamWFp8"])
def test_the_quantised_moments_of_torchao_follow_a_change_of_the_scale(name):
    kind = getattr(pytest.importorskip("torchao.optim"), name)
    weight = torch.nn.Parameter(torch.zeros(64, 64))
    scaled = Scaled(lambda _: kind([weight], lr=RATE, betas=(0.9, 0.99), weight_decay=0))
    scaled.model = torch.nn.ParameterList([weight])
    scales = [NEUTRAL] * 2 + [SCALE] * 10 + [NEUTRAL] * 3
    with torch.compiler.set_stance("force_eager"):
        assert moves(scaled, scales) == pytest.approx([1.0] * len(scales), rel=1e-3)
    assert hasattr(scaled.optimizer.state[weight]["exp_avg_sq"], "codes")


def test_an_optimizer_that_no_longer_steps_is_reported_as_not_scaled():
    (scaled := Scaled(ADAMW)).train(1)
    scaled.inner_step.report()
    urgent = [scaled.inner_step.count() for _ in range(40)]
    scaled.inner_step.report()
    assert sum(urgent[:32]) and [report[-2:] for report in scaled.reports] == [
        (True, 1),
        (True, SCALE.rate),
        (False, 1),
    ]


@pytest.mark.parametrize("tensor_rate", [False, True])
def test_a_compiled_step_follows_the_scale_and_is_compiled_only_for_a_new_one(tensor_rate):
    torch._dynamo.reset()
    compiled, eager = (
        Scaled(partial(optim.AdamW, lr=torch.tensor(RATE) if tensor_rate else RATE), NEUTRAL) for _ in range(2)
    )
    compiled.optimizer.step = torch.compile(compiled.optimizer.step, backend=(counter := CompileCounter()))
    for scale in (NEUTRAL, SCALE, Scale(1.5, 2.0, 0.25)):
        compiled.scale = eager.scale = scale
        compiled.train(2)
        frames = counter.frame_count
        assert_same(compiled.train(3), eager.train(5), atol=2e-5)
        assert counter.frame_count == frames > 0


def one_optimizer(model, nobody):
    return diloco.DiLoCoOptimizer(ADAMW(model.parameters()), model, nobody, tokens=lambda: 1)


def a_list(model, nobody):
    return diloco.DiLoCoOptimizer([ADAMW(model[at].parameters()) for at in (0, 2)], model, nobody, tokens=lambda: 1)


def a_wrapper(model, nobody):
    return diloco.DiLoCoOptimizer(Wrapper(model.parameters()), model, nobody, tokens=lambda: 1)


@pytest.mark.parametrize("wrap", [one_optimizer, a_list, a_wrapper])
def test_a_diloco_optimizer_scales_from_its_first_step_on_also_with_a_grad_scaler(wrap, nobody):
    model, scaler = small_model(), torch.amp.GradScaler("cpu")
    with wrap(model, nobody) as optimizer, told():
        for step in range(5):
            optimizer.zero_grad()
            scaler.scale(loss_of(model, step)).backward()
            scaler.step(optimizer)
            scaler.update()
        assert optimizer.stats()["inner_scale"] == SCALE._asdict()
    assert_same(model, trained(ADAMW_BY_HAND))


def test_a_bare_learner_scales_the_optimizer_that_it_finds_until_it_is_closed(nobody):
    model = small_model()
    optimizer, scaler = ADAMW(model.parameters(), fused=True), torch.amp.GradScaler("cpu")
    with told():
        with diloco.Learner(model, nobody) as learner:
            for step in range(5):
                optimizer.zero_grad()
                scaler.scale(loss_of(model, step)).backward()
                scaler.step(optimizer)
                scaler.update()
                learner.step()
        assert_same(model, trained(partial(ADAMW_BY_HAND, fused=True)))
        train_step(model, optimizer, 5)
        assert learner.stats()["inner_scale"] == NEUTRAL._asdict()
