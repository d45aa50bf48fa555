"""How much a learner's id had trained before this process."""

from __future__ import annotations

from contextlib import suppress

from diloco import _shards
from diloco._learner.context import LearnerContext

_ANSWER_S = 5.0


def tokens_of_earlier_lives(learner: LearnerContext, key: str = "trained") -> int:
    """Returns their part of that key of the status. Call it on rank 0. ConnectionError if a shard does not answer."""
    counts = []
    for _, status, *_ in _shards.ask(learner.syncer, _ANSWER_S, learner.keys, need_all=True):
        own = (row for row in status["learners"] if int(row["incarnation"], 16) == learner.native.incarnation())
        counts.append(status[key].get(learner.learner_id, 0) - sum(row["tokens"] for row in own))
    return int(max(0, *counts))


def tokens_of_this_life(learner: LearnerContext) -> int:
    """Call it on rank 0. The syncer may not have heard of all of them yet."""
    return int(learner.native.tokens_under_way(learner.write_log) + learner.native.stats()["tokens"])


def counted_steps(learner: LearnerContext) -> dict[str, int] | None:
    """Returns the steps that are merged or under way, by learner id, or None without a syncer. Call it on rank 0."""
    if learner.has_global_weights():
        with suppress(ConnectionError, ValueError):
            return dict(learner.status(_ANSWER_S)["counted_steps"])
    return None
