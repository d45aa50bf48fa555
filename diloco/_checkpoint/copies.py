"""A site's copies of the global weights.

Each copy is a state directory. It is also a checkpoint of a `Store`, whose metadata is the run's record of progress. A
copy that still has objects is in parts, and `joined()` is the only way to read it.
"""

from __future__ import annotations

import json
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from diloco._base.light import light
from diloco._checkpoint.export.from_state import StoredWeights
from diloco._checkpoint.manifest import WEIGHTS, Checkpoint, Metadata
from diloco._checkpoint.store import Content, Store, Writer, read_checkpoint

if TYPE_CHECKING:
    from diloco._checkpoint.mapped import Values


def ranked_copies(store: Store) -> list[Checkpoint]:
    """Lists the best first: those of the timeline that was written last, by their number of outer steps."""
    copies = store.checkpoints()

    def rank(copy: Checkpoint) -> tuple[bool, int]:
        is_past = copy.metadata["timeline"] != copies[0].metadata["timeline"]
        return is_past, -sum(steps for _, steps in copy.metadata["versions"])

    return sorted(copies, key=rank)


def intact_copy(store: Store, on_fault: Callable[[str], None]) -> Checkpoint | None:
    """Returns the best copy that is intact, as a state directory.

    Raises OSError if its parts cannot be joined, since a full disk is no reason to take older weights.
    """
    for copy in ranked_copies(store):
        try:
            whole = joined(copy)
            _verify(whole.path)
        except (ValueError, LookupError, FileNotFoundError) as error:
            on_fault(str(error))
        except OSError as error:
            raise OSError(
                f"expected room to write the copy in {store.path} anew, as a state directory ({error})"
            ) from error
        else:
            return whole
    return None


def export_copy(copy: Checkpoint, file: Path) -> None:
    """Writes the file that `diloco export` would have got from the syncer."""
    StoredWeights(copy.path).export(file, copy.path.parents[1])


def commit_copy(writer: Writer, sequence: int, tensor_of: Callable[[str], Values], metadata: Metadata) -> None:
    """Stores whole weights as a copy. Raises OSError."""
    writer.commit(sequence, {}, _record_in(metadata), partial(_write, tensor_of, metadata))
    prune(writer.store)


def commit_part(writer: Writer, sequence: int, part: Content, metadata: Metadata) -> None:
    """Stores one rank's part of a copy. The rank that completes the copy also joins it. Raises OSError."""
    writer.commit(sequence, {WEIGHTS: part}, metadata)
    prune(writer.store)
    with suppress(FileNotFoundError):  # A part is still to come, or a better copy has replaced this one.
        joined(read_checkpoint(writer.folder(sequence)))


def joined(copy: Checkpoint) -> Checkpoint:
    """Returns the copy as a state directory, which replaces its parts. Raises OSError, ValueError and LookupError."""
    if not copy.names:
        return copy
    from diloco._checkpoint.mapped import Parts  # The launcher starts without numpy.

    store = Store(copy.path.parent)
    with store.path.with_suffix(".lock").open("w") as lock:
        while light.try_lock(lock.fileno()) == "held":
            time.sleep(0.05)
        fault, present = copy.fault(), store.checkpoints()
        if copy.path not in [one.path for one in present]:  # Another process has joined or replaced it meanwhile.
            for other in present:
                if not other.names and _has_same_weights(copy, other):
                    return other
            raise FileNotFoundError(f"'{copy.path}' has just been replaced")
        if fault:
            raise ValueError(fault)
        writer = Writer(store, "joined", uuid.uuid4().hex)
        writer.commit(1, {}, _record_in(copy.metadata), partial(_write, Parts(copy).tensor, copy.metadata), copy)
        whole = read_checkpoint(writer.folder(1))
        store.remove(copy)
    return whole


def prune(store: Store) -> None:
    """Keeps the best copy, and the second best unless that has the same weights."""
    copies = ranked_copies(store)
    for rank, copy in enumerate(copies[1:], 1):
        if rank > 1 or _has_same_weights(copies[0], copy):
            store.remove(copy)


def _write(tensor_of: Callable[[str], Values], metadata: Metadata, folder: Path) -> None:
    """Writes the state directory. The record of a first site has no counts, because its shard 0 stores them."""
    trained = metadata.get("trained", {})
    light.store_copy(
        str(folder),
        metadata["outline"],
        tensor_of,
        metadata["versions"],
        light.chosen_settings(metadata.get("settings", {}), set(metadata.get("fitted", ()))),
        metadata.get("clock", 0),
        trained | {"": max(0, metadata.get("tokens", 0) - sum(trained.values()))},
        json.dumps(metadata["data"]) if "data" in metadata else "",
    )


def _has_same_weights(one: Checkpoint, other: Checkpoint) -> bool:
    return all(one.metadata[key] == other.metadata[key] for key in ("timeline", "versions"))


def _record_in(metadata: Metadata) -> Metadata:
    return {key: value for key, value in metadata.items() if key not in ("outline", "places")}


def _verify(folder: Path) -> None:
    try:
        for name, checksum in light.stored_objects(folder)[1].items():
            if light.file_stamp(folder / name) != checksum:
                raise ValueError(f"'{folder / name}' is damaged")
    except OSError as error:
        raise ValueError(str(error)) from None
