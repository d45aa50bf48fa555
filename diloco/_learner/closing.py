"""How a learner leaves its run: at close(), when it is sent away, and when its process ends."""

from __future__ import annotations

import os
import sys
import time
from contextlib import ExitStack
from datetime import timedelta

import torch
from torch._C._distributed_c10d import AllgatherOptions

from diloco._errors import logger, with_code
from diloco._learner import exit
from diloco._learner.context import LearnerContext
from diloco._learner.goodput import describe
from diloco._learner.late_load import LateLoads
from diloco._rank_reports import report
from diloco.config import launched
from diloco.island import Island
from diloco.recovery.checkpointer import Checkpointer
from diloco.recovery.keeper import Keeper

EXIT_FLUSH_S = 1.0
_GOODBYE_S = 0.5  # kept for it, however long finishing took
_AGREE_S = 0.5  # the ranks have at least this long to agree, however long delivering took


class Closing:
    def __init__(self, context: LearnerContext, loads: LateLoads) -> None:
        self._context, self._loads = context, loads
        self._leave_within_s: float | None = None  # it is being sent away, or this rank has asked the others to finish
        self._waited_s = 0.0  # in the native learner, while finishing
        self.at_close = ExitStack()  # what recover() leaves to do
        self.checkpointer: Checkpointer | None = None  # of a launched learner that has called recover()
        self.keeper: Keeper | None = None  # at a joined site
        exit.close_learner_at_exit(self)

    def close(self, flush_s: float, finish: bool) -> None:
        if self._leave_within_s is not None:
            flush_s, finish = self._leave_within_s, True
        checkpointer = None if self._context.closed else self.checkpointer
        with exit.closing():
            try:
                self._close(flush_s, finish)
            finally:
                if checkpointer:
                    checkpointer.close(save=not (self.keeper and self.keeper.is_alone))

    def close_as_asked(self, flush_s: float, finish: bool) -> None:
        """By the script. It has finished training, unless an error or a signal makes it leave. Before the end of a
        budget only `finish` shows that, since a script may also close its learner in order to be restarted."""
        context = self._context
        freely = not (context.closed or sys.exc_info()[1] or self._leave_within_s is not None)
        tells = freely and launched()
        if tells and not self.sees_the_end() and (finish or (context.steps and not context.budget()[1])):
            report("finished", context)
        self.close(flush_s, finish)
        # A wrong count may end the script's loop before a step can raise.
        if freely and finish and context.syncer and "[refused-tokens]" in (refusal := context.native.refusal()):
            raise with_code("refused-tokens", ValueError(refusal))

    def sees_the_end(self) -> bool:
        """Whether the budget is spent. What a script does once it knows that is no hang."""
        tokens, budget = self._context.budget()
        if spent := 0 < budget <= tokens:
            report("spent")
        return spent

    def leave(self, within_s: float) -> None:
        """A learner that is sent away delivers its work, and does not wait for the merge."""
        self._leave_within_s = self._leave_within_s or within_s
        self.close(within_s, finish=True)

    def ask_ranks_to_finish(self, within_s: float) -> bool:
        """Whether there is work that only the ranks together can deliver. Then a later step closes this learner."""
        context = self._context
        if context.island is None or context.closed or context.steps == 0:
            return False
        self._leave_within_s = within_s
        context.native.ask_ranks_to_finish(within_s)
        return True

    def holds_other_values(self) -> bool:
        return not self._context.closed and bool(self._context.weights.swapped())

    def close_at_exit(self) -> None:
        self.close(EXIT_FLUSH_S, finish=False)

    def __del__(self) -> None:
        """Stores the state of a learner that is dropped while it is open, as when a script's main() returns."""
        if self.checkpointer and not self._context.closed:
            self.close_at_exit()

    def after_fork(self) -> None:
        self._context.closed = True

    def _close(self, flush_s: float, finish: bool) -> None:
        context = self._context
        first, context.closed = not context.closed, True
        start = time.perf_counter()
        try:
            while first and context.readers:  # The last merges then store the last positions.
                context.readers.popitem()[1].close()
            if finish and first:
                self._finish(flush_s)
                while context.unsent_reports and context.native.stats()["state"] not in ("away", "connecting"):
                    context.unsent_reports.popitem()[1]()
                flush_s = max(_GOODBYE_S, flush_s - (time.perf_counter() - start))
                if self.keeper:  # After the goodbye the run may end, and the site would download what it has not kept.
                    self.keeper.close()
            if first and context.figures:
                flush_s = max(min(_GOODBYE_S, flush_s), flush_s - context.figures.close(flush_s))
            if first and context.courier:  # The exit checkpoint needs the other half of the time.
                begun = time.perf_counter()
                context.courier.close(flush_s / 2)
                flush_s -= min(flush_s / 2, time.perf_counter() - begun)
            context.native.close(flush_s)
        finally:
            if first and self.keeper:
                self.keeper.close()
        if first:
            context.timing.closed(start, self._waited_s)
        context.write_log()
        if first and os.getpid() == context.pid:
            context.weights.close()
            context.first_inputs.close()
            self._loads.close()
            context.untrained.look(context.warn, at_values=finish)
            self.at_close.close()
            stats = context.counts()
            tail = stats["tokens_outstanding"]
            if stats.get("epoch") == 0 and context.rank == 0:  # without a syncer there are no epochs
                context.warn(
                    "never-joined",
                    f"closed without ever having joined the syncer at {context.syncer}"
                    + (f", so none of its {stats['steps']} steps were merged" if stats["steps"] else ""),
                )
            if finish and tail == 0 and (context.island is None or context.rank == 0):
                logger.info("[%s] closed; no work is left to merge", context.learner_id)
            elif context.island is None or context.rank == 0:
                fate = "were not merged yet; what was delivered will be" if finish else "are not merged"
                logger.info(
                    "[%s] closed; the last %d tokens (summed over fragments) %s", context.learner_id, tail, fate
                )
            logger.info("[%s] %s", context.learner_id, describe(stats["goodput"]))

    def _finish(self, within_s: float) -> None:
        """Delivers the trained weights, then leaves the global weights in the model. The local weights stay while any
        of their updates is unmerged, so that a checkpoint loses nothing."""
        context, weights, deadline = self._context, self._context.weights, time.monotonic() + within_s
        with weights.finishing():
            # The other ranks wait in vain for one that returns here, within their time limit, and keep their weights.
            if not weights.may_use("the steps since the last contribution are not delivered"):
                return
            if self._loads.due:
                self._loads.settle()
            weights.trust()  # the adoptions that follow are not a swap
            merged = False
            try:
                before = context.waited_s(context.native.stats())
                with context.adopting():
                    together = context.deliver(within_s, stays=self._leave_within_s is None)
                stats = context.native.stats()
                self._waited_s = context.waited_s(stats) - before
                if not together:
                    if context.steps > 0 and context.island is None and self._leave_within_s is None:
                        context.warn(
                            "work-not-delivered",
                            "close(finish=True) could not deliver the last steps, so the model keeps its local "
                            "weights. Expected a learner that is still in the run, and the thread that made its steps",
                        )
                    return
                merged = context.rank > 0 or (context.ever_adopted() and stats["tokens_outstanding"] == 0)
                if context.island is not None:
                    merged = _on_all_ranks(context.island, merged, max(_AGREE_S, deadline - time.monotonic()))
            finally:
                weights.finished(take_global=merged)


def _on_all_ranks(island: Island, holds: bool, within_s: float) -> bool:
    """False if a rank is gone or does not answer in time."""
    options = AllgatherOptions()
    options.timeout = timedelta(seconds=within_s)
    votes = [torch.zeros(1, dtype=torch.int64, device="cpu") for _ in range(island.ranks)]
    try:
        island.talk.allgather([votes], [torch.tensor([int(holds)], device="cpu")], options).wait(options.timeout)
    except RuntimeError:
        return False
    return all(int(vote) == 1 for vote in votes)
