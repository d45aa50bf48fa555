"""Asks the shards for their state and their status, without filling the links between sites.

Every site follows every shard, and each answer lists every learner. Asking all of them all the time would take traffic
that grows with the third power of the sites.
"""

from __future__ import annotations

import json
import time

from diloco._base import run_state, shard_status
from diloco._base.run_state import Answer, RunState
from diloco._C_light import ShardState

# All sites and learners together get so many bytes of states, of details and of statuses. These count before packing.
_BYTES_PER_S, _DETAIL_BYTES_PER_S, _STATUS_BYTES_PER_S = 20 << 10, 12 << 10, 6 << 10


def pause_after(in_detail: RunState) -> float:
    """Returns how long a joined site waits before it asks for the details again."""
    return sum(one.size for one in in_detail.answers) * len(in_detail.first.sites) / _DETAIL_BYTES_PER_S


class Poller:
    """Always asks shard 0. It reuses the healthy answers of distant shards while that reports nothing new.

    All other shards are distant from a joined site, and the hosted ones from the first site.
    """

    def __init__(self, address: str, keys: tuple[str, str], *, is_distant: bool) -> None:
        self._address, self._keys, self._is_distant = address, keys, is_distant
        self._kept: dict[int, tuple[float, Answer]] = {}  # with the time at which each was asked for
        self._news: object = None
        self.last: RunState | None = None
        self.pause_s = self.status_pause_s = 0.0  # that the sizes of the last states and statuses call for
        self._round_s = 0.0  # the same for the states of all other shards, which get half as many bytes
        self._statuses: dict[int, shard_status.Answer] = {}  # of distant shards, with the oldest first

    def ask(self, timeout_s: float, reuse_s: float) -> RunState:
        """Returns states that are at most `reuse_s` old, or older in a large run whose shards stay where they are.

        Raises what run_state.ask() raises.
        """
        now, kept, self._kept = time.monotonic(), self._kept, {}
        reuse_s = reuse_s and max(reuse_s, self._round_s)
        kept = {index: one for index, one in kept.items() if now < one[0] + reuse_s}
        run = self._ask(timeout_s, {index: answer for index, (_, answer) in kept.items()})
        news, self._news = self._news, _news_in(run.answers[0].state)
        if kept and (news != self._news or news is None):
            run = self._ask(timeout_s, {index: one for index, one in enumerate(run.answers) if index not in kept})
            kept = {}
        for index, answer in enumerate(run.answers):
            if self._news is not None and self._can_stand(answer.state):
                self._kept[index] = kept.get(index, (now, answer))
        if self._is_distant:
            asked = sum(one.size for index, one in enumerate(run.answers) if index not in self._kept)
            self.pause_s = asked * (len(run.first.sites) + len(run.first.learners)) / _BYTES_PER_S
            has_hosts = run.first.placement and run.first.placement.goals  # A site shows that it reaches one by asking.
            self._round_s = 0.0 if has_hosts else 2 * len(self._kept) * self.pause_s
        self.last = run
        return run

    def statuses(self, run: RunState, timeout_s: float, *, of_all: bool) -> list[shard_status.Answer]:
        """Asks the shards of that state for their status. Raises ConnectionError if one of them is silent now.

        Unless it asks `of_all`, the distant shards take turns.
        """
        shards = enumerate(zip(shard_status.addresses(self._address), run.answers, strict=True))
        known = {} if of_all else dict([*self._statuses.items()][1:])
        known |= {
            at: shard_status.Answer(address, {}, one.error, one.code) for at, (address, one) in shards if one.error
        }
        answers = shard_status.ask(self._address, timeout_s, self._keys, need_all=False, known=known)
        asked = {at: answer for at, answer in enumerate(answers) if at not in known}
        if errors := [answer.error for answer in asked.values() if answer.error]:
            raise ConnectionError(errors[0])
        self._statuses = {at: one for at, one in (known | asked).items() if self._can_stand(run.answers[at].state)}
        if self._is_distant:
            size = sum(len(json.dumps(answer.status)) for answer in [*asked.values()][:2])
            self.status_pause_s = size * len(run.first.sites) / _STATUS_BYTES_PER_S
        return answers

    def forget(self, shard: int) -> None:
        self._kept.pop(shard, None)

    def _ask(self, timeout_s: float, known: dict[int, Answer]) -> RunState:
        return run_state.ask(self._address, timeout_s, self._keys, need_all=False, known=known)

    def _can_stand(self, state: ShardState | None) -> bool:
        """Returns whether this is the answer of a distant shard that has its weights."""
        is_distant = state and state.shard and (self._is_distant or state.lease)
        return bool(state and is_distant and state.versions and all(one.epoch for one in state.versions))


def _news_in(state: ShardState | None) -> object:
    """Returns what must stay the same at shard 0, or None if it is silent or the weights are final."""
    if not state or state.is_final:
        return None
    learners = {(one.incarnation, one.connected, one.delivered) for one in state.learners}
    return learners, state.budget, state.budget <= state.tokens, state.epoch, state.paused, state.stopping
