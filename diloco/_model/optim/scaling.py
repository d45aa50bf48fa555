"""Makes an optimizer update with a scaled rate and scaled betas, while the script keeps seeing its own.

The optimizer's parameter groups are never changed. A step pre hook replaces the `self` of `step()` with a stand-in,
which shares the optimizer's state and has scaled copies of its groups. So nothing has to be restored after an
exception, and no closure, signal handler or thread can see a scaled value.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping
from functools import cache, partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from diloco._base.light import light
from diloco._model.dtensor import local
from diloco._model.optim.kinds import kind_of, momentum_key


class Scale(NamedTuple):
    """The factor on the learning rate, and the powers to which the momentum and Adam's beta2 are raised.

    Attributes:
        room: How many times the median weight's step fits into the trust region.
    """

    rate: float = 1.0
    momentum_power: float = 1.0
    variance_power: float = 1.0
    room: float = 1.0


NEUTRAL = Scale()
# The keys of the mean and of the variance in a parameter's state. bitsandbytes keeps 8-bit values relative to absmax.
_MOMENTS = (("exp_avg", "state1", "absmax1"), ("exp_avg_sq", "max_exp_avg_sq", "state2", "absmax2"))
_uncompiled: Callable[[Callable[..., Any]], Callable[..., Any]] = torch._disable_dynamo  # type: ignore[attr-defined]


def _scaled_beta2(beta: Any, power: float) -> Any:
    """Lengthens a number or a tensor up to the rule's limit, and leaves a longer one as it is."""
    if isinstance(beta, Tensor):
        return torch.maximum(beta, (beta**power).clamp_max(light.LONGEST_BETA2))
    return max(beta, min(beta**power, light.LONGEST_BETA2))


def _shortening(momentum: Any, power: float) -> Any:
    """Returns how many times smaller a momentum's sum of gradients becomes with that power."""
    return (1 - momentum**power) / (1 - momentum) if isinstance(momentum, Tensor) or momentum < 1 else 1.0


def _correction(beta: Any, moment: int, power: float, steps: Tensor) -> Tensor:
    """Returns Adam's `1 - beta ** step` for a moment whose beta is scaled with that power."""
    beta = torch.as_tensor(beta, dtype=torch.float64).reshape(())
    scaled = _scaled_beta2(beta, power) if moment == 1 else beta**power
    return -torch.expm1(steps.clamp_min(1) * scaled.log().to(steps))


def _follows(optimizer: Optimizer, group: Mapping[str, Any], moment: int) -> bool:
    """Returns whether that moment is bias-corrected, and has a scaled beta.

    A variance in 16 bits stops growing once a step adds less than its resolution. With a longer beta2 it would
    stop further below the true one, and the steps would be too long by up to the root of that factor.
    """
    if moment == 1 and any(parameter.element_size() < 4 for parameter in group["params"]):
        return False
    kind = kind_of(optimizer, group)
    return kind is not None and moment in kind.corrects and bool(group.get("bias_correction", True))


def _multiply(values: Tensor, factor: Tensor) -> None:
    """Torchao keeps a moment as codes, and a scale for each block of them."""
    scales = getattr(local(values), "scale", values)
    if scales.is_floating_point() or scales.is_complex():
        scales.mul_(factor)


class Update(NamedTuple):
    """What a scaler must know of the next update.

    Attributes:
        steps: The steps that its learner has made.
        excess: By the id of a parameter group, how many times as long its step is as that of the median weight.
    """

    scale: Scale = NEUTRAL
    steps: int = 0
    excess: Mapping[int, float] = {}


class StandIn:
    """Marks an object that takes an optimizer's place in its `step()`."""

    def __del__(self) -> None:
        """It owns nothing, whereas the optimizer's class may free native state here."""


@cache
def _stand_in_class(kind: type) -> type[Optimizer]:
    return type(kind.__name__, (StandIn, kind), {})


class Scaler:
    """The step hooks of one optimizer that `scalable()` has returned. They stay as long as it lives.

    Attributes:
        source: Refers to a method that describes the next update. Once that method's object is gone, the scale is
            neutral.
    """

    source: weakref.WeakMethod[Callable[[], Update]]

    def __init__(self, optimizer: Optimizer) -> None:
        self._sets_its_rate = False  # in its own step(), where it would build on a scaled one
        # It is the same object in every step, or torch.compile would compile each step anew.
        its_class: type = type(optimizer)
        self._stand_in = stand_in = object.__new__(_stand_in_class(its_class))
        self._frees_state = weakref.ref(optimizer, lambda _: setattr(stand_in, "__dict__", {}))
        self._lent: list[tuple[dict[str, Any], dict[str, Any], dict[str, Any]]] = []  # original, copy, copy as lent
        self._powers, self._lowest, self._highest = [1.0, 1.0], [1.0, 1.0], [1.0, 1.0]  # by moment
        self._id = optimizer.register_step_pre_hook(self).id
        optimizer.register_step_post_hook(self._after_step)

    @classmethod
    def of(cls, optimizer: Optimizer) -> Scaler:
        """Returns the optimizer's scaler, and makes it the last pre hook, since the others may change the groups."""
        hooks = optimizer._optimizer_step_pre_hooks
        scaler = next((hook for hook in hooks.values() if isinstance(hook, cls)), None) or cls(optimizer)
        hooks.move_to_end(scaler._id)  # type: ignore[attr-defined]
        return scaler

    @_uncompiled
    def __call__(self, optimizer: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        if isinstance(optimizer, StandIn):  # A subclass calls its parent's step(), which runs the hooks again.
            return None
        self._lent = []
        if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():  # type: ignore[no-untyped-call]
            return None  # The graph would keep this scale for ever.
        update = self._next_update(optimizer)
        if update.scale == NEUTRAL:
            return None
        self._lend(optimizer, update)
        _, *rest = args
        if rest and rest[0] is not None:
            rest[0] = partial(self._run_closure, optimizer, rest[0])
        elif kwargs.get("closure") is not None:
            kwargs = kwargs | {"closure": partial(self._run_closure, optimizer, kwargs["closure"])}
        return (self._stand_in, *rest), kwargs

    def _run_closure(self, optimizer: Optimizer, closure: Callable[[], Any]) -> Any:
        loss = closure()
        self._after_closure(optimizer)
        return loss

    @_uncompiled
    def _after_closure(self, optimizer: Optimizer) -> None:
        """A closure may have changed the groups, as Lightning's hooks can."""
        self._after_step(optimizer)
        self._lend(optimizer, self._next_update(optimizer))

    @_uncompiled
    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        """Passes on what the update has noted in the stand-in and its groups, such as a count of steps."""
        if isinstance(optimizer, StandIn):
            return
        for original, copy, lent in self._lent:
            noted = {key: value for key, value in copy.items() if key not in lent or lent[key] is not value}
            if "params" in copy and "lr" in noted and lent["lr"]:
                noted["lr"], self._sets_its_rate = noted["lr"] * (original["lr"] / lent["lr"]), True
            original.update(noted)
        self._lent = []
        self._stand_in.__dict__ = vars(optimizer)  # Later hooks find it among their arguments.

    def _lend(self, optimizer: Optimizer, update: Update) -> None:
        groups = [group | self._scaled(optimizer, group, update) for group in optimizer.param_groups]
        self._stand_in.__dict__ = attributes = vars(optimizer) | {"param_groups": groups}
        pairs = zip([vars(optimizer), *optimizer.param_groups], [attributes, *groups], strict=True)
        self._lent = [(original, copy, dict(copy)) for original, copy in pairs]

    def _scaled(self, optimizer: Optimizer, group: Mapping[str, Any], update: Update) -> dict[str, Any]:
        """Returns new values. Those that are tensors stay on their device."""
        scale, kind = update.scale, kind_of(optimizer, group)
        if kind is None:
            return {}
        rate = group["lr"] * light.group_rate(scale.rate, scale.room, update.excess.get(id(group), 1.0))
        if kind.momentum is None:
            return {"lr": rate}
        if kind.momentum == "beta2":
            first, second, *rest = group["betas"]
            return {"lr": rate, "betas": (first, second**scale.momentum_power, *rest)}
        if kind.momentum == "beta1":
            first, second, *rest = group["betas"]
            second = _scaled_beta2(second, scale.variance_power) if _follows(optimizer, group, 1) else second
            return {"lr": rate, "betas": (first**scale.momentum_power, second, *rest)}
        momentum = group[key := momentum_key(group)]
        if kind.sums:
            rate = rate * _shortening(momentum, scale.momentum_power)
        return {"lr": rate, key: momentum**scale.momentum_power}

    def _next_update(self, optimizer: Optimizer) -> Update:
        """Describes this update, and makes the state fit its scale."""
        source = None if self._sets_its_rate else self.source()
        update = source() if source else Update()
        for moment, power in enumerate((update.scale.momentum_power, update.scale.variance_power)):
            if power == self._powers[moment]:
                continue
            if moment == 0:
                self._convert_sums(optimizer, power)
            self._convert(optimizer, moment, power, update.steps)
        return update

    @torch.no_grad()
    def _convert_sums(self, optimizer: Optimizer, power: float) -> None:
        """Rescales the sums of gradients by the inverse of the rate's correction, so that the speed stays the same.

        A sum that was loaded counts as made with the last power. If it was made with a higher one, the next few steps
        are too short, which does no harm.
        """
        for group in optimizer.param_groups:
            if not ((kind := kind_of(optimizer, group)) and kind.sums):
                continue
            momentum = group[momentum_key(group)]
            factor = _shortening(momentum, self._powers[0]) / _shortening(momentum, power)
            for parameter in group["params"]:
                if (values := optimizer.state.get(parameter, {}).get("momentum_buffer")) is not None:
                    values.mul_(factor)

    @torch.no_grad()
    def _convert(self, optimizer: Optimizer, moment: int, power: float, own_steps: int) -> None:
        """Rescales a moment so that its bias-corrected value stays the same under the new beta.

        Adam divides by `1 - beta ** step` as if beta had never changed. Without this, a change of beta2 to a power of
        1/M would make steps up to the root of M too short, or too long on the way back, for thousands of steps.

        State with more steps than the learner has made was loaded, and its betas are unknown. A restarted run returns
        to its scale as the learners come back, so such state is taken to fit each power beyond those seen so far.
        """
        before, lowest, highest = self._powers[moment], self._lowest[moment], self._highest[moment]
        of_loaded = min(max(power, lowest), highest)
        self._powers[moment] = power
        self._lowest[moment], self._highest[moment] = min(lowest, power), max(highest, power)
        group_of = {parameter: group for group in optimizer.param_groups for parameter in group["params"]}
        follows = {id(group): _follows(optimizer, group, moment) for group in optimizer.param_groups}
        for parameter, state in optimizer.state.items():
            group = group_of.get(parameter, optimizer.param_groups[0])  # ZeRO shows one group at a time.
            count = state.get("step", group.get("step"))
            if count is None or not follows[id(group)]:
                continue
            steps = torch.as_tensor(count).reshape(()).float()
            old, new, if_loaded = (
                _correction(group["betas"][moment], moment, one, steps) for one in (before, power, of_loaded)
            )
            factor = torch.where(steps > own_steps, if_loaded, new) / old
            for values in map(state.get, _MOMENTS[moment]):
                if values is not None:
                    _multiply(values, factor)
