"""Warns when a site's goodput is low, and says what would help."""

from __future__ import annotations

from collections.abc import Iterable

from diloco._base.display import units
from diloco._launcher.core.accounts import Account, Accounts, TimeUse
from diloco._launcher.core.context import Context
from diloco._launcher.core.events import Say
from diloco._launcher.core.view import View, site_of

LEAST_WINDOW_S = 60.0
_SYNCS = 4  # in a window, so that work which is still under way at its end counts for little
_RESTART_S = 900.0  # A single start of a large model may take most of that.
_LEAST_GOODPUT = 0.25  # the share of a site's time that goes into merged steps

LOSSES = {
    "starting": "starting",
    "downloading": "waiting for the model",
    "evaluating": "evaluating and saving",
    "dropped": "on work that was not merged",
    "absent": "disconnected or without making steps",
}
_REMEDIES = {
    "starting": "The learners' logs there show why the script starts slowly, or again and again",
    "downloading": "A faster link from the first site would help",
    "evaluating": "Evaluating and saving less often would help",
    "dropped": "A faster link to the first site would help, unless the logs show refused updates or restarts",
    "absent": "The learners' logs there show what holds them up",
}


def site_name(site: str) -> str:
    return site or "the first site"


def remedy(loss: str, *, in_lockstep: bool) -> str:
    if loss == "downloading" and in_lockstep:
        return "In lockstep every sync waits for the slowest learner and link, which the default mode does not"
    return _REMEDIES[loss]


def _delivery_s(view: View, learners: Iterable[str]) -> float:
    """Returns how long their work may be under way. Rounds need not wait for their own links."""
    return max(view.merge_s, view.link_s, *(view.members[name].upload_s for name in learners))


def _between(before: Account, now: Account) -> Account:
    """Counts trained tokens at the earlier pace at most, or a few larger batches under way would outweigh the rest."""
    part = now.since(before)
    if not (before.training and before.trained_tokens):
        return part
    at_earlier_pace = part.training * before.trained_tokens / before.training
    return part._replace(trained_tokens=min(part.trained_tokens, at_earlier_pace))


class IdleSites:
    """Judges each site by windows of a few syncs. The first site judges all sites, and a joined one only itself.

    Attributes:
        warned: The sites that it has warned of in this launch.
    """

    def __init__(self, context: Context, accounts: Accounts) -> None:
        self._context, self._accounts = context, accounts
        self._windows: dict[str, tuple[float, dict[str, Account]]] = {}  # by site, the time and accounts at its start
        self._losses: dict[str, str] = {}  # of the sites that are idle
        self._interval_s = 0.0
        self.warned: set[str] = set()

    def advance(self) -> None:
        context, view, windows, self._windows = self._context, self._context.full_answer, self._windows, {}
        self._interval_s = context.view.interval_s or self._interval_s  # It is 0 while nobody makes steps.
        if not (view and self._interval_s) or context.stopping or context.spent:
            return
        if view.paused or view.rounds_wait or len(view.connected) < view.quorum:  # That is no site's fault.
            return
        for site, accounts in self._at_work(view).items():
            since, before = self._windows[site] = windows.get(site, (context.now, accounts))
            if before.keys() != accounts.keys():
                self._windows[site] = context.now, accounts
            elif context.now - since >= max(LEAST_WINDOW_S, _SYNCS * self._interval_s):
                time = TimeUse.of([_between(before[name], now) for name, now in accounts.items()])
                may_be_enough = time.shares["merged"] < _LEAST_GOODPUT <= time.shares["merged"] + time.shares["dropped"]
                least_s = _SYNCS * _delivery_s(view, accounts) if may_be_enough else 0.0
                starts = time.largest_loss == "starting" or not set(accounts) <= set(view.connected)
                if starts and time.shares["merged"] < _LEAST_GOODPUT:
                    least_s = max(least_s, _RESTART_S)
                if context.now - since >= least_s:
                    self._judge(site, time)
                    self._windows[site] = context.now, accounts

    def _at_work(self, view: View) -> dict[str, dict[str, Account]]:
        """Returns the accounts of the learners that should be training, by site."""
        options, sites = self._context.options, dict[str, dict[str, Account]]()
        for name, account in self._accounts.by_learner().items():
            site, member = site_of(name), view.members.get(name)
            is_judged = site == options.site or not (options.join or site in view.confirmed)
            if is_judged and self._accounts.is_launched(site) and member and not member.delivered:
                sites.setdefault(site, {})[name] = account
        return sites

    def _judge(self, site: str, time: TimeUse) -> None:
        context, loss = self._context, time.largest_loss
        name = "this site" if site == context.options.site else site
        if time.shares["merged"] >= _LEAST_GOODPUT:
            if self._losses.pop(site, None):
                context.do(Say(f"The work of {name} counts again."))
        elif self._losses.get(site) != loss:
            self._losses[site] = loss
            self.warned.add(site)
            text = (
                f"Warning: {name} adds little to the run. It has spent {time.shares[loss]:.0%} of the last "
                f"{units.duration(sum(time))} {LOSSES[loss]}. {remedy(loss, in_lockstep=context.view.lockstep)}."
            )
            context.do(Say(text, "site-idle"))
