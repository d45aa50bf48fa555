"""Decides how long the first site waits for what it has not started: other sites, and learners that are pods."""

from __future__ import annotations

import math

from diloco._launcher.core.context import Context
from diloco._launcher.core.view import LEFT, QUIET_S, STORING, Steps, site_of

# A silent site is usually awaited for this long, so that a finished run still ends within a minute.
SILENT_S = 40.0


class RemoteSites:
    """Remembers the other sites and the pods itself, because a restarted syncer forgets them."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._expected: set[str] = set()  # sites
        self._ever_invited: set[str] = set()
        self._only_serves = False  # whether the run was over when this launch began
        self._has: dict[str, Steps] = {}  # by site, the outer steps of the model that it has confirmed
        self._vanished_at: dict[str, float] = {}  # when each remote learner with undelivered work was last heard
        self._left_early: set[str] = set()  # incarnations that were gone before the budget was spent
        self._came: set[str] = set()  # learners that have learnt of the end
        self._serving, self._awaiting_pods = context.timer(), context.timer()
        self._answering = context.timer()  # A site's silence counts only while the syncer could have heard it.

    def begin(self, stored: Steps, over: bool) -> None:
        """Notes which sites to expect: those that have trained, or if the run is `over`, all that lack its model."""
        seen, self._only_serves = self._context.seen, over
        self._has = dict.fromkeys(seen.served, stored)
        self._expected |= set(seen.invited if over else map(site_of, self._context.view.trained)) - set(seen.served)

    def observe(self, view_holds: Steps) -> None:
        context = self._context
        self._ever_invited |= set(context.seen.invited)
        self._answering.run_while(bool(context.full_answer))
        if not (view := context.full_answer):
            return
        self._expected |= view.asked_s.keys()
        for site, confirmed in view.confirmed.items():
            if confirmed == LEFT:
                self._expected.discard(site)
            elif confirmed == view.saved:
                self._has[site] = view_holds
        for name, member in view.members.items():
            if member.delivered and not member.connected:
                self._vanished_at.pop(name, None)
            elif name not in context.options.names:
                self._vanished_at[name] = context.now - (0 if member.connected else member.silent_s)
        if not context.spent:
            self._left_early = {one.incarnation for one in view.members.values() if not one.connected}
        else:
            self._came |= {name for name, one in view.members.items() if one.incarnation not in self._left_early}

    def may_train(self, within_s: float = math.inf) -> list[str]:
        """Returns the learners elsewhere that may still train. One that has vanished may be restarting or cut off."""
        context = self._context
        recent = (name for name, at in self._vanished_at.items() if context.now - at < min(within_s, context.late_s))
        gone = self._ever_invited - set(context.seen.invited)  # They were revoked.
        gone |= {site for site, confirmed in context.view.confirmed.items() if confirmed == LEFT}
        return sorted(name for name in recent if site_of(name) not in gone)

    def is_silent(self, site: str) -> bool:
        """Whether an invited site has vanished with its launcher, which would otherwise restart its learners."""
        return site in self._context.seen.invited and self._silent_s(site) >= SILENT_S

    def _silent_s(self, site: str) -> float:
        view = self._context.view
        return min(view.asked_s.get(site, view.uptime_s), self._answering.elapsed_s)

    def having(self, model: Steps | None) -> dict[str, bool]:
        """Returns for each invited site whether it has confirmed these weights."""
        return {site: site in self._has and self._has[site] == model for site in self._context.seen.invited}

    def await_pods(self) -> bool:
        """Whether to wait for late pods. They learn of the end only from the syncer, and would keep their GPUs."""
        context = self._context
        if late := sorted(set(context.options.names) - self._came) if context.in_pod and context.spent else []:
            text = f"The syncer stays for {context.late_s:g} s, in case {', '.join(late)} should still start."
            context.say_once("late pods", text)
            self._awaiting_pods.start()
        return bool(late) and self._awaiting_pods.elapsed_s < context.late_s

    def await_sites(self, model: Steps) -> bool:
        """Whether to wait for sites without the model: those that still ask, and for a while those cut off."""
        context, view = self._context, self._context.view
        if any(view.confirmed.get(site) == STORING and ago_s < QUIET_S for site, ago_s in view.asked_s.items()):
            self._serving.stop()
        self._serving.start()
        awaited = []
        for site, has_it in self.having(model).items():
            silent_s = view.asked_s.get(site, view.uptime_s)
            may_return = self._silent_s(site) < self._patience_s(site)
            cut_off = site in self._expected and not has_it and may_return
            if (silent_s < QUIET_S or cut_off) and view.confirmed.get(site) not in (LEFT, view.saved):
                awaited.append(site)
        if awaited:
            text = f"The syncer stays so that {', '.join(awaited)} can fetch the model. Ctrl-C ends it now."
            context.say_once("serving", text)
        return bool(awaited) and self._serving.elapsed_s < context.late_s

    def _patience_s(self, site: str) -> float:
        """Returns for how long a site that lacks the model may have been silent, and still be awaited.

        One that is fetching it gets more time, and so does any site if the user has launched only to serve it.
        """
        context = self._context
        is_wanted = self._only_serves or context.view.confirmed.get(site) == STORING
        return math.inf if is_wanted and not context.seen.stop_asked else SILENT_S
