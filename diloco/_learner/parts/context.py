"""Assembles the parts of a learner."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from diloco._base.config import launched
from diloco._base.errors import code_of, refused_script
from diloco._base.patience import PAUSE_S
from diloco._checkpoint.export.uploader import Uploader
from diloco._checkpoint.run_directory import of_this_learner
from diloco._checkpoint.sources import connect_for_files
from diloco._learner.parts.replica import Replica
from diloco._learner.parts.session import Session
from diloco._learner.parts.telemetry import Telemetry
from diloco._learner.parts.timing import Timing
from diloco._model.island import Island
from diloco._model.native import _C

_LACKS_BUFFERS = "refused-buffers"


class LearnerContext:
    """Holds the parts of a learner, and makes the native calls that stage or adopt weights.

    A learner that started without its syncer may learn in any such call that it lacks some of the run's buffers.
    `rejoin` then replaces the native learner, which concerns all parts. Code that makes none of these calls takes the
    parts that it uses instead of this class.
    """

    def __init__(self, session: Session, replica: Replica, timing: Timing) -> None:
        self.session, self.replica, self.timing = session, replica, timing
        self.telemetry = Telemetry(session, replica.model)
        self.rejoin: Callable[[LearnerContext, ValueError], None] | None = None
        self.uploader: Uploader | None = None
        if session.syncer and (launched() or of_this_learner()):
            connect = partial(connect_for_files, session.syncer, session.keys, session.native.incarnation())
            self.uploader = Uploader(session.learner_id, connect)

    def join(self, timeout_s: float) -> bool:
        """Adopts what has arrived, and returns whether that is all of the global weights."""
        try:
            return self.session.native.join(timeout_s, self.session.write_log)
        except ValueError as refusal:
            self._rejoin_or_raise(refusal)
            return self.join(timeout_s)

    def boundary(
        self, tokens: int, lr: float, while_held: Callable[[], None]
    ) -> tuple[int, list[int], bool, int, float, float]:
        """Stages what is due and adopts what has arrived. Returns what `_C.Learner.boundary()` does."""
        try:
            done = self.session.native.boundary(tokens, lr, while_held)
        except ValueError as refusal:
            self._rejoin_or_raise(refusal)
            done = self.boundary(tokens, lr, while_held)
            return self.session.native.stats()["adoptions"], *done[1:]
        crossed = self.session.progress.crossed
        crossed.steps += 1
        crossed.tokens += tokens
        crossed.thread = threading.get_ident()
        return done

    def deliver(self, within_s: float, stays: bool, while_waiting: Callable[[], None]) -> bool:
        """Sends the unmerged work. Returns False if it is called on another thread or without the other ranks."""
        session, island = self.session, self.session.ranks.island
        if island is not None and island.split is not None:
            island.split.outlive_group(session.native, island.talk)
        # The other ranks of an island hear of a refusal only in a step.
        is_stepper = island is None and session.progress.crossed.thread == threading.get_ident()
        if is_stepper and self._may_rejoin() and session.native.refusal()[0] == _LACKS_BUFFERS:
            within_s /= 2
            self.join(min(within_s, PAUSE_S / 2))
        return session.native.finish(within_s, while_waiting, stays)

    @contextmanager
    def adopting(self) -> Iterator[None]:
        """Keeps the buffers current around calls outside a step in which the native learner may stage or adopt."""
        self.replica.buffers.read()
        try:
            yield
        finally:
            self.replica.buffers.write()
        self.telemetry.weights_changed()

    def _may_rejoin(self) -> bool:
        """Returns False once the learner holds the weights of an earlier syncer, which it would lose."""
        return self.rejoin is not None and not self.session.native.stats()["adoptions"]

    def _rejoin_or_raise(self, refusal: ValueError) -> None:
        if code_of(refusal) == "refused-batches":
            raise refused_script(str(refusal).removesuffix(" [refused-batches]"), "refused-batches") from None
        if not (self.rejoin and code_of(refusal) == _LACKS_BUFFERS and self._may_rejoin()):
            raise refusal
        self.rejoin(self, refusal)

    def use(self, native: _C.Learner, island: Island | None) -> None:
        """Replaces the refused native learner and island with ones that have the run's buffers."""
        session = self.session
        session.native, session.ranks.island = native, island
        self.replica.buffers.replace(self.replica.untrained.buffers)
        self.telemetry.follow_incarnation()
        if self.uploader is not None:
            self.uploader.connect = partial(connect_for_files, session.syncer, session.keys, native.incarnation())

    def stats(self) -> dict[str, Any]:
        """Returns the counters and timings of `Learner.stats()`."""
        stats, before = self.session.native.stats(), self.session.progress.before
        self.session.write_log()
        totals = {"total_steps": stats["steps"] + before.steps, "total_tokens": stats["tokens"] + before.tokens}
        return stats | totals | self.timing.stats(stats, self.session.waited_s(stats))
