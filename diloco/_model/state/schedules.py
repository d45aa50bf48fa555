"""Restores what training has changed in schedulers and parameter groups, and keeps what the script has set.

A stored schedule comes with the values that its own script had *given*. What still has that value is a setting.
"""

from __future__ import annotations

import gc
import warnings
from collections.abc import Mapping
from typing import Any

from torch import Tensor
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from diloco._model.state.placing import placed_like

Group = dict[str, Any]

SCHEDULED = ("lr", "initial_lr", "momentum", "mu", "betas", "weight_decay")  # what schedulers write into param_groups
_UNKNOWN = "#unknown"


def plain(value: Any) -> Any:
    """Returns a copy for comparing, without large or unusual values."""
    if isinstance(value, Mapping):
        return {key: plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]
    if type(value) is Tensor and value.dim() == 0 and value.is_floating_point():
        return value.item()
    return value if isinstance(value, int | float | str | None) else _UNKNOWN


def has_stepped(optimizer: Optimizer) -> bool:
    """Returns whether it has made a step. Some optimizers make their state before the first step."""
    steps = (state.get("step") if isinstance(state, dict) else None for state in optimizer.state.values())
    return any(plain(step) != 0 for step in steps)


def step_counter(holder: Any) -> LRScheduler | None:
    """Returns the scheduler, if its learning rate follows from the number of its steps."""
    scheduler = getattr(holder, "scheduler", holder)  # accelerate wraps it
    return scheduler if isinstance(scheduler, LRScheduler) and not isinstance(scheduler, ReduceLROnPlateau) else None


def schedulers_in(groups: list[Group]) -> list[Any]:
    """Searches the process for the outermost schedulers that set the learning rates of these groups."""
    found = [one for one in gc.get_objects() if LRScheduler in type(one).__mro__ and "optimizer" in vars(one)]
    found = [one for one in found if not set(map(id, groups)).isdisjoint(map(id, one.optimizer.param_groups))]
    parts = {part for one in found for part in getattr(one, "_schedulers", ())}
    return [one for one in found if one not in parts]


def restore(shared: Mapping[str, Any], groups: list[Group], schedule: dict[str, Any], *, is_fresh: bool) -> None:
    """Loads a stored schedule. `is_fresh` says that no checkpoint has replaced this script's values."""
    given, theirs = schedule.get("given") or {}, schedule["shared"]
    states = {
        name: _merged(holder.state_dict(), theirs[name], given.get("shared", {}).get(name, _UNKNOWN), _rates(holder))
        for name, holder in shared.items()
    }
    schedulers = {name: step_counter(holder) for name, holder in shared.items() if _rates(holder)}
    if any(plain(states[name]) != plain(theirs[name]) for name in schedulers) and _replay(schedulers, theirs):
        states = {name: state for name, state in states.items() if name not in schedulers}
    elif groups:
        firsts = given.get("groups", [{}] * len(groups))
        for group, saved, first in zip(groups, schedule["groups"], firsts, strict=True):
            _restore_group(group, saved, first, is_fresh=is_fresh)
    for name, state in states.items():
        shared[name].load_state_dict(placed_like(state, shared[name].state_dict()))


def scheduler_steps(shared: Mapping[str, Any]) -> dict[str, int]:
    """Returns how many steps each scheduler has made, if it counts them."""
    return {name: int(one.last_epoch) for name, one in _counters(shared).items() if hasattr(one, "last_epoch")}


def advance(shared: Mapping[str, Any], made: Mapping[str, int], stored_step: int, step: int) -> None:
    """Moves schedulers on to a step. One that had not `made` one for each of the stored steps keeps its own pace."""
    more = []
    for name, one in _counters(shared).items():
        then = made.get(name, stored_step)
        counts_every_step = abs(then - stored_step) <= 1  # A count from inside a step lacks that step.
        due = step + max(0, then - stored_step) if counts_every_step else then * step // max(1, stored_step)
        more.append((one, due - getattr(one, "last_epoch", then)))
    step_together(more)


def follows_run(scheduler: Any) -> bool:
    """Returns whether the run's progress moves this scheduler, so that it needs no steps."""
    return hasattr(scheduler, "_follows_the_run")


def _counters(shared: Mapping[str, Any]) -> dict[str, Any]:
    found = {name: step_counter(holder) for name, holder in shared.items()}
    return {name: one for name, one in found.items() if one and not follows_run(one)}


def step_together(counts: list[tuple[Any, int]]) -> None:
    """Makes so many steps of each scheduler."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about steps before the optimizer's first
        for step in range(max((count for _, count in counts), default=0)):
            for scheduler, count in counts:
                if step < count:
                    scheduler.step()


def _rates(holder: Any) -> bool:
    return hasattr(getattr(holder, "scheduler", holder), "optimizer")


def _merged(ours: Any, theirs: Any, given: Any, is_scheduler: bool) -> Any:
    """Combines their progress with our settings.

    Outside schedulers only floats can be settings, since all learners may need the first one's seed or name.
    """
    is_setting = (is_scheduler or isinstance(theirs, float)) and _UNKNOWN not in repr(given)
    if is_setting and plain(theirs) == given:
        return ours
    if type(theirs) is dict and isinstance(ours, dict):
        first = given if isinstance(given, dict) else {"base_lrs": plain(theirs.get("base_lrs"))}
        both = theirs.keys() & ours.keys()
        return theirs | {key: _merged(ours[key], theirs[key], first.get(key, _UNKNOWN), is_scheduler) for key in both}
    if type(theirs) is list and isinstance(ours, list) and len(ours) == len(theirs):
        firsts = given if isinstance(given, list) and len(given) == len(theirs) else [_UNKNOWN] * len(theirs)
        return [_merged(*three, is_scheduler=is_scheduler) for three in zip(ours, theirs, firsts, strict=True)]
    return theirs


def _replay(schedulers: dict[str, Any], theirs: dict[str, Any]) -> bool:
    """Repeats the steps of changed schedulers if it can, because most derive a learning rate from the last one."""
    if any(getattr(one, "last_epoch", None) != 0 or follows_run(one) for one in schedulers.values()):
        return False
    step_together([(one, theirs[name].get("last_epoch", 0)) for name, one in schedulers.items()])
    return True


def _restore_group(group: Group, saved: Group, first: Group, *, is_fresh: bool) -> None:
    """Restores the scheduled values of a parameter group.

    A state of version 0.2 has no `first` values. None of torch's schedulers changes the weight decay.
    """
    constant = first or {"weight_decay": plain(saved.get("weight_decay"))}
    values = {key: saved[key] for key in saved.keys() & SCHEDULED if plain(saved[key]) != constant.get(key)}
    ours: Any = group.get("initial_lr", group.get("lr") if is_fresh else None)
    theirs: Any = saved.get("initial_lr", first.get("lr"))
    for key in saved.keys() & {"lr", "initial_lr"}:
        is_scaled = ours is not None and theirs and float(ours) != float(theirs)
        values[key] = float(saved[key]) / float(theirs) * float(ours) if is_scaled else saved[key]
    for key, value in values.items():
        if isinstance(group.get(key), Tensor):
            group[key].fill_(float(value))
        else:
            group[key] = value
