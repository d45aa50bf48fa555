"""A learner's state from a snapshot. All ranks of an island do this together, each reading the folder itself."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from diloco._dist.parallelism import part_of
from diloco._errors import name_list
from diloco._learner.context import LearnerContext
from diloco.recovery.load import Replay, steps_again
from diloco.recovery.parcel import Shard, joined, unpack
from diloco.recovery.snapshot import read_index, verify
from diloco.recovery.state import Recovery
from diloco.recovery.stored import UnusableError, load_optimizer, load_own, moments_in, usable_on_all_ranks


def choose(learner: LearnerContext, folder: Path, *, named: bool) -> dict[str, Any] | None:
    """Whose files this learner would take; None if no learner is in the snapshot. Under "first": they are its own, and
    this is its first life since, the only one in which the work in them has certainly not been merged. UnusableError
    for a snapshot that is damaged, or that the script has `named` although the run does not come from it."""
    choice = learner.of_leader(lambda: _choose(learner, folder, named))
    if "fault" in choice:
        raise UnusableError(choice["fault"])
    return choice | {"folder": folder, "named": named} if choice else None


def restore(learner: LearnerContext, choice: dict[str, Any]) -> tuple[Recovery, Replay | None]:
    """UnusableError if the state does not fit."""
    whose, folder = choice["whose"], choice["folder"]
    with usable_on_all_ranks(learner, f"learner '{whose}' of snapshot '{folder}' does not fit"):
        *parts, schedule = (unpack(folder / name) for name in choice["files"])
        moments = moments_in(learner, parts)
    leader, account = parts[0], parts[0]["account"]
    load_optimizer(learner, parts, moments, schedule)
    if whose == learner.learner_id:
        load_own(learner, leader["own"], "the snapshot", insist=choice["named"])
    replay = None
    if choice["first"]:
        if choice["keeps_work"]:
            _put_back(learner, parts, choice["merged_to"])
        steps = steps_again(account, choice["stats"], choice["mode"])
        if "life_tokens" in leader:
            steps = _with_total(steps, leader["life_tokens"] - max(choice["merged_to"]))
        replay = Replay(account, steps)
    return Recovery("snapshot", account["steps"], (whose,)), replay


def _with_total(steps: list[int], tokens: int) -> list[int]:
    """The run has counted the tokens that any fragment contains, so only the last `tokens` count again."""
    counts = []
    for step in reversed(steps):
        counts.append(min(step, max(0, tokens)))
        tokens -= step
    return counts[::-1]


def _choose(learner: LearnerContext, folder: Path, named: bool) -> dict[str, Any]:
    try:
        index = read_index(folder)
        if not learner.has_global_weights():
            raise ValueError(
                f"snapshot '{folder}' needs the run's weights, and they have not arrived; start the syncer at "
                f"{learner.syncer} with --from-snapshot, or raise patience_s"
            )
        seen, stats = learner.status(), learner.native.stats()
        began_from = seen["snapshot"]["began_from"]
        behind = any(now[1] < then[1] for now, then in zip(stats["versions"], index["versions"], strict=False))
        taken_since = index["versions"][0][0] == stats["versions"][0][0]
        if named and (behind or not (began_from in ("", index["id"]) or taken_since)):
            raise ValueError(
                f"the run at {learner.syncer} does not come from snapshot '{folder}'; give the syncer "
                "(--from-snapshot) and the learners the same one"
            )
        if named and began_from != index["id"]:
            learner.warn(
                "state-not-restored",
                f"the syncer did not start from snapshot '{folder}', so the weights and the token count are not "
                "restored from it. To go back to it, pass --from-snapshot to diloco launch, or to a syncer with an "
                "empty state directory",
            )
        if not index["learners"]:
            return {}
        whose = learner.learner_id if learner.learner_id in index["learners"] else min(index["learners"])
        entry: dict[str, Any] = index["learners"][whose]
        verify(folder, entry["files"])
    except (ValueError, ConnectionError) as error:
        return {"fault": str(error)}
    trained = any(row["id"] == whose and row["ledger"]["processed"] for row in seen["learners"])
    first = began_from == index["id"] and whose == learner.learner_id and not trained
    others = sorted({*index["learners"], *index["missing"]} - {whose})
    # Like the outer momentum, the unmerged work was made at the old learning rate.
    entry["keeps_work"] = not seen["snapshot"].get("momentum_cleared")
    return entry | {"whose": whose, "others": others, "first": first, "mode": seen["mode"], "stats": stats}


def _by_fragment(work: dict[str, Any]) -> dict[int, dict[int | None, Any]]:
    """The copies of a parameter by fragment and step. One that is split into row ranges is in several fragments."""
    ranges: dict[int, dict[int | None, Any]] = work.get("ranges") or {work["fragment"]: work["copies"]}
    return ranges


def _difference(u: Any, d: Any = None) -> Any:
    """Of two tensors, or of two Shards of the same place."""
    if d is None:
        return u
    return replace(u, values=u.values - d.values) if isinstance(u, Shard) else u - d


@torch.no_grad()
def _put_back(learner: LearnerContext, parts: list[dict[str, Any]], merged_to: list[int]) -> None:
    """local = Θ - (u - d): u the displacement at the cut, d the sent copy of it that the snapshot's weights contain, if
    any. So what was on its way up is kept, and what was on its way down does not count twice."""
    dropped = []
    for index, parameter in enumerate(learner.parameters):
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
            parameter.real.copy_(parameter.rounded(learner.anchor(index)) - part_of(joined(kept), parameter))
    if dropped:
        learner.warn(
            "work-dropped",
            f"unmerged work on {name_list(dropped)} is dropped: it cannot be told from what the snapshot's weights "
            "contain",
        )
