"""How much a learner's id had trained before this process."""

from __future__ import annotations

from diloco import _shards
from diloco._learner.context import LearnerContext

_ANSWER_S = 5.0


def tokens_of_earlier_lives(learner: LearnerContext) -> int:
    """Call it on rank 0. ConnectionError if a shard does not answer."""
    counts = []
    for _, status, *_ in _shards.ask(learner.syncer, _ANSWER_S, learner.keys, need_all=True):
        own = (row for row in status["learners"] if int(row["incarnation"], 16) == learner.native.incarnation())
        counts.append(status["trained"].get(learner.learner_id, 0) - sum(row["tokens"] for row in own))
    return int(max(counts))


def tokens_of_this_life(learner: LearnerContext) -> int:
    """Call it on rank 0. The syncer may not have heard of all of them yet."""
    return int(learner.native.tokens_under_way(learner.write_log) + learner.native.stats()["tokens"])
