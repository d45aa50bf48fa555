"""How a learner leaves its run: at close(), when it is drained, and when its process ends."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from diloco._base.config import launched
from diloco._base.errors import logger, with_code
from diloco._base.patience import PAUSE_S, WHILE_PROGRESSING_S
from diloco._base.rank_reports import Event, report
from diloco._learner import exit
from diloco._learner.halting import halt_together
from diloco._learner.late_load import LateLoads
from diloco._learner.parts.context import LearnerContext
from diloco._learner.parts.goodput import describe
from diloco._learner.parts.session import Session
from diloco._learner.parts.transfers import Delivery, StalledError
from diloco._learner.recovery.checkpointer import Checkpointer
from diloco._learner.recovery.keeper import LastCopyKeeper, SiteCopyKeeper

EXIT_FLUSH_S = 1.0
_GOODBYE_S = 0.5  # kept for it, however long finishing took
_REST_S = 30.0  # for the small messages that follow a delivery without a time limit
_AGREE_S = 0.5  # the ranks have at least this long to agree, however long delivering took
_MOST_UNDELIVERED = 0.01  # A launch fails if an absent syncer lacks a larger share of this learner's work.


class Closing:
    """Delivers the last work, stores the state, and releases the parts of a learner in order."""

    def __init__(self, context: LearnerContext, loads: LateLoads) -> None:
        self._context, self._loads = context, loads
        self._session, self._replica = context.session, context.replica
        self._leave_within_s: float | None = None  # it is being drained, or this rank has asked the others to finish
        self._waited_s = 0.0  # in the native learner, while finishing
        self._has_stalled = False  # whether a delivery has been given up
        self._is_merged = False  # whether all ranks have found their work merged at the last delivery
        self.after_delivery: Callable[[], None] = lambda: None  # for a framework that keeps copies of the weights
        self.at_close = ExitStack()  # what recover() leaves to do
        self.checkpointer: Checkpointer | None = None  # of a launched learner that has called recover()
        self.keeper: SiteCopyKeeper | LastCopyKeeper | None = None  # in a run of several sites
        exit.close_learner_at_exit(self)

    def close(self, flush_s: float, finish: bool) -> None:
        if self._leave_within_s is not None:
            flush_s, finish = self._leave_within_s, True
        with exit.closing(), ExitStack() as afterwards:  # It runs in reverse order.
            if not self._session.closed:
                if self._session.syncer and self._session.native.refusal()[0] == "refused-loss":
                    report(Event.REFUSED)
                report(Event.CLOSES, self._session)
                afterwards.callback(report, Event.CLOSED, self._session)
                afterwards.callback(self._meet)
                self._is_merged = False
                if self.keeper:
                    afterwards.callback(self.keeper.close)
                afterwards.callback(self._store_state)
            self._close(flush_s, finish)

    def _meet(self) -> None:
        if self._is_merged:  # So all ranks are closing together.
            self._session.ranks.await_writers()

    def _store_state(self) -> None:
        if self.checkpointer:
            self.checkpointer.close(save=not (self.keeper and self.keeper.is_alone))

    def close_as_asked(self, flush_s: float, finish: bool) -> None:
        """Closes the learner at the script's request, and tells the launcher whether the script has finished.

        It has finished training, unless an error or a signal makes it leave. Before the end of a budget only `finish`
        shows that, since a script may also close its learner in order to be restarted.
        """
        session = self._session
        freely = not (session.closed or sys.exc_info()[1] or self._leave_within_s is not None)
        tells = freely and launched() and not self.budget_is_spent()
        if tells and (finish or (session.progress.steps and not session.budget()[1])):
            report(Event.FINISHED, session)
        self.close(flush_s, finish)
        # A wrong count may end the script's loop before a step can raise.
        if freely and finish and session.syncer and (refusal := session.native.refusal())[0] == "refused-tokens":
            raise with_code("refused-tokens", ValueError(refusal[1]))

    def deliver(self, within_s: float) -> bool:
        """Does what a close with `finish` does to the updates and the weights, but the learner may train on.

        Returns False if the syncer or the other ranks have made no progress for too long.
        """
        session, start = self._session, time.perf_counter()
        self._has_stalled = not self._finish(within_s) or session.ranks.of_leader(lambda: _is_away(session))
        self._context.timing.delivered(start, self._waited_s)
        self._waited_s = 0.0
        if not self._has_stalled:
            self._replica.weights.rewritten()
            self._loads.accept()
        self.after_delivery()
        return not self._has_stalled

    def budget_is_spent(self) -> bool:
        """Returns whether the budget is spent. What a script does once it knows that is no hang."""
        tokens, budget = self._session.budget()
        if spent := 0 < budget <= tokens:
            report(Event.SPENT)
        return spent

    def leave(self, within_s: float) -> None:
        """Closes a learner that is drained. It delivers its work, and does not wait for the merge."""
        self._leave_within_s = self._leave_within_s or within_s
        self.close(within_s, finish=True)

    def ask_ranks_to_finish(self, within_s: float) -> bool:
        """Asks the island to close at a later step. Returns False if it has no work to deliver together."""
        if self._session.ranks.island is None or self._session.closed or self._session.progress.steps == 0:
            return False
        self._leave_within_s = within_s
        self._session.native.ask_ranks_to_finish(within_s)
        return True

    def halt_ranks(self) -> bool:
        """Tries for a moment to halt all ranks between the same two optimizer steps."""
        session, island = self._session, self._session.ranks.island
        if island is None or session.closed:
            return True
        if island.split:  # It adopts through the script's process group, which may be in use.
            return False
        devices = {parameter.real.device for parameter in self._replica.parameters}
        return halt_together(island, session.progress.steps, devices, lambda: not self.has_swapped_weights())

    def note_halt(self) -> None:
        session = self._session
        if session.ranks.rank == 0 and session.progress.steps and not session.closed:
            if launched():
                report(Event.HALTS, session)
            else:
                logger.info("[%s] it stops without finishing the step under way", session.learner_id)

    def has_swapped_weights(self) -> bool:
        return not self._session.closed and bool(self._replica.weights.swapped())

    def close_at_exit(self) -> None:
        self.close(EXIT_FLUSH_S, finish=False)

    def __del__(self) -> None:
        """Stores the state of a learner that is dropped while it is open, as when a script's main() returns."""
        if self.checkpointer and not self._session.closed:
            self.close_at_exit()

    def after_fork(self) -> None:
        self._session.closed = True

    def _close(self, flush_s: float, finish: bool) -> None:
        context, session = self._context, self._session
        if session.closed:  # An earlier call may have been interrupted.
            session.native.close(_REST_S if flush_s == WHILE_PROGRESSING_S else flush_s)
            session.write_log()
            return
        session.closed, start = True, time.perf_counter()
        session.readers.close()  # The last merges then store the last positions.
        if finish and not self._has_stalled:
            self._finish(flush_s)
            while session.readers.unsent_reports and not _is_away(session):
                session.readers.unsent_reports.popitem()[1]()
        if session.syncer and session.ranks.rank == 0 and _is_away(session) and _has_much_unmerged(session):
            report(Event.UNDELIVERED)
        stays, follows_progress = finish and self._leave_within_s is None, flush_s == WHILE_PROGRESSING_S
        if finish:
            flush_s = _REST_S if follows_progress else max(_GOODBYE_S, flush_s - (time.perf_counter() - start))
            flush_s = min(flush_s, max(_GOODBYE_S, exit.deliver_by - time.monotonic()))
        # The weights come before the optimizer state if the syncer cannot replace them. At the end of the run they come
        # before the goodbye too, after which the site would download what it has not kept.
        tokens, budget = session.budget()
        if self.keeper and (stays or 0 < budget <= tokens or _is_away(session)):
            self.keeper.close()
        if metrics := context.telemetry.metrics:
            flush_s = max(min(_GOODBYE_S, flush_s), flush_s - metrics.close(flush_s))
        if context.uploader:  # The exit checkpoint needs the other half of the time.
            begun = time.perf_counter()
            context.uploader.close(WHILE_PROGRESSING_S if follows_progress and stays else flush_s / 2)
            flush_s -= min(flush_s / 2, time.perf_counter() - begun)
        session.native.close(flush_s)
        context.timing.closed(start, self._waited_s)
        session.write_log()
        if os.getpid() == session.pid:
            context.telemetry.first_inputs.close()
            self._loads.close()
            self._replica.untrained.look(session.warn, at_values=finish)
            self.at_close.close()
            _log_summary(session, context.stats(), finish)

    def _finish(self, within_s: float) -> bool:
        """Delivers the trained weights, then leaves the global weights in the model.

        The local weights stay while any of their updates is unmerged, so that a checkpoint loses nothing. Returns False
        if it could not deliver.
        """
        weights, deadline = self._replica.weights, time.monotonic() + within_s
        with weights.finishing():
            # The other ranks wait in vain for one that returns here, within their time limit, and keep their weights.
            if not weights.may_use("the steps since the last contribution are not delivered"):
                return False
            if self._loads.due:
                self._loads.settle(closes=True)
            weights.trust()  # the adoptions that follow are not a swap
            merged = None
            try:
                merged = self._deliver(within_s, deadline)
            finally:
                self._is_merged = bool(merged)
                weights.finished(take_global=self._is_merged)
        return merged is not None

    def _deliver(self, within_s: float, deadline: float) -> bool | None:
        """Sends the last steps. Returns whether all work of all ranks is merged, or None if it could not send them."""
        session, stays = self._session, self._leave_within_s is None
        before = session.waited_s(session.native.stats())
        watch = partial(_watch, session, Delivery(session, stays=stays), within_s == WHILE_PROGRESSING_S)
        try:
            with self._context.adopting():
                delivered = self._context.deliver(within_s, stays, watch)
        except StalledError as error:
            session.warn("work-not-delivered", f"it gives up waiting for its last updates: {error}")
            return None
        stats, island = session.native.stats(), session.ranks.island
        self._waited_s = session.waited_s(stats) - before
        if not delivered:
            if session.progress.steps > 0 and island is None and stays:
                session.warn(
                    "work-not-delivered",
                    "close(finish=True) could not deliver the last steps, so the model keeps its local "
                    "weights. Expected a learner that is still in the run, and the thread that made its steps",
                )
            return None
        merged = session.ranks.rank > 0 or (session.ever_adopted() and stats["tokens_outstanding"] == 0)
        left_s = PAUSE_S if within_s == WHILE_PROGRESSING_S else deadline - time.monotonic()
        return session.ranks.agree(merged, max(_AGREE_S, left_s))


def _watch(session: Session, delivery: Delivery, follows_progress: bool) -> None:
    """Raises StalledError if the delivery should be given up."""
    session.write_log()
    if (why := delivery.stall()) and follows_progress:
        raise StalledError(why)
    if time.monotonic() > exit.deliver_by:
        raise StalledError("the rest of the time after SIGTERM is needed to store its state")


def _is_away(session: Session) -> bool:
    return session.native.stats()["state"] in ("away", "connecting")


def _has_much_unmerged(session: Session) -> bool:
    stats = session.native.stats()  # The outstanding tokens are summed over the fragments.
    return bool(stats["tokens_outstanding"] > _MOST_UNDELIVERED * stats["tokens"] * len(stats["versions"]))


def _log_summary(session: Session, stats: dict[str, Any], finish: bool) -> None:
    name, tail = session.learner_id, stats["tokens_outstanding"]
    if stats.get("epoch") == 0 and session.ranks.rank == 0:  # without a syncer there are no epochs
        lost = f", so none of its {stats['steps']} steps were merged" if stats["steps"] else ""
        session.warn("never-joined", f"closed without ever having joined the syncer at {session.syncer}{lost}")
    if session.ranks.island is None or session.ranks.rank == 0:
        if finish and tail == 0:
            logger.info("[%s] closed; no work is left to merge", name)
        else:
            fate = "were not merged yet; what was delivered will be" if finish else "are not merged"
            logger.info("[%s] closed; the last %d tokens (summed over fragments) %s", name, tail, fate)
    logger.info("[%s] %s", name, describe(stats["goodput"]))
