"""Lists the stored states that a learner could continue from. It runs on rank 0."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from diloco._base.errors import Warn
from diloco._base.launch import this_launch
from diloco._base.run_state import RunState
from diloco._checkpoint import released
from diloco._checkpoint.manifest import OPTIMIZER, OWN, Checkpoint
from diloco._checkpoint.run_directory import RunDirectory
from diloco._checkpoint.snapshot import learner_checkpoint, read_index
from diloco._checkpoint.store import Store
from diloco._learner.recovery.plan import StoredLearner, run_version
from diloco._model.state.serialise import unpack

KEPT = "kept "  # The names of the objects in a loop's `keep=` begin with it.


def in_checkpoints(run: RunDirectory, learner: str, trained: int | None, warn: Warn) -> list[StoredLearner]:
    """Lists the learner's checkpoints, and those of the site's other learners if none of its own has an optimizer.

    `trained` is the syncer's count of the learner's tokens, if the syncer has answered.
    """
    timeline, launch = this_launch().run_id, run.launch_id()

    def described(checkpoint: Checkpoint, whose: str) -> StoredLearner:
        metadata = checkpoint.metadata
        return StoredLearner(
            str(checkpoint.path),
            whose,
            metadata["step"],
            metadata.get("version", ()),
            of_this_timeline=metadata.get("timeline", timeline) == timeline,
            of_this_launch=metadata.get("launch") == launch,
            has_optimizer=OPTIMIZER in checkpoint.names,
            is_current=whose == learner and trained is not None and trained <= metadata.get("trained", -1),
            has_objects=bool(checkpoint.names),
            step_offset=metadata.get("step_offset"),
            scheduler_steps=metadata.get("scheduler_steps", {}),
        )

    own = Store(run.learner_states / learner).checkpoints(lambda fault: warn_of_unusable(warn, fault))
    found = [described(checkpoint, learner) for checkpoint in own]
    if not any(one.has_optimizer for one in found):
        others = (one for one in sorted(run.learner_states.glob("*learner-*/")) if one.name != learner)
        found += [described(checkpoint, one.name) for one in others for checkpoint in Store(one).checkpoints()]
    return found


def term_of(checkpoint: Checkpoint, learner: str) -> int | None:
    """Returns how often the site's owner had changed, if an owner has stored kept objects in this checkpoint."""
    if not any(name.startswith(OWN + KEPT) for name in checkpoint.names):
        return None
    term: int | None = checkpoint.metadata.get("term", 0 if learner.endswith("-0") else None)
    return term


def of_owners(run: RunDirectory) -> list[StoredLearner]:
    """Lists the checkpoints with the site's kept objects, newest first, for a learner that has taken their role over."""
    if not (this_launch().is_owner and this_launch().handovers):
        return []
    found = [
        (term, StoredLearner(str(checkpoint.path), folder.name, checkpoint.metadata["step"], ()))
        for folder in run.learner_states.glob("*learner-*/")
        for checkpoint in Store(folder).checkpoints()
        if (term := term_of(checkpoint, folder.name)) is not None
    ]
    return [stored for _, stored in sorted(found, key=lambda one: -one[0])]


def with_versions(stored: Sequence[StoredLearner]) -> list[StoredLearner]:
    versions = released.with_versions([(one.step, one.version) for one in stored])
    return [one._replace(version=version) for one, version in zip(stored, versions, strict=True)]


def warn_of_unusable(warn: Warn, why: object) -> None:
    warn("state-not-restored", f"stored state is not restored: {why}")


def snapshot_folders(run: RunDirectory | None, named: Path | None, warn: Warn) -> tuple[list[Path], bool]:
    """Returns the snapshots to consider, newest first, and whether the list is the one that the script has named.

    If the launcher has taken the run back to a snapshot, that overrides the script's choice.
    """
    origin = run.origin() if run else None
    if named and not origin:
        return [named], True
    if named and origin and named.resolve() != origin.folder:
        warn("state-not-restored", f"snapshot '{named}' is not restored: the run went back to '{origin.folder}'")
    taken = [folder for folder in run.taken() if not origin or folder.resolve() != origin.folder] if run else []
    return [*reversed(taken), *([origin.folder] if origin else [])], False


def in_snapshots(folders: Sequence[Path], learner: str, run: RunState) -> Iterator[StoredLearner]:
    """Yields the learner's state in each snapshot, or else that of the snapshot's first learner."""
    has_trained = run.ledger_of(learner).processed > 0
    for folder in folders:
        try:
            index = read_index(folder)
        except ValueError:  # The launcher may be removing it.
            continue
        if whose := _member(index, learner):
            step = 0
            with suppress(ValueError, LookupError):  # Damage is reported if the state is chosen.
                step = unpack(learner_checkpoint(folder, whose).objects(OPTIMIZER)[0].file)["account"]["steps"]
            is_current = whose == learner and run.details.began_from == index["id"] and not has_trained
            version = run_version(index["versions"])
            yield StoredLearner(str(folder), whose, step, version, is_current=is_current, is_snapshot=True)


def check_named(folder: Path, syncer: str, run: RunState, versions: Sequence[Sequence[int]], warn: Warn) -> None:
    """Raises ValueError unless the run, whose weights have these versions, may come from the snapshot."""
    index, began_from = read_index(folder), run.details.began_from
    is_behind = any(now[1] < then[1] for now, then in zip(versions, index["versions"], strict=False))
    is_taken_since = index["versions"][0][0] == versions[0][0]
    if is_behind or not (began_from in ("", index["id"]) or is_taken_since):
        raise ValueError(
            f"the run at {syncer} does not come from snapshot '{folder}'; give the syncer (--from-snapshot) and the "
            "learners the same one"
        )
    if began_from != index["id"]:
        warn(
            "state-not-restored",
            f"the syncer did not start from snapshot '{folder}', so the weights and the token count are not "
            "restored from it. To go back to it, pass --from-snapshot to diloco launch, or to a syncer with an "
            "empty state directory",
        )


def _member(index: dict[str, Any], learner: str) -> str:
    return learner if learner in index["learners"] else min(index["learners"], default="")
