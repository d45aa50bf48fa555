"""Asks the shards for their typed state, by which launchers and learners decide."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from itertools import zip_longest
from typing import NamedTuple

from diloco._base.errors import code_of
from diloco._base.interruptible import result_of, started
from diloco._base.light import light
from diloco._base.shard_status import addresses, check_answered, check_one_run, check_places
from diloco._C_light import LearnerState, LearnerTotals, LedgerSums, ShardDetails, ShardState


class Answer(NamedTuple):
    state: ShardState | None  # None if the shard has not answered
    size: int = 0  # of the reply, in bytes
    error: str = ""
    code: str = ""  # of the error


class RunState:
    """What the shards that have answered say together."""

    def __init__(self, answers: Sequence[Answer]) -> None:
        self.answers = answers
        self.shards = [answer.state for answer in answers if answer.state]
        self.first = self.shards[0]  # Its settings stand for all.

    @property
    def tokens(self) -> int:
        return max(shard.tokens for shard in self.shards)

    @property
    def versions(self) -> dict[int, tuple[int, int]]:
        """The epoch and the outer steps of each fragment."""
        return {one.fragment: one[1:] for one in sorted(one for shard in self.shards for one in shard.versions)}

    @property
    def details(self) -> ShardDetails:
        """Those of the first shard, if the state was asked for `in_detail`. All must have begun from its snapshot."""
        every = [shard.details for shard in self.shards if shard.details]
        return every[0]._replace(began_from=min(one.began_from for one in every))

    def ledger_of(self, learner: str) -> LedgerSums:
        """Adds up what the shards have counted. The state must have been asked for `in_detail`."""
        rows = [one for shard in self.shards if shard.details for one in shard.details.ledgers if one.id == learner]
        return LedgerSums(learner, sum(one.processed for one in rows), sum(one.merged for one in rows))

    def totals_of(self, learner: str) -> LearnerTotals:
        return self.totals.get(learner, LearnerTotals(learner))

    @property
    def totals(self) -> dict[str, LearnerTotals]:
        """The highest counts of any shard, by learner id."""
        found: dict[str, LearnerTotals] = {}
        for one in (one for shard in self.shards for one in shard.totals):
            found[one.id] = LearnerTotals(one.id, *map(max, one[1:], found.get(one.id, one)[1:]))
        return found

    @property
    def learners(self) -> dict[str, LearnerState]:
        sightings: dict[str, list[LearnerState]] = {}
        for shard in self.shards:
            for learner in shard.learners:
                sightings.setdefault(learner.id, []).append(learner)
        return {name: self._joined(seen) for name, seen in sightings.items()}

    def _joined(self, sightings: list[LearnerState]) -> LearnerState:
        """A shard may still have an earlier incarnation. The one that has heard from the learner last knows best."""
        best = min(sightings, key=lambda one: (not one.connected, one.silent_s))
        same = [one for one in sightings if one.incarnation == best.incarnation]

        def on_one_link(times: list[float]) -> float:
            """Transfers follow each other while they fit into the interval. Beyond it, each includes the others."""
            return max(min(sum(times), self.first.sync_every * best.step_s or math.inf), *times)

        return best._replace(
            step=max(one.step for one in same),
            clock=max(one.clock for one in same),
            delivered=any(one.delivered for one in same),
            merged=any(one.merged for one in same),
            silent_s=min(one.silent_s for one in same),
            upload_s=on_one_link([one.upload_s for one in same]),
            download_s=on_one_link([one.download_s for one in same]),
            lags=any(one.lags for one in same),
            downloading_s=max(one.downloading_s for one in same),
            evaluating_s=max(one.evaluating_s for one in same),
            outer_steps=tuple(map(max, zip_longest(*(one.outer_steps for one in same), fillvalue=0))),
        )


def ask(
    syncer: str,
    timeout_s: float,
    keys: tuple[str, str],
    *,
    need_all: bool,
    in_detail: bool = False,
    known: Mapping[int, Answer] | None = None,
) -> RunState:
    """Asks all shards at once, except those whose answers are `known`.

    Raises ValueError if a shard is out of place, and ConnectionError if all are silent, or one with `need_all`.
    """
    shards, known = addresses(syncer), known or {}
    query = partial(light.query_state, timeout_s=timeout_s, keys=keys, in_detail=in_detail)
    calls = {at: started(partial(query, address)) for at, address in enumerate(shards) if at not in known}
    answers = [known[at] if at in known else _answer(calls[at]) for at in range(len(shards))]
    check_places(shards, [answer.state for answer in answers])
    check_answered([(answer.error, answer.code) for answer in answers], need_all=need_all)
    return RunState(answers)


def ask_of_one_run(syncer: str, timeout_s: float, keys: tuple[str, str], *, need_all: bool) -> RunState:
    """Asks in detail at a list that a user has typed, and also raises ValueError if that mixes two runs."""
    run = ask(syncer, timeout_s, keys, need_all=need_all, in_detail=True)
    check_one_run(addresses(syncer), [answer.state for answer in run.answers])
    return run


def _answer(call: Future[tuple[ShardState, int]]) -> Answer:
    try:
        return Answer(*result_of(call))
    except ConnectionError as error:
        return Answer(None, error=str(error), code=code_of(error))
