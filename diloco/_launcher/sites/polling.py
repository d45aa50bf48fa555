"""Asks the shards for their status, without filling the links between sites.

Every site follows every shard, and each status lists every learner. Asking all of them all the time would take traffic
that grows with the third power of the sites.
"""

from __future__ import annotations

import json
import time

from diloco._base import shard_status
from diloco._base.shard_status import Answer, Status
from diloco._launcher.core.posts import Roster

_BYTES_PER_S = 48 << 10  # of text, for the statuses of all sites and learners. Packed, it is about a fifth of that.


class Poller:
    """Always asks shard 0. It reuses the healthy answers of distant shards while that reports nothing new.

    All other shards are distant from a joined site, and the hosted ones from the first site.
    """

    def __init__(self, address: str, keys: tuple[str, str], *, is_distant: bool) -> None:
        self._address, self._keys, self._is_distant = address, keys, is_distant
        self._kept: dict[int, tuple[float, Answer]] = {}  # with the time at which each was asked for
        self._news: object = None
        self.pause_s = 0.0  # that the size of the last answers calls for
        self._round_s = 0.0  # the same for the answers of all other shards, which get half as many bytes

    def ask(self, timeout_s: float, reuse_s: float) -> list[Answer]:
        """Returns answers that are at most `reuse_s` old, or older in a large run whose shards stay where they are.

        Raises what shard_status.ask() raises.
        """
        now, kept, self._kept = time.monotonic(), self._kept, {}
        reuse_s = reuse_s and max(reuse_s, self._round_s)
        kept = {index: one for index, one in kept.items() if now < one[0] + reuse_s}
        answers = self._ask(timeout_s, {index: answer for index, (_, answer) in kept.items()})
        news, self._news = self._news, _news_in(answers[0].status)
        if kept and (news != self._news or news is None):
            answers = self._ask(timeout_s, {index: one for index, one in enumerate(answers) if index not in kept})
            kept = {}
        for index, answer in enumerate(answers):
            if index and self._news is not None and self._can_stand(answer.status):
                self._kept[index] = kept.get(index, (now, answer))
        if self._is_distant:
            asked = sum(len(json.dumps(one.status)) for index, one in enumerate(answers) if index not in self._kept)
            sites = answers[0].status.get("sites", {})
            askers = len(sites.get("asked_s", ())) + len(answers[0].status.get("learners", ()))
            self.pause_s = asked * askers / _BYTES_PER_S
            # A site shows that it reaches a host by asking it.
            has_hosts = (roster := sites.get("posts", {}).get("@operator")) and Roster.parse(roster).wants
            self._round_s = 0.0 if has_hosts else 2 * len(self._kept) * self.pause_s
        return answers

    def forget(self, shard: int) -> None:
        self._kept.pop(shard, None)

    def _ask(self, timeout_s: float, known: dict[int, Answer]) -> list[Answer]:
        return shard_status.ask(self._address, timeout_s, self._keys, need_all=False, known=known)

    def _can_stand(self, status: Status) -> bool:
        has_weights = (
            bool(status) and bool(status["fragments"]) and all(one["version"][0] for one in status["fragments"])
        )
        return has_weights and (self._is_distant or "hosted" in status)


def _news_in(status: Status) -> object:
    """Returns what must stay the same at shard 0, or None if it is silent or the weights are final."""
    if not status or (sites := status.get("sites", {})).get("final"):
        return None
    learners = {(row["incarnation"], row["state"] == "gone", row["finished"]) for row in status["learners"]}
    is_spent = 0 < int(status["settings"]["max_tokens"]) <= status["run_tokens"]
    return learners, is_spent, status["epoch"], status["paused"], status["settings"], sites.get("stopping")
