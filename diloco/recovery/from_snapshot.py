"""A learner's first life in a run that began from a snapshot. All ranks of an island do this together, each reading the
folder itself."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from diloco import _resume
from diloco._errors import logger, name_list
from diloco._saved import part_of
from diloco.recovery.parcel import joined, unpack
from diloco.recovery.snapshot import read_index, verify
from diloco.recovery.state import Recovery

if TYPE_CHECKING:
    from diloco.learner import Learner


def restore(learner: Learner, folder: Path) -> Recovery | None:
    """None, with the reason in the log, where the snapshot has nothing for this life. ValueError, before anything is
    changed, for one that is damaged or does not fit."""
    choice = learner._of_leader(lambda: _choose(learner, folder))
    if "fault" in choice:
        raise ValueError(choice["fault"])
    if "unused" in choice:
        logger.warning("[%s] snapshot '%s' is not used: %s", learner.learner_id, folder, choice["unused"])
        return None
    state, whose = learner._state, choice["whose"]
    *parts, schedule = (unpack(folder / name) for name in choice["files"])
    leader, account = parts[0], parts[0]["account"]
    try:
        if state.optimizer is not None and leader["kind"] != state.kind():
            raise ValueError(f"it trained with {leader['kind']}, this learner does with {state.kind()}")
        state.check_schedule(schedule)
    except ValueError as error:
        raise ValueError(f"learner '{whose}' of snapshot '{folder}' does not fit: {error}") from None
    moments = {}
    for name in leader["moments"]:  # one whole tensor at a time
        moments |= state.fitted({name: joined([part["moments"][name] for part in parts])})
    state.load_moments(moments)
    state.load_schedule(schedule)
    if whose == learner.learner_id:
        _load_own(learner, leader["own"])
        _put_back(learner, parts, choice["merged_to"])
        _resume.count_again(learner, account, _resume.steps_again(account, choice["stats"], choice["mode"]))
    return Recovery("snapshot", account["steps"], (whose,))


def _choose(learner: Learner, folder: Path) -> dict[str, Any]:
    """Whose files to take. Only in this life is it certain that the work in them has not been merged since."""
    try:
        index = read_index(folder)
        if not learner._has_global_weights():
            raise ValueError(
                f"snapshot '{folder}' goes on top of the run's weights, and they are not here; start the syncer at "
                f"{learner._syncer} with --from-snapshot first, or raise join_timeout_s"
            )
        seen = learner._status()
        if seen["snapshot"]["began_from"] != index["id"]:
            return {"unused": "this life of the syncer did not begin from it (--from-snapshot)"}
        if any(row["id"] == learner.learner_id and row["ledger"]["processed"] for row in seen["learners"]):
            return {"unused": "this learner has trained since"}
        if not index["learners"]:
            return {"unused": "no learner is in it"}
        whose = learner.learner_id if learner.learner_id in index["learners"] else min(index["learners"])
        entry: dict[str, Any] = index["learners"][whose]
        verify(folder, entry["files"])
    except (ValueError, ConnectionError) as error:
        return {"fault": str(error)}
    return entry | {"whose": whose, "mode": seen["mode"], "stats": learner._c.stats()}


def _load_own(learner: Learner, ranks: list[bytes]) -> None:
    saved = unpack(ranks[learner.rank]) if len(ranks) == learner.ranks else {}
    for name, holder in learner._state.own.items():
        if name in saved:
            holder.load_state_dict(saved[name])
        else:
            why = "it is not in it" if len(ranks) == learner.ranks else f"it had {len(ranks)} rank(s) then"
            logger.warning("[%s] '%s' is not restored from the snapshot: %s", learner.learner_id, name, why)


@torch.no_grad()
def _put_back(learner: Learner, parts: list[dict[str, Any]], merged_to: list[int]) -> None:
    """local = Θ - (u - d): u the displacement at the cut, d the sent copy of it that the snapshot's weights contain, if
    any. So what was on its way up is kept, and what was on its way down does not count twice."""
    dropped = []
    for index, parameter in enumerate(learner._parameters):
        if parameter.name not in parts[0]["work"]:
            continue
        works = [part["work"][parameter.name] for part in parts]
        fragment = works[0]["fragment"]
        settled, step_of = parts[0]["fragments"][fragment]
        merged = merged_to[fragment] if fragment < len(merged_to) else 0
        steps = [0, step_of.get(merged)] if merged > settled else [0]
        if not all(step in work["copies"] for work in works for step in steps):
            dropped.append(parameter.name)
            continue
        u, *d = (part_of(joined([work["copies"][step] for work in works]), parameter) for step in steps)
        parameter.real.copy_(learner._c.anchor(index, parameter.real) - (u - d[0] if d else u))
    if dropped:
        logger.warning(
            "[%s] unmerged work on %s is dropped: it cannot be told from what the snapshot's weights contain",
            learner.learner_id,
            name_list(dropped),
        )
