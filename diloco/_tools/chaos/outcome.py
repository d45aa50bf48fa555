"""What a run has left behind, read back: the audit, the replay, and the loss of the weights that the replay makes."""

from __future__ import annotations

import json
import math
from dataclasses import dataclass, field
from typing import Any

import torch

from diloco import audit
from diloco._native import _C
from diloco._tools.chaos import job
from diloco._tools.chaos.log import tokens_of
from diloco._tools.chaos.record import Record
from diloco._tools.demo import data
from diloco._tools.demo.model import held_out_loss
from diloco.testing.child import Event

WINDOWS = 4096  # of held-out text
POINTS = 60  # of a curve


@dataclass
class Outcome:
    record: Record
    events: list[Event]
    audit: dict[str, Any]
    replay_trouble: str = ""  # about the first version that is not made again bit for bit
    weights: dict[str, torch.Tensor] = field(default_factory=dict)  # after the whole replay
    curve: list[tuple[float, float]] = field(default_factory=list)  # merged tokens, held-out loss in nats per byte

    @property
    def tokens(self) -> float:
        """Merged, without those of merges that a restart made void."""
        return float(self.audit["ledger"]["merged"] / job.FRAGMENTS)

    @property
    def loss(self) -> float:
        """At the end of the curve; NaN without one."""
        return self.curve[-1][1] if self.curve else math.nan


def read_back(record: Record, until_tokens: float = math.inf) -> Outcome:
    """The curve ends with the merge that reaches `until_tokens`, or the last. AuditError if a file is unreadable."""
    events, notes = audit.read_events([record.events])
    outcome = Outcome(record, events, audit.audit(events, audit.read_ledgers(record.ledgers), notes))
    points = points_of(audit.digest(events, []).merges, min(until_tokens, outcome.tokens))
    windows = data.held_out_windows(data.load_part(data.HELD_OUT, len(job.LEARNERS)), WINDOWS, job.CONTEXT)
    model, replay = job.make_model(0), _C.Replay(str(record.capture), 1)
    begun: set[int] = set()  # fragments that have weights in this life of the syncer
    for event in events:
        _, why, _ = replay.take(json.dumps(event), False)
        if why:
            outcome.replay_trouble = f"fragment {event['fragment']}, version {event['version']}: {why}"
            return outcome
        if event["event"] == "start":
            begun.clear()
        elif event["event"] == "init":
            begun.add(event["fragment"])
        elif id(event) in points and len(begun) == job.FRAGMENTS:
            model.load_state_dict({name: tensor for name, tensor, *_ in replay.weights()})
            outcome.curve.append((points[id(event)], held_out_loss(model, windows, batch=256)))
    if len(begun) == job.FRAGMENTS:
        outcome.weights = {name: tensor for name, tensor, *_ in replay.weights()}
    return outcome


def points_of(merges: list[Event], end: float) -> dict[int, float]:
    """Tokens so far, by the id() of merges that are spread evenly up to the first one that reaches `end` tokens."""
    points: dict[int, float] = {}
    tokens = 0.0
    for merge in merges:
        tokens += tokens_of(merge)
        if tokens >= end * (len(points) + 1) / POINTS:
            points[id(merge)] = tokens
        if tokens >= end:
            break
    return points
