"""A position in a stream. The stream of one learner consists of *strands*, each of which is read by one iterator."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

_FORMAT = 1


class Place(NamedTuple):
    """How far one strand has come."""

    taken: int = 0  # samples that the loop has received
    ended: bool = False
    state: str = ""  # a recent state of the dataset, as a parcel in base64
    state_at: int = 0  # how many samples the dataset had yielded then, including those of other shares


class StreamPosition(NamedTuple):
    epoch: int = 0
    files: int = 0  # of the dataset, if its shard() divides them among the learners and strands
    own_ranks: int = 0  # among how many ranks the dataset divides itself, if it does
    places: tuple[Place, ...] = ()  # by strand; empty until the epoch has begun
    skip: int = 0  # samples after these places that an earlier incarnation has trained on

    @property
    def by_file(self) -> bool:
        return self.files > 0

    @property
    def taken(self) -> int:
        return sum(place.taken for place in self.places)

    @property
    def moved(self) -> bool:
        return bool(self.epoch or self.taken or self.skip)

    def saved(self) -> dict[str, Any]:
        """Always these two keys with plain values, since torch.distributed.checkpoint loads only what it expects."""
        if self.by_file or self.own_ranks or self.skip or self.places not in ((), (Place(self.taken),)):
            fields = self._asdict() | {"format": _FORMAT}
            return {"epoch": fields.pop("epoch"), "position": json.dumps(fields)}
        return {"epoch": self.epoch, "position": self.taken}


def loaded_position(saved: Mapping[str, Any]) -> StreamPosition:
    epoch, position = int(saved["epoch"]), saved["position"]
    if not isinstance(position, str):
        return StreamPosition(epoch, places=(Place(int(position)),) if position else ())
    fields = json.loads(position)
    if (found := fields.pop("format")) != _FORMAT:
        raise ValueError(f"expected a position in format {_FORMAT}, got format {found}; install a newer diloco")
    return StreamPosition(epoch, **fields | {"places": tuple(Place(*place) for place in fields["places"])})
