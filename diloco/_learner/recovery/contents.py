"""Reads the parts of a learner's state from a checkpoint or a snapshot, in one form whatever their format."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from diloco._checkpoint import released
from diloco._checkpoint.manifest import OPTIMIZER, OWN, SCHEDULE, Checkpoint
from diloco._checkpoint.snapshot import learner_checkpoint
from diloco._checkpoint.store import read_checkpoint
from diloco._learner.recovery.plan import StoredLearner
from diloco._model.state.serialise import unpack


class Contents:
    """Reads a checkpoint, and verifies nothing. Damage raises OSError, ValueError or LookupError."""

    def __init__(self, checkpoint: Checkpoint) -> None:
        self.checkpoint = checkpoint

    def parts(self, kinds: Mapping[str, str]) -> list[dict[str, Any]]:
        """Returns each rank's part of the optimizer's state. `kinds` are those of the script's shared objects."""
        return [released.optimizer_part(unpack(one.file), kinds) for one in self.checkpoint.objects(OPTIMIZER)]

    def closest_rank(self, rank: int, ranks: int) -> int:
        """Returns the stored rank whose schedule this one takes, and whose part counts where replicas differ."""
        return rank if len(self.checkpoint.objects(OPTIMIZER)) == ranks else 0

    def schedule(self, rank: int) -> dict[str, Any]:
        return dict(unpack(self.checkpoint.objects(SCHEDULE)[rank].file)["schedule"])

    def own(self, rank: int, names: Collection[str]) -> tuple[dict[str, Any], int]:
        """Returns the states of this rank's own objects by name, and how many ranks the learner had then."""
        manifests = self.checkpoint.manifests
        objects = manifests[rank % len(manifests)].objects
        files = {name: objects[OWN + name].file for name in names if OWN + name in objects}
        states = {name: unpack(file.read_bytes()) for name, file in files.items()}
        return released.own_states(objects, rank, unpack) or (states, len(manifests))


class _SnapshotContents(Contents):
    """Replicas have no connection to send their files, so rank 0 has stored the schedule and all own objects."""

    def closest_rank(self, rank: int, ranks: int) -> int:
        return 0

    def schedule(self, rank: int) -> dict[str, Any]:
        return dict(unpack(self.checkpoint.objects(SCHEDULE)[rank].file))

    def own(self, rank: int, names: Collection[str]) -> tuple[dict[str, Any], int]:
        ranks = unpack(self.checkpoint.objects(OWN)[0].file)["own"]
        return unpack(ranks[rank % len(ranks)]) if ranks else {}, len(ranks)


def contents_of(source: StoredLearner) -> Contents:
    """Opens the manifests of a source."""
    path = Path(source.path)
    if source.is_snapshot:
        return _SnapshotContents(learner_checkpoint(path, source.learner))
    return Contents(read_checkpoint(path))
