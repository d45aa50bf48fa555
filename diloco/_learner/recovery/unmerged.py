"""Adds the work that was unmerged at the time of a snapshot to that snapshot's weights."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import torch

from diloco._base.errors import name_list
from diloco._learner.parts.replica import Replica
from diloco._learner.parts.session import Session
from diloco._learner.recovery.contents import Contents
from diloco._learner.recovery.load import Replay, steps_again
from diloco._model.dist.parallelism import part_of
from diloco._model.state.serialise import Shard, joined


def restore_unmerged(
    session: Session, replica: Replica, contents: Contents, written_off: int, *, keeps_work: bool, is_lockstep: bool
) -> Replay:
    """Restores the unmerged work, and returns the steps that it stands for. All ranks call it together.

    Call it only in the learner's first incarnation since the snapshot. A later one cannot know whether this work has
    been merged.
    """
    parts, merged_to = contents.parts({}), contents.checkpoint.metadata["merged_to"]
    if keeps_work:
        _put_back(session, replica, parts, merged_to)
    steps = steps_again(parts[0]["account"], session.ranks.of_leader(session.native.stats), is_lockstep=is_lockstep)
    counted = max(min(merged_to), max(merged_to) - written_off)
    steps = _with_total(steps, parts[0]["life_tokens"] - counted if keeps_work else 0)
    return Replay(parts[0]["account"], steps)


def _with_total(steps: list[int], tokens: int) -> list[int]:
    """Lowers the steps' token counts, oldest first, to a sum of at most `tokens`. The run has counted the rest."""
    counts = []
    for step in reversed(steps):
        counts.append(min(step, max(0, tokens)))
        tokens -= step
    return counts[::-1]


def _by_fragment(work: dict[str, Any]) -> dict[int, dict[int | None, Any]]:
    """Returns a parameter's copies by fragment and step. One with row ranges is in several fragments."""
    ranges: dict[int, dict[int | None, Any]] = work.get("ranges") or {work["fragment"]: work["copies"]}
    return ranges


def _difference(u: Any, d: Any = None) -> Any:
    """Subtracts two tensors, or two Shards of the same place."""
    if d is None:
        return u
    return replace(u, values=u.values - d.values) if isinstance(u, Shard) else u - d


@torch.no_grad()
def _put_back(session: Session, replica: Replica, parts: list[dict[str, Any]], merged_to: list[int]) -> None:
    """Sets the parameters to Θ - (u - d), where Θ are the snapshot's global weights.

    Here u is the pseudo-gradient at the time of the snapshot, and d is the sent part of it that Θ already contains, if
    any. So a contribution that was still uploading is kept, and one that was merged but not yet adopted does not count
    twice.
    """
    dropped = []
    for index, parameter in enumerate(replica.parameters):
        works = [_by_fragment(part["work"][parameter.name]) for part in parts if parameter.name in part["work"]]
        kept, lost = [], 0
        for fragment in works[0] if works else ():
            settled, step_of = parts[0]["fragments"][fragment]
            merged = merged_to[fragment] if fragment < len(merged_to) else 0
            steps = [0, step_of.get(merged)] if merged > settled else [0]
            if not all(step in work[fragment] for work in works for step in steps):
                steps, lost = [0, 0], lost + 1  # u - u: nothing is kept
            kept += [_difference(*(work[fragment][step] for step in steps)) for work in works]
        if lost:
            dropped.append(parameter.name)
        if works and lost < len(works[0]):
            parameter.real.copy_(parameter.rounded(replica.anchors.of(index)) - part_of(joined(kept), parameter))
    if dropped:
        session.warn(
            "work-dropped",
            f"unmerged work on {name_list(dropped)} is dropped: it cannot be told from what the snapshot's weights "
            "contain",
        )
