"""How much a learner's id had trained before this process."""

from __future__ import annotations

from contextlib import suppress

from diloco._base import shard_status
from diloco._learner.parts.session import ANSWER_S, Session


def earlier_tokens(session: Session, key: str = "trained") -> int:
    """Asks for the tokens of earlier incarnations under that key of the status, on rank 0. Raises ConnectionError."""
    counts = []
    for _, status, *_ in shard_status.ask(session.syncer, ANSWER_S, session.keys, need_all=True):
        own = (row for row in status["learners"] if int(row["incarnation"], 16) == session.native.incarnation())
        counts.append(status[key].get(session.learner_id, 0) - sum(row["tokens"] for row in own))
    return int(max(0, *counts))


def tokens_of_incarnation(session: Session) -> int:
    """Returns this process's tokens, including those that the syncer has not heard of yet. Call it on rank 0."""
    return int(session.native.tokens_under_way(session.write_log) + session.native.stats()["tokens"])


def counted_steps(session: Session) -> dict[str, int] | None:
    """Returns the steps that are merged or under way, by learner id, or None without a syncer. Call it on rank 0."""
    if session.has_global_weights():
        with suppress(ConnectionError, ValueError):
            return dict(session.status()["counted_steps"])
    return None
