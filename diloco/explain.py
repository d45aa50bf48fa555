"""What a plan means before anything is started: which tensors travel together, when, and how even the load is."""

from __future__ import annotations

from dataclasses import dataclass, field

from diloco._base import config
from diloco._model.native import _C
from diloco._model.parameters import Named, specs


@dataclass(frozen=True)
class FragmentPlan:
    """One fragment: its tensors, elements, bytes per sync, and the step of its first one. Of a tensor that is split
    among several fragments it has only `rows[name]`."""

    fragment: int
    tensors: list[str]
    numel: int
    up_bytes: int
    down_bytes: int
    due: int
    rows: dict[str, range] = field(default_factory=dict)


@dataclass(frozen=True, repr=False)
class Explanation:
    """A fragment plan. Print it to get a table.

    `peak_up_bytes` is the largest upload that falls due in one step, and `ideal_peak_up_bytes` is that of equal
    fragments. `oversized` names the unsplit tensors that exceed a fragment's share, and `fragments[p].rows` has a
    fragment's row ranges.
    """

    fragments: list[FragmentPlan]
    numel: int
    peak_up_bytes: int
    ideal_peak_up_bytes: float
    oversized: list[str]
    text: str

    def __str__(self) -> str:
        return self.text

    __repr__ = __str__


def _fragment_plan(one: _C.FragmentExplained) -> FragmentPlan:
    rows = {name: range(*ends) for name, ends in one.rows.items()}
    return FragmentPlan(one.fragment, one.tensors, one.numel, one.up_bytes, one.down_bytes, one.due, rows)


def explain(model: Named, **settings: config.SettingValue) -> Explanation:
    """Returns the fragment plan that the syncer would make for `model` under the given settings.

    Nothing is started, and a model on the meta device is enough. `DILOCO_*` variables apply. Settings that conflict
    raise ValueError.
    """
    texts = config.environment_settings() | config.setting_texts(settings, "explain", ("model",))
    plan, text = _C.explain_plan(specs(model), texts)
    fragments = [_fragment_plan(fragment) for fragment in plan.fragments]
    return Explanation(fragments, plan.numel, plan.peak_up_bytes, plan.ideal_peak_up_bytes, plan.oversized, text)
