"""A learner's membership in its run."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from diloco._base import run_state
from diloco._base.errors import log_warning, logger
from diloco._base.light import light
from diloco._base.run_state import RunState
from diloco._learner.parts.goodput import Activity
from diloco._learner.parts.progress import Progress
from diloco._learner.parts.ranks import Ranks
from diloco._learner.parts.readers import Readers
from diloco._model.native import _C

ANSWER_S = 5.0


class Session:
    """Knows who a learner is, how far it has come, and how to reach its syncer. It knows nothing of the model.

    Attributes:
        closed: Whether the learner has left the run. It counts as closed in a forked child.
        described: What loaders, schedulers and integrations add to the description of the script.
    """

    def __init__(self, ranks: Ranks, syncer: str = "", keys: tuple[str, str] = ("", "")) -> None:
        self.ranks, self.syncer, self.keys = ranks, syncer, keys
        self.progress, self.readers = Progress(), Readers()
        self.described: dict[str, str] = {}
        self.closed = False
        self.pid = os.getpid()
        self._activity = Activity.OTHER

    def open(self, native: _C.Learner) -> None:
        """Takes the native learner, which all other methods need."""
        self.native, self.learner_id = native, native.learner_id()

    def budget(self) -> tuple[int, int]:
        """Returns the run's tokens and its budget, which is 0 if it has none."""
        return self.native.budget()

    def run_state(self, timeout_s: float = ANSWER_S, *, in_detail: bool = False) -> RunState:
        """Asks all shards for their typed state. Raises ConnectionError if one does not answer."""
        return run_state.ask(self.syncer, timeout_s, self.keys, need_all=True, in_detail=in_detail)

    @contextmanager
    def doing(self, activity: Activity) -> Iterator[None]:
        """Counts the time of the block for this activity, in the launcher's account of the site's time."""
        before = self._activity
        self._begin(activity)
        try:
            yield
        finally:
            self._begin(before)

    def _begin(self, activity: Activity) -> None:
        self._activity = activity
        if self.syncer and not self.closed and os.getpid() == self.pid:
            self.native.begin_activity(activity)

    def has_global_weights(self) -> bool:
        """Returns whether the learner is connected and has adopted every fragment. Call it on rank 0."""
        stats = self.native.stats()
        return stats["state"] == "training" and all(epoch > 0 for epoch, _ in stats["versions"])

    def run_is_new(self) -> bool:
        """Returns whether the learner has the global weights, and no round has changed them. Call it on rank 0."""
        return self.has_global_weights() and not any(merges for _, merges in self.native.stats()["versions"])

    def ever_adopted(self) -> bool:
        """Returns whether the anchors are global weights, which they remain while the syncer is away."""
        stats = self.native.stats()
        if self.ranks.rank > 0:  # Only rank 0 knows the versions.
            return bool(stats["adoptions"])
        return bool(stats["versions"]) and all(epoch > 0 for epoch, _ in stats["versions"])

    def fixed_of_run(self) -> dict[str, str] | None:
        """Returns the run's fixed tensors, or None if shard 0 has not sent them yet. Call it on rank 0."""
        versions = self.native.stats()["versions"]
        if not versions or ("," in self.syncer and not self.ever_adopted()):
            return None
        tensors, fixed, _ = light.model_in(self.native.outline())
        return {name: fixed[name] for name in fixed.keys() - {tensor[0] for tensor in tensors}}

    def local_tensors(self) -> set[int]:
        """Returns the native indices of the tensors that this learner has and the run lacks."""
        return set(self.native.beyond_run())

    def cannot_grow(self) -> str:
        """Returns the reason why this learner cannot add parameters, or an empty text if it can."""
        if "," in self.syncer:
            return "a run with several syncer shards cannot add parameters"
        return "the ranks of an island cannot add parameters" if self.ranks.island is not None else ""

    def waited_s(self, stats: dict[str, Any]) -> float:
        """Returns how long the native learner with these statistics has waited for other processes."""
        return float(stats["hold_s"] + stats["rank_waits_s"])

    def check_process(self) -> None:
        if os.getpid() != self.pid:
            raise RuntimeError(
                f"learner '{self.learner_id}' belongs to process {self.pid} and cannot be used in its child "
                f"{os.getpid()}: threads and sockets do not survive fork(); make a learner in the child, or leave it "
                "to the parent"
            )

    def warn(self, code: str, line: str) -> None:
        log_warning(code, "[%s] %s", self.learner_id, line)

    def write_log(self) -> None:
        """Passes the native learner's new log lines to Python's logger."""
        for level, line in self.native.take_log():
            logger.log(getattr(logging, level), "[%s] %s", self.learner_id, line)
