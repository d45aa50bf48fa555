"""Saves a learner's state, and checks whether a saved state fits the learner that loads it (load.py).

Only rank 0 saves the "account": the token counters, the fragments' versions and the sizes of the unmerged steps. Each
rank saves plain tensors whole and its own shard of each DTensor, so a state records its rank. A state from
save_together() records no rank, and is the same on all of them.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum, auto
from typing import Any

import torch
from torch import Tensor

from diloco._learner.parts.replica import Replica
from diloco._learner.parts.session import Session
from diloco._model.dtensor import is_sharded, like, local, unsharded
from diloco._model.host_memory import copy_to_host
from diloco._model.parameters import Parameter, describe_tensor

FORMAT = 2
NOT_SAVED = "the saved state has the global weights in their place and none of the unmerged updates"
_TENSORS = ("anchors", "weights")


class Copies(Enum):
    """Where a saved state has its copies of the anchors and the trained weights."""

    WITH_THE_MODEL = auto()
    ON_THE_HOST = auto()  # which takes no device memory
    NONE = auto()  # so the state cannot bring unmerged updates back


# ---- saving ----


def save(session: Session, replica: Replica, copies: Copies) -> dict[str, Any]:
    """Returns this rank's state."""
    own = {"format": FORMAT, "rank": session.ranks.rank, "ranks": session.ranks.size} | account_of_rank(session)
    return own | _tensors(session, replica, copies, together=False)


def account_of_rank(session: Session, settled: Sequence[int] = ()) -> dict[str, Any]:
    """Returns this rank's counters, which on rank 0 are the whole account.

    For a snapshot, `settled` gives for each fragment the token count at which its unmerged work begins.
    """
    return _account(session, settled) if session.ranks.rank == 0 else _counters(session)


def save_together(
    session: Session, replica: Replica, pending_tokens: int, copies: Copies, *, full: bool
) -> dict[str, Any]:
    """Returns a copy of the state that is alike on all ranks, which call it together. `full` gathers tensors."""
    account = session.ranks.of_leader(lambda: _account(session))
    pending = session.ranks.island.tokens_of(pending_tokens) if session.ranks.island else pending_tokens
    own = {"format": FORMAT, "rank": None, "ranks": session.ranks.size, "pending_tokens": pending}
    state: dict[str, Any] = (
        own | account | _tensors(session, replica, Copies.ON_THE_HOST if full else copies, together=True)
    )
    for kind in _TENSORS if full else ():
        state[kind] = {name: unsharded(state[kind].pop(name)) for name in list(state[kind])}
        if session.ranks.island:
            state[kind] = session.ranks.island.of_all_stages(state[kind])
    return state


def _tensors(session: Session, replica: Replica, copies: Copies, *, together: bool) -> dict[str, Any]:
    """Returns the anchors and the trained weights.

    If the trained weights are swapped out, the anchors take their place, and the state has no unmerged steps.
    """
    if copies is Copies.NONE:
        return {}
    moves = copies is Copies.WITH_THE_MODEL
    state: dict[str, Any] = {}
    with replica.weights.trained():
        usable = replica.weights.may_use(NOT_SAVED)
        if all(session.ranks.gather(usable)) if together else usable:
            state["weights"] = trained_weights(replica, copy=together, on_host=not moves)
    if not state:
        indexed = enumerate(replica.parameters)
        state["weights"] = {one.name: one.as_parameter(replica.anchors.of(at), moves=moves) for at, one in indexed}
        state |= {"window": []} if together or session.ranks.rank == 0 else {}
    return {"anchors": _anchors(replica, short=not together, moves=moves)} | state


def counters_only(steps: int, tokens: int) -> dict[str, Any]:
    """Returns the state of a copy that takes no part in a run."""
    return {"format": FORMAT, "steps": steps, "tokens": tokens}


def _counters(session: Session) -> dict[str, Any]:
    stats = session.native.stats()
    uncounted = session.native.tokens_under_way(session.write_log)
    return {
        "learner_id": session.learner_id,
        "steps": stats["steps"] + session.progress.before.steps,
        "tokens": stats["tokens"] + uncounted + session.progress.before.tokens,
    }


def _account(session: Session, settled: Sequence[int] = ()) -> dict[str, Any]:
    uncounted = session.native.tokens_under_way(session.write_log)
    stats, before = session.native.stats(), session.progress.before
    fragments = len(stats["versions"])
    outstanding = sum(stats["tokens"] - start for start in settled) if settled else stats["tokens_outstanding"]
    recent = [*session.progress.recent, uncounted] if uncounted else list(session.progress.recent)
    return _counters(session) | {
        "merged": before.merged + stats["tokens_merged"],
        "processed": before.processed + (stats["tokens"] + uncounted) * fragments,
        "closed": stats["state"] == "closed",
        "under_way": stats["sent_image_bytes"] > 0,
        "clock": stats["clock"],
        "versions": [list(version) for version in stats["versions"]],
        "window": _window(recent, outstanding // max(fragments, 1) + uncounted),
    }


def _window(recent: list[int], tokens: int) -> list[int]:
    """Returns the shortest tail of `recent`, the token counts of the last steps, that covers `tokens`."""
    first = len(recent)
    while first > 0 and tokens > 0:
        first -= 1
        tokens -= recent[first]
    return recent[first:]


@torch.no_grad()
def _anchors(replica: Replica, *, short: bool, moves: bool) -> dict[str, Tensor]:
    """Returns the anchors. With `short`, unsharded ones have their parameter's dtype where that loses nothing."""
    out = {}
    for index, parameter in enumerate(replica.parameters):
        anchor, dtype = replica.anchors.of(index), parameter.real.dtype
        if short and dtype in (torch.bfloat16, torch.float16) and not is_sharded(parameter.tensor):
            own = anchor.to(dtype)
            anchor = own if torch.equal(own.float(), anchor) else anchor
        out[parameter.name] = like(
            torch.view_as_complex(anchor) if parameter.tensor.is_complex() else anchor, parameter.tensor, moves=moves
        )
    return out


def trained_weights(replica: Replica, *, copy: bool = False, on_host: bool = False) -> dict[str, Tensor]:
    """Returns the weights by name. Call it inside Weights.trained().

    They are copies if `copy` is set or if leaving that context changes the parameters, and otherwise views.
    """
    weights = {parameter.name: parameter.tensor.detach() for parameter in replica.parameters}
    if not (copy or replica.weights.borrowed):
        return weights
    return {
        name: like(copy_to_host(local(one)), one, moves=False) if on_host else one.clone()
        for name, one in weights.items()
    }


# ---- loading ----


def check_format(state: Any) -> None:
    if not isinstance(state, dict) or state.get("format") != FORMAT:
        found = state.get("format") if isinstance(state, dict) else type(state).__name__
        raise ValueError(
            f"this state_dict has diloco format {found!r}, expected {FORMAT}; "
            "load it with the version of diloco that saved it, or drop its 'diloco' entry"
        )


def check(session: Session, replica: Replica, state: dict[str, Any] | None) -> None:
    """Raises ValueError for a state of another format, model or rank, and names the first difference.

    All ranks call it and raise together. If one has no state, none may have one.
    """
    fault = ""
    try:
        if state is not None:
            _check_own(session, replica, state)
    except ValueError as error:
        if session.ranks.island is None:
            raise
        fault = str(error)
    if session.ranks.island is None:
        return
    seen = session.ranks.island.gather((fault, state is not None, state is not None and "weights" in state))
    for rank, (text, _, _) in enumerate(seen):
        if text:
            raise ValueError(f"rank {rank}: {text}")
    for rank, (_, *kind) in enumerate(seen):
        if kind != [*seen[0][1:]]:
            words = ("no 'diloco' entry", "one without weights", "one with weights")
            raise ValueError(
                f"the ranks of this island load different states: rank 0 {words[sum(seen[0][1:])]}, rank {rank} "
                f"{words[sum(kind)]}; load what was saved together on all ranks"
            )


def _check_own(session: Session, replica: Replica, state: dict[str, Any]) -> None:
    check_format(state)
    if "weights" not in state:
        return
    saver = state.get("rank", 0)
    if session.ranks.rank == 0 and "window" not in state:
        raise ValueError(
            f"rank 0 was given the checkpoint of rank {saver} (world size {state['ranks']}). Only rank 0's checkpoint "
            "contains the token ledger; load that one on rank 0"
        )
    foreign = replica.state.foreign
    saved = {name: describe_tensor(tensor) for name, tensor in state["weights"].items() if name not in foreign}
    ours = {parameter.name: describe_tensor(parameter.tensor) for parameter in replica.parameters}
    for name in [*ours, *saved]:
        if saved.get(name) != ours.get(name):
            raise ValueError(
                f"this state_dict is of another model: parameter '{name}' is {saved.get(name, 'not there')} in it and "
                f"{ours.get(name, 'not there')} here; load it into the model it was saved from"
            )
    for parameter in replica.parameters:
        for kind in _TENSORS:
            _check_part(session, parameter, state[kind][parameter.name], saver, int(state.get("ranks", 1)))


def _check_part(session: Session, parameter: Parameter, saved: Tensor, saver: int | None, savers: int) -> None:
    """Raises ValueError unless the saved part of a DTensor is this rank's."""
    if not is_sharded(saved):
        return
    here, place = parameter.tensor, f"parameter '{parameter.name}'"
    advice = "save with torch.distributed.checkpoint, or outer_state(full=True), which load at any world size"
    if saver is not None and (saver, savers) != (session.ranks.rank, session.ranks.size):
        raise ValueError(
            f"this is what rank {saver} of {savers} saved: its own parts of DTensors ({place}). Expected those of rank "
            f"{session.ranks.rank} of {session.ranks.size}; {advice}"
        )
    if not is_sharded(here) or local(here).shape != local(saved).shape or here.placements != saved.placements:  # type: ignore[attr-defined]
        raise ValueError(f"{place} was saved as a DTensor that is laid out otherwise than here; {advice}")
