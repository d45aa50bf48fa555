"""Assembles the parts of a learner."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from diloco._base.config import launched
from diloco._base.errors import code_of, refused_script
from diloco._checkpoint.export.uploader import Uploader
from diloco._checkpoint.run_directory import of_this_learner
from diloco._checkpoint.sources import connect_for_files
from diloco._learner.parts.replica import Replica
from diloco._learner.parts.session import Session
from diloco._learner.parts.telemetry import Telemetry
from diloco._learner.parts.timing import Timing


class LearnerContext:
    """Holds the parts of a learner, and makes the native calls that stage or adopt weights.

    Code that makes none of these calls takes the parts that it uses instead of this class.
    """

    def __init__(self, session: Session, replica: Replica, timing: Timing) -> None:
        self.session, self.replica, self.timing = session, replica, timing
        self.telemetry = Telemetry(session, replica.model)
        self.uploader: Uploader | None = None
        if session.syncer and (launched() or of_this_learner()):
            connect = partial(connect_for_files, session.syncer, session.keys, session.native.incarnation())
            self.uploader = Uploader(session.learner_id, connect)

    def join(self, timeout_s: float) -> bool:
        """Adopts what has arrived, and returns whether that is all of the global weights."""
        try:
            return self.session.native.join(timeout_s, self.session.write_log)
        except ValueError as refusal:
            raise _for_the_script(refusal) from None

    def boundary(
        self, tokens: int, lr: float, while_held: Callable[[], None]
    ) -> tuple[int, list[int], bool, int, float, float]:
        """Stages what is due and adopts what has arrived. Returns what `_C.Learner.boundary()` does."""
        try:
            done = self.session.native.boundary(tokens, lr, while_held)
        except ValueError as refusal:
            raise _for_the_script(refusal) from None
        self.session.progress.crossed_tokens += tokens
        return done

    def deliver(self, within_s: float, stays: bool, while_waiting: Callable[[], None]) -> bool:
        """Sends the unmerged work. Returns False if it is called on another thread or without the other ranks."""
        session, island = self.session, self.session.ranks.island
        if island is not None and island.split is not None:
            island.split.outlive_group(session.native, island.talk)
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

    def stats(self) -> dict[str, Any]:
        """Returns the counters and timings of `Learner.stats()`."""
        stats, before = self.session.native.stats(), self.session.progress.before
        self.session.write_log()
        totals = {"total_steps": stats["steps"] + before.steps, "total_tokens": stats["tokens"] + before.tokens}
        return stats | totals | self.timing.stats(stats, self.session.waited_s(stats))


def _for_the_script(refusal: ValueError) -> Exception:
    """Turns a refusal of the learner's batches into one of its script, which ends the launch."""
    if code_of(refusal) == "refused-batches":
        return refused_script(str(refusal).removesuffix(" [refused-batches]"), "refused-batches")
    return refusal
