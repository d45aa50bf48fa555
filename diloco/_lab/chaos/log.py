"""Follows the event log that all incarnations of a shard of the syncer append to."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

from diloco._lab.chaos.job import FRAGMENTS
from diloco._lab.testing.child import Event
from diloco._lab.workload.tail import Tail


def tokens_of(merge: Event) -> float:
    """Counts the tokens of a merge. A token counts fully once it is merged into every fragment."""
    return sum(int(member["to"] - member["from"]) for member in merge["members"]) / FRAGMENTS


class LiveLog:
    """Follows a shard's event log up to the last read(). It knows learners' incarnations by their pid."""

    def __init__(self, path: Path) -> None:
        path.touch()
        self._tail = Tail(path)
        self._pids: dict[str, int] = {}  # by incarnation
        self.open_rounds: dict[int, str] = {}  # round: "collecting" or "storing"
        self.compared: set[int] = set()  # fragments with a round of several learners, in the present incarnation
        self.published = 0
        self.tokens = 0.0
        self.joins: Counter[int] = Counter()
        self.merges: Counter[int] = Counter()
        self.refusals: Counter[tuple[int, str]] = Counter()  # by pid and cause

    def read(self) -> None:
        for event in self._tail.read():
            self._take(event)

    def _take(self, event: Event) -> None:
        match event["event"]:
            case "join":
                self._pids[event["incarnation"]] = event["pid"]
                self.joins[event["pid"]] += 1
            case "open":
                self.open_rounds[event["round"]] = "collecting"
            case "merge":
                self.open_rounds[event["round"]] = "storing"
                if len(event["members"]) > 1:
                    self.compared.add(event["fragment"])
                self.tokens += tokens_of(event)
                self.merges.update(self._pids[member["incarnation"]] for member in event["members"])
            case "published":
                self.open_rounds.pop(event["round"], None)
                self.published += 1
            case "refuse":
                self.refusals[self._pids[event["incarnation"]], event["cause"]] += 1
