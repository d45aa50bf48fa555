"""How much a learner's id had trained before this process."""

from __future__ import annotations

from contextlib import suppress

from diloco._learner.parts.session import Session


def earlier_tokens(session: Session, *, only_counted: bool = False) -> int:
    """Asks for the tokens of earlier incarnations, on rank 0. Raises ConnectionError."""
    counts = [0]
    for shard in session.run_state().shards:
        own = sum(one.tokens for one in shard.learners if int(one.incarnation, 16) == session.native.incarnation())
        totals = (one for one in shard.totals if one.id == session.learner_id)
        counts += [(one.counted_tokens if only_counted else one.tokens) - own for one in totals]
    return max(counts)


def tokens_of_incarnation(session: Session) -> int:
    """Returns this process's tokens, including those that the syncer has not heard of yet. Call it on rank 0."""
    return int(session.native.tokens_under_way(session.write_log) + session.native.stats()["tokens"])


def counted_steps(session: Session) -> dict[str, int] | None:
    """Returns the steps that are merged or under way, by learner id, or None without a syncer. Call it on rank 0."""
    if session.has_global_weights():
        with suppress(ConnectionError, ValueError):
            return {name: one.counted_steps for name, one in session.run_state().totals.items()}
    return None
