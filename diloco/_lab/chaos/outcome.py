"""What a run has left behind, read back: the audit, the replay, and the loss of the weights that the replay makes."""

from __future__ import annotations

import json
import math
from bisect import insort
from dataclasses import dataclass, field
from typing import Any

import torch

from diloco import audit
from diloco._lab.chaos import job
from diloco._lab.chaos.log import tokens_of
from diloco._lab.chaos.record import ChaosRecord
from diloco._lab.testing.child import Event
from diloco._lab.workload import data
from diloco._lab.workload.model import held_out_loss
from diloco._model.native import _C
from diloco._tools.replay.rounds import as_of, times_of

WINDOWS = 4096  # of held-out text
POINTS = 60  # of a curve


@dataclass
class ChaosOutcome:
    record: ChaosRecord
    events: list[Event]  # the logs of all shards, one after the other
    audit: dict[str, Any]
    replay_trouble: str = ""  # about the first version that is not made again bit for bit
    weights: dict[str, torch.Tensor] = field(default_factory=dict)  # after the whole replay
    curve: list[tuple[float, float]] = field(default_factory=list)  # merged tokens, held-out loss in nats per byte

    @property
    def tokens(self) -> float:
        """The merged tokens, without those of merges that a restart made void."""
        return float(self.audit["ledger"]["merged"] / job.FRAGMENTS)

    @property
    def loss(self) -> float:
        """The loss at the end of the curve, or NaN without one."""
        return self.curve[-1][1] if self.curve else math.nan


class Tape:
    """A replay of the logs of all shards, one log after the other."""

    def __init__(self, record: ChaosRecord) -> None:
        self._replay = _C.Replay(str(record.capture), 1)
        self._shard = 0
        self._begun: dict[int, set[int]] = {}  # by shard: fragments that have weights in its newest incarnation

    def take(self, event: Event) -> str:
        """Replays an event. Returns why its version is not reproduced bit for bit, or ""."""
        _, why, _ = self._replay.take(json.dumps(event), False)
        if event["event"] == "start":
            self._shard = event.get("shard", [0])[0]
            self._begun[self._shard] = set()
        elif event["event"] == "init":
            self._begun[self._shard].add(event["fragment"])
        return why

    def weights(self) -> dict[str, torch.Tensor]:
        """Returns the replayed weights, or none unless every fragment has some."""
        is_complete = sum(map(len, self._begun.values())) == job.FRAGMENTS
        return {name: tensor for name, tensor, *_ in self._replay.weights()} if is_complete else {}


def weights_as_of(record: ChaosRecord, events: list[Event], at: int) -> dict[str, torch.Tensor]:
    """Returns the weights of all shards when the event at `at` was written. That takes a replay of its own."""
    tape = Tape(record)
    return {} if any(map(tape.take, as_of(events, at))) else tape.weights()


def read_back(record: ChaosRecord, until_tokens: float = math.inf) -> ChaosOutcome:
    """Audits and replays a run.

    Its curve ends with the merge that reaches `until_tokens`, or with the last. Raises AuditError if a file is
    unreadable.
    """
    events, notes = audit.read_events(record.event_logs)
    outcome = ChaosOutcome(record, events, audit.audit(events, audit.read_ledgers(record.ledgers), notes))
    history = audit.History(events)
    merges = [event for event in events if event["event"] == "merge" and history.fate(event) == "merged"]
    if record.shards > 1:
        times = dict(zip(map(id, events), times_of(events), strict=True))
        merges.sort(key=lambda merge: times[id(merge)])
    points = points_of(merges, min(until_tokens, outcome.tokens), math.ceil(POINTS / record.shards))
    windows = data.held_out_windows(data.load_part(data.HELD_OUT, len(job.LEARNERS)), WINDOWS, job.CONTEXT)
    model, tape = job.make_model(0), Tape(record)
    for at, event in enumerate(events):
        if why := tape.take(event):
            outcome.replay_trouble = f"fragment {event['fragment']}, version {event['version']}: {why}"
            return outcome
        if id(event) not in points:
            continue
        if weights := tape.weights() if record.shards == 1 else weights_as_of(record, events, at):
            model.load_state_dict(weights)
            insort(outcome.curve, (points[id(event)], held_out_loss(model, windows, batch=256)))
    outcome.weights = tape.weights()
    return outcome


def points_of(merges: list[Event], end: float, count: int) -> dict[int, float]:
    """Picks evenly spread merges up to `end` tokens, and returns the tokens so far by their id()."""
    points: dict[int, float] = {}
    tokens = 0.0
    for merge in merges:
        tokens += tokens_of(merge)
        if tokens >= end * (len(points) + 1) / count:
            points[id(merge)] = tokens
        if tokens >= end:
            break
    return points
