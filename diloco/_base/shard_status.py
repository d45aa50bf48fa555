"""The shards of a syncer behind one list of addresses: asks them all, and makes one status of their answers."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, NamedTuple

from diloco._base.errors import code_of, with_code
from diloco._base.interruptible import result_of, started
from diloco._base.light import light

Status = dict[str, Any]


class Answer(NamedTuple):
    address: str
    status: Status  # empty if the shard has not answered
    error: str
    code: str = ""  # of the error


def addresses(syncer: str) -> list[str]:
    """Returns each shard's "host:port". Raises ValueError for one that is malformed or named twice."""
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


def check_place(address: str, own: tuple[int, int], listed: tuple[int, int]) -> None:
    """Raises ValueError unless a shard's own index and count are those of its place in the list."""
    if own != listed:
        raise ValueError(
            f"{address} is shard {own[0]} of {own[1]}, and stands for shard {listed[0]} of {listed[1]} in this list; "
            f"expected the addresses of all {own[1]} shards in order, separated by commas"
        )


def _answer(address: str, call: Future[str]) -> Answer:
    try:
        return Answer(address, json.loads(result_of(call)), "")
    except ConnectionError as error:
        return Answer(address, {}, str(error), code_of(error))


def check(answers: Sequence[Answer]) -> None:
    """Raises ValueError for the first shard that is out of place or of another run."""
    here = [(index, answer) for index, answer in enumerate(answers) if answer.status]
    for index, (address, status, *_) in here:
        check_place(address, tuple(status["shard"]), (index, len(answers)))
    for index, answer in here[1:]:
        if why := _why_foreign(here[0][1].status, answer.status):
            raise ValueError(
                f"shard {here[0][0]} at {here[0][1].address} and shard {index} at {answer.address} belong to different "
                f"runs: {why}. Correct the list, or give all shards the same settings"
            )


def _why_foreign(one: Status, other: Status) -> str:
    live = {setting.name for setting in light.settings_table() if setting.live}
    for name, value in one["settings"].items():
        if name not in live and other["settings"][name] != value:
            return f"{name} is '{value}' and '{other['settings'][name]}'"
    # Learners join all shards at once, so two shards of one run that both have some have one in common.
    ours, theirs = ({row["incarnation"] for row in status["learners"] if row["step"] > 0} for status in (one, other))
    names = {row["id"] for row in one["learners"]} & {row["id"] for row in other["learners"]}
    training = all(any(row["state"] == "live" for row in status["learners"]) for status in (one, other))
    return "they have no learner in common" if ours and theirs and not ours & theirs and (training or not names) else ""


def joined(answers: Sequence[Answer]) -> Status:
    """Returns the status of the whole run, by the rules of csrc/diloco/watch/joined_status.cpp."""
    rows = [{"index": index, **answer._asdict()} for index, answer in enumerate(answers)]
    return dict(json.loads(light.joined_status(json.dumps(rows))))


def written_off(status: Status) -> int:
    """Returns the tokens that were trained on and do not count, because their updates are lost."""
    return int(sum(status["trained"][name] - tokens for name, tokens in status.get("counted_tokens", {}).items()))
