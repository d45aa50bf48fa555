"""The shards of a syncer behind one list of addresses: asks them all, and makes one status of their answers."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple

from diloco._base.config import NO_SYNCER
from diloco._base.errors import code_of, with_code
from diloco._base.interruptible import result_of, started
from diloco._base.light import light
from diloco._C_light import LearnerState, SettingValue, ShardDetails, ShardState

Status = dict[str, Any]


class Answer(NamedTuple):
    address: str
    status: Status  # empty if the shard has not answered
    error: str
    code: str = ""  # of the error


def addresses(syncer: str) -> list[str]:
    """Returns each shard's "host:port". Raises ValueError for one that is malformed or named twice."""
    if syncer == NO_SYNCER:
        return [syncer]
    return [one.removeprefix("tcp://") for one in light.parse_endpoints(syncer)]


def ask(
    syncer: str, timeout_s: float, keys: tuple[str, str], *, need_all: bool, known: Mapping[int, Answer] | None = None
) -> list[Answer]:
    """Asks all shards for their status at once, except those whose answers are `known`.

    Raises ValueError if the list is not that of one run, and ConnectionError if no shard answers, or with `need_all` if
    one does not.
    """
    shards, known = dict(enumerate(addresses(syncer))), known or {}
    calls = {at: started(partial(light.query_status, shards[at], timeout_s, keys)) for at in shards.keys() - known}
    answers = [known[at] if at in known else _answer(address, calls[at]) for at, address in shards.items()]
    check(answers)
    check_answered([(answer.error, answer.code) for answer in answers], need_all=need_all)
    return answers


def check_answered(errors: Sequence[tuple[str, str]], *, need_all: bool) -> None:
    """Takes each shard's error and its code, and raises ConnectionError if too few have answered.

    A shard that refuses the caller tells more than a silent one, so its code is preferred.
    """
    failed = [(index, error, code) for index, (error, code) in enumerate(errors) if error]
    if len(failed) == len(errors) or (failed and need_all):
        index, error, code = min(failed, key=lambda one: one[2] == "no-answer")
        raise with_code(code, ConnectionError(f"shard {index}: {error}" if len(errors) > 1 else error))


def _answer(address: str, call: Future[str]) -> Answer:
    try:
        return Answer(address, json.loads(result_of(call)), "")
    except ConnectionError as error:
        return Answer(address, {}, str(error), code_of(error))


def check(answers: Sequence[Answer]) -> None:
    """Raises ValueError for the first shard that is out of place or of another run."""
    states = [_identity(answer.status) if answer.status else None for answer in answers]
    check_places([answer.address for answer in answers], states)
    check_one_run([answer.address for answer in answers], states)


def _identity(status: Status) -> ShardState:
    learners = (
        LearnerState(row["incarnation"], row["step"], row["state"] == "live", id=row["id"])
        for row in status["learners"]
    )
    details = ShardDetails(settings=tuple(SettingValue(*one) for one in status["settings"].items()))
    return ShardState(status["shard"][0], status["shard"][1], learners=tuple(learners), details=details)


def check_places(shards: Sequence[str], states: Sequence[ShardState | None]) -> None:
    """Raises ValueError unless each shard's own index and count are those of its place in the list."""
    for at, state in enumerate(states):
        if state and (state.shard, state.shards) != (at, len(shards)):
            raise ValueError(
                f"{shards[at]} is shard {state.shard} of {state.shards}, and stands for shard {at} of {len(shards)} in "
                f"this list; expected the addresses of all {state.shards} shards in order, separated by commas"
            )


def check_one_run(shards: Sequence[str], states: Sequence[ShardState | None]) -> None:
    """Raises ValueError if two shards belong to different runs. Their states must have the details."""
    first, *others = filter(None, states) if any(states) else [ShardState()]
    for other in others:
        if why := _why_foreign(first, other):
            raise ValueError(
                f"shard {first.shard} at {shards[first.shard]} and shard {other.shard} at {shards[other.shard]} belong "
                f"to different runs: {why}. Correct the list, or give all shards the same settings"
            )


def _why_foreign(*both: ShardState) -> str:
    live = {setting.name for setting in light.settings_table() if setting.live}
    settings, others = (dict(state.details.settings if state.details else ()) for state in both)
    for name, value in settings.items():
        if name not in live and others[name] != value:
            return f"{name} is '{value}' and '{others[name]}'"
    # Learners join all shards at once, so two shards of one run that both have some have one in common.
    ours, theirs = ({one.incarnation for one in state.learners if one.step > 0} for state in both)
    names = set.intersection(*({one.id for one in state.learners} for state in both))
    training = all(any(one.connected and not one.stalled for one in state.learners) for state in both)
    return "they have no learner in common" if ours and theirs and not ours & theirs and (training or not names) else ""


def joined(answers: Sequence[Answer]) -> Status:
    """Returns the status of the whole run, by the rules of csrc/diloco/watch/joined_status.cpp."""
    rows = [{"index": index, **answer._asdict()} for index, answer in enumerate(answers)]
    return dict(json.loads(light.joined_status(json.dumps(rows))))


def written_off(status: Status) -> int:
    """Returns the tokens that were trained on and do not count, because their updates are lost."""
    return int(sum(status["trained"][name] - tokens for name, tokens in status.get("counted_tokens", {}).items()))
