"""What a learner reads when its lease has run out and the syncer does not answer.

The epoch is cut into blocks, and each belongs to the learner whose id hashes highest with it (rendezvous hashing). Two
learners that know of each other therefore begin with different blocks, whoever else they know of. They begin at the end
of the epoch, because the syncer may still be leasing its start to others.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b

from diloco._learner.data.spans import Spans

_BLOCKS = 1024
_SEQUENCE_BLOCK = 256  # samples


def spare(count: int, taken: Spans, samples: int, learner: str, others: frozenset[str]) -> Spans:
    """Returns `count` positions outside `taken`, from the earliest epochs that have any."""
    found, blocks = Spans(), min(_BLOCKS, samples)
    while True:
        start = (taken | found).first_missing() // samples * samples
        for block in _preferred(blocks, learner, others):
            free = taken.missing(start + block * samples // blocks, start + (block + 1) * samples // blocks)
            if free.edges:
                found |= free.lowest(count - len(found))
                if len(found) == count:
                    return found


def spare_ahead(count: int, taken: Spans, floor: int, learner: str, others: frozenset[str]) -> Spans:
    """Returns spare positions of a sequence, from `floor` on. The learners take turns with its blocks."""
    turns, found = sorted(others | {learner}), Spans()
    start = (taken | Spans.below(floor)).first_missing()
    block = start // _SEQUENCE_BLOCK
    while len(found) < count:
        if turns[block % len(turns)] == learner:
            free = taken.missing(max(start, block * _SEQUENCE_BLOCK), (block + 1) * _SEQUENCE_BLOCK)
            found |= free.lowest(count - len(found))
        block += 1
    return found


@lru_cache(maxsize=16)
def _preferred(blocks: int, learner: str, others: frozenset[str]) -> list[int]:
    """Returns the learner's own blocks, and then the rest in a random order that no other learner has."""

    def claim(who: str, block: int) -> bytes:
        return blake2b(f"{who} {block}".encode(), digest_size=8).digest()

    claims = [claim(learner, block) for block in range(blocks)]
    own = {at for at in range(blocks) if others and all(claims[at] > claim(other, at) for other in others)}
    return sorted(own, reverse=True) + sorted(set(range(blocks)) - own, key=claims.__getitem__, reverse=True)
