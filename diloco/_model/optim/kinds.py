"""What can be known of an optimizer's settings: from its class if that is a tested one, and else from its name."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from torch import Tensor
from torch.optim import Optimizer

from diloco._base.light import light
from diloco._model.nested_optimizers import all_optimizers, groups_with_modes, tensors_of


class OptimizerKind(NamedTuple):
    """What the settings of a parameter group mean.

    Attributes:
        momentum: The setting that decides how long the momentum remembers: "beta1", "beta2", None, or "momentum"
            for the one that `momentum_key()` names.
        corrects: The moments that it divides by `1 - beta ** step`, where 0 is the mean and 1 the variance. A variance
            without that correction is not lengthened, because the first steps would grow with its length.
        sums: Whether the momentum is a sum, so that the speed is the rate over `1 - momentum`.
    """

    momentum: str | None = "beta1"
    corrects: tuple[int, ...] = ()
    sums: bool = False


ADAM, _SGD = OptimizerKind(corrects=(0, 1)), OptimizerKind("momentum", sums=True)
_LION = OptimizerKind("beta2")  # Its beta1 only mixes in the newest gradient, whose noise would then decide the sign.
_MUON, _RATE_ONLY = OptimizerKind("momentum"), OptimizerKind(None)
# The key is a package and the name of a class that the optimizer is or inherits from.
KINDS = {
    "torch.Adam": ADAM,
    "torch.RAdam": ADAM,
    "torch.SparseAdam": ADAM,
    "torch.NAdam": OptimizerKind(corrects=(1,)),
    "torch.Adamax": OptimizerKind(corrects=(0,)),
    "torch.SGD": _SGD,
    "torch.RMSprop": _SGD,
    "torch.Adafactor": _RATE_ONLY,
    "transformers.Adafactor": _RATE_ONLY,
    "torchao._AdamBase": ADAM,
    "apex.FusedAdam": ADAM,
}
_ORTHOGONAL = re.compile(light.ORTHOGONAL_NAMES, re.IGNORECASE)
_NORMALISED = re.compile(light.NORMALISED_NAMES, re.IGNORECASE)
_NAMED_MUON, _NAMED_LION = re.compile("muon", re.IGNORECASE), re.compile("lion", re.IGNORECASE)
_KEYS_OF_MUON = ("use_muon", "ns_steps")
_KEYS_OF_MOMENTUM = ("momentum", "mu", "beta1", "beta")
_LIKE = {"adam": OptimizerKind(), "muon": _MUON, "sgd": _SGD, "rate": _RATE_ONLY}  # the values of `scale_like`
_declared: WeakKeyDictionary[Optimizer, OptimizerKind] = WeakKeyDictionary()


def momentum_key(group: Mapping[str, Any]) -> str:
    """Returns the name of a group's single momentum, or "" if it has none."""
    return next((key for key in _KEYS_OF_MOMENTUM if isinstance(group.get(key), int | float | Tensor)), "")


def orthogonalises(optimizer: Optimizer, group: Mapping[str, Any]) -> bool:
    return _is_named(type(optimizer).__mro__, _ORTHOGONAL) or any(map(group.get, _KEYS_OF_MUON))


def normalises(optimizer: Optimizer, group: Mapping[str, Any]) -> bool:
    """Returns whether a step moves a weight by at most about the learning rate, as Adam's does."""
    is_beside_adam = "betas" not in group and any("betas" in other for other in optimizer.param_groups)
    return _is_named(type(optimizer).__mro__, _NORMALISED) and not group.get("use_muon", is_beside_adam)


def kind_of(optimizer: Optimizer, group: Mapping[str, Any]) -> OptimizerKind | None:
    """Returns None if nothing is known, or if the optimizer chooses its learning rate itself."""
    classes = type(optimizer).__mro__
    known = _known_kind(classes)
    if group.get("lr") is None or ("d" in group and not known):  # That is the estimate of D-Adaptation and Prodigy.
        return None
    is_muon = _is_named(classes, _NAMED_MUON) or any(key in group for key in _KEYS_OF_MUON)
    if is_muon and momentum_key(group) and group.get("use_muon", True):
        return _MUON
    if known:
        return known
    if "betas" not in group or not (is_muon or normalises(optimizer, group)):
        return _declared.get(optimizer)
    if _is_named(classes, _NAMED_LION):
        return _LION
    is_of_bitsandbytes = getattr(optimizer, "optimizer_name", None) == "adam"
    return ADAM if is_of_bitsandbytes else OptimizerKind()


def declare_kind(optimizer: Optimizer, like: str) -> None:
    """Says how to scale the groups of which nothing is known. Raises ValueError if one lacks the momentum for that."""
    if like not in _LIKE:
        raise ValueError(f"scale_like: expected one of {', '.join(map(repr, _LIKE))}, got {like!r}")
    for one in (one for _, one in all_optimizers(optimizer) if len(all_optimizers(one)) == 1):
        for group in (group for group in one.param_groups if like != "rate" and not kind_of(one, group)):
            if not ("betas" in group if like == "adam" else momentum_key(group)):
                needed = "betas" if like == "adam" else " or ".join(_KEYS_OF_MOMENTUM)
                raise ValueError(f"scale_like={like!r}: expected {needed} in a group, got {[*group]}. Pass 'rate'")
        _declared[one] = _LIKE[like]


def scalable(optimizers: Iterable[Optimizer]) -> list[Optimizer]:
    """Returns the understood optimizers that make the updates of these ones, if they train most of the weights.

    The outer step suits most weights. It would overshoot for a minority whose inner step is longer than theirs.
    """
    every = []
    for optimizer in optimizers:
        family = [one for _, one in all_optimizers(getattr(optimizer, "stands_for", optimizer))]
        own = [one for one in family if len(all_optimizers(one)) == 1]
        # A wrapper with more weights than the optimizers inside it updates the rest by a rule of its own.
        if not own or _weights([family[0]]) > _weights(own) or any(map(groups_with_modes, family)):
            return []
        every += own
    every = list(dict.fromkeys(every))
    leaves = [one for one in every if all(kind_of(one, group) for group in one.param_groups)]
    return leaves if 2 * _weights(leaves) >= _weights(every) else []


def _weights(optimizers: list[Optimizer]) -> int:
    return sum(tensor.numel() for one in optimizers for tensor in tensors_of(one) if tensor.requires_grad)


@cache
def _is_named(classes: tuple[type, ...], names: re.Pattern[str]) -> bool:
    return any(names.search(one.__name__) for one in classes)


@cache
def _known_kind(classes: tuple[type, ...]) -> OptimizerKind | None:
    """A subclass with a `step()` of its own may lack the bias correction."""
    for at, one in enumerate(classes):
        if kind := KINDS.get(f"{one.__module__.partition('.')[0]}.{one.__name__}"):
            steps = (getattr(vars(sub).get("step"), "__qualname__", "") for sub in classes[:at])
            inherits = all(step in ("", f"{one.__name__}.step") for step in steps)
            return kind if inherits else kind._replace(corrects=())
    return None
