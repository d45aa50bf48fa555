"""Ranks and prunes a joined site's copies of the global weights."""

from __future__ import annotations

from diloco._checkpoint.manifest import WEIGHTS, Checkpoint, Metadata
from diloco._checkpoint.store import Content, Store, Writer

_KEPT = 2


def ranked_copies(store: Store) -> list[Checkpoint]:
    """Lists the best first: those of the timeline that was written last, by their number of outer steps."""
    copies = store.checkpoints()

    def rank(copy: Checkpoint) -> tuple[bool, int]:
        is_past = copy.metadata["timeline"] != copies[0].metadata["timeline"]
        return is_past, -sum(steps for _, steps in copy.metadata["versions"])

    return sorted(copies, key=rank)


def commit_copy(writer: Writer, sequence: int, weights: Content, metadata: Metadata) -> None:
    """Stores one rank's part of a copy, and removes the copies that better ones have replaced. Raises OSError."""
    writer.commit(sequence, {WEIGHTS: weights}, metadata)
    for copy in ranked_copies(writer.store)[_KEPT:]:
        writer.store.remove(copy)
