"""Lets a learner of a joined site take its first weights from the site's copy, where that equals the run's.

The learner names a checksum of each fragment when it joins. The syncer sends only the fragments that differ.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import torch

from diloco._base.light import light
from diloco._checkpoint.copies import joined, ranked_copies
from diloco._checkpoint.mapped import MappedWeights
from diloco._checkpoint.run_directory import of_this_learner
from diloco._checkpoint.store import Store
from diloco._learner.parts.session import Session

_UNREADABLE = (OSError, ValueError, LookupError, TypeError)


class OwnCopy:
    """All ranks make it together, before the native learner. `digests` is empty if the site has no copy of use."""

    def __init__(self, session: Session, names: Sequence[str]) -> None:
        self._session, self._names, ranks = session, names, session.ranks
        self.digests: list[int] = []
        if not (found := ranks.of_leader(lambda: _find(session))):
            return
        path, fragments, chunk_bytes = found
        own = None
        with suppress(*_UNREADABLE):
            self._weights = weights = MappedWeights(Path(path))
            own = [
                light.kept_digest(weights.outline, fragment, weights.tensor, chunk_bytes)
                for fragment in range(ranks.rank, fragments, ranks.size)
            ]
        parts = [part for part in ranks.gather(own) if part is not None]
        if len(parts) == ranks.size and self._weights.shapes.keys() <= ranks.union(names).keys():
            self.digests = [parts[at % ranks.size][at // ranks.size] for at in range(sum(map(len, parts)))]

    def write_anchors(self) -> None:
        """Gives the native learner the weights that it has named. Call it before anything is adopted."""
        island = self._session.ranks.island
        for index, name in enumerate(self._names):
            if name not in self._weights.shapes or (island and name not in island.places):
                continue
            values = self._weights.tensor(name).reshape(self._weights.shapes[name])
            if island:
                (offset, shape), _ = island.places[name]
                values = values[tuple(slice(at, at + size) for at, size in zip(offset, shape, strict=False))]
            self._session.native.write_anchor(index, torch.tensor(values, device="cpu").contiguous())
        del self._weights  # Its files may now be removed.


def _find(session: Session) -> tuple[str, int, int] | None:
    """Returns the best copy, its number of fragments and the chunk size, unless the run is far ahead everywhere."""
    run, island = of_this_learner(), session.ranks.island
    if run and run.is_of_a_joined_site and not (island and island.split):
        with suppress(*_UNREADABLE):
            copy, state = ranked_copies(Store(run.weights))[0], session.run_state(in_detail=True)
            pairs = zip(copy.metadata["versions"], state.versions.values(), strict=True)
            if any(now <= kept + 1 for (_, kept), (_, now) in pairs):
                return str(joined(copy).path), len(state.versions), state.details.chunk_bytes
    return None
