"""Limits how long the first site waits for a syncer that cannot do its work."""

from __future__ import annotations

import signal

from diloco._base.display import units
from diloco._launcher.core.context import Context
from diloco._launcher.core.opening import START_TRAINED_S
from diloco._launcher.core.process import HOPELESS_S

_INSISTED_S = 10.0


class Outage:
    """Such a syncer may hold the newest weights, so the limits are long unless SIGTERM asks for an end."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._stuck, self._silent, self._signalled = context.timer(), context.timer(), context.timer()

    def verdict(self, *, runs: bool, ends: bool) -> str:
        """Returns why the syncer is given up, or "". It says whether a shard `runs`, and whether the launch `ends`."""
        context, answer, signals = self._context, self._context.answer, self._context.seen.signals
        is_silent = runs and ends and not (context.full_answer or (answer and answer.awaits_hosts))
        lacks_room = ends and bool(context.view.storage_error)
        self._stuck.run_while(runs and (lacks_room or not (answer and answer.can_seed)))
        self._silent.run_while(is_silent)
        self._signalled.run_while(is_silent and signal.SIGTERM in signals)
        deadline_s = _INSISTED_S if signal.SIGTERM in signals[1:] else context.options.stop_s + context.options.save_s
        for timer, limit_s in ((self._signalled, deadline_s), (self._silent, START_TRAINED_S)):
            if timer.elapsed_s > limit_s:
                return f"the syncer has not answered for {units.duration(limit_s)}"
        if self._stuck.elapsed_s > HOPELESS_S:
            lacked = "room on its disk" if lacks_room else "a shard or its weights"
            return f"the syncer has lacked {lacked} for {units.duration(HOPELESS_S)}"
        return ""
