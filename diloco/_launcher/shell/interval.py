"""Tells the sync interval to expect as soon as it is known, and again after a lasting change."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import suppress
from statistics import median

from diloco._base.shard_status import Status
from diloco._C_light import RunSetup
from diloco._tools.forecast.running import setup_of
from diloco._tools.forecast.simulated import simulate

_CHANGE = 1.25  # A smaller factor is no news.
_LASTS_S = 20.0


class IntervalNotice:
    """A forecast takes up to a second, so it is repeated only when what it rests on has changed."""

    def __init__(self) -> None:
        self._facts: tuple[float, ...] = ()  # of the last forecast
        self._held_at = self._stated_steps = 0.0

    def lines(self, status: Status, now: float, own: Collection[str] = ()) -> Iterator[str]:
        setup = setup_of(status, own)
        facts = _facts_of(setup) if setup else self._facts
        if not setup or (self._facts and all(map(_is_near, facts, self._facts))):
            self._held_at = now
        elif not self._facts or now - self._held_at > max(_LASTS_S, self._stated_steps * setup.sites[0].step_s):
            self._facts, self._held_at = facts, now
            with suppress(ValueError):  # The syncer itself says why it cannot merge.
                run = simulate(setup)
                if not _is_near(run.steps, self._stated_steps):
                    self._stated_steps, early = run.steps, status.get("rule", {}).get("round_steps", 0)
                    is_young = "sync_every" in status.get("fitted", ()) and 0 < _CHANGE * early < run.steps
                    is_young &= early < int(status["settings"]["sync_every"])
                    young = f"The run syncs every {early:.0f} steps now, and less often as it goes on. Later, expect"
                    yield f"{young if is_young else 'Expect'} {run.text(merges_on_gpu='merge_device' in status)}"


def _facts_of(setup: RunSetup) -> tuple[float, ...]:
    """Returns the learners, and the steps that the merge and the usual link need. Less than a step is no matter."""
    first, *learners = setup.sites
    step_s, elements = median(one.step_s for one in learners), sum(one.matrix_elements for one in setup.fragments)
    rates = ((one.up_bytes_per_s, one.down_bytes_per_s) for one in learners)
    link_s = median(elements / min(both) if all(both) else 0.0 for both in rates)
    return len(learners), max(1.0, first.merge_s / step_s), max(1.0, link_s / step_s)


def _is_near(one: float, other: float) -> bool:
    return one < _CHANGE * other and other < _CHANGE * one
