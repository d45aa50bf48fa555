"""What must hold in every run. Each check gives one sentence per violation; the first three are watched live."""

from __future__ import annotations

from collections.abc import Iterator

import torch

from diloco._lab.chaos import job
from diloco._lab.chaos.learner import SPOILERS
from diloco._lab.chaos.outcome import ChaosOutcome
from diloco._lab.chaos.record import Violation
from diloco._model.native import _C

LOSS_TOLERANCE = 0.02

INVARIANTS = {
    "no_crash": "no process ends by itself, and the syncer reports no internal error",
    "progress": "rounds go on after every fault, and restarted learners are merged again",
    "nobody_waits": "learners train on while the syncer is dead, stopped, out of space or out of reach",
    "ledger": "every token is merged once, discarded for a reason, or outstanding",
    "versions": "epochs only rise, and no version is skipped or made twice",
    "durability": "no version that was published with durability = merge is lost",
    "quarantine": "spoilt updates are refused, no healthy learner is, and the weights are finite",
    "replay": "the event log and the captured payloads give every version again, bit for bit",
    "storage": "the state directory ends undamaged, with the last weights",
    "loss": f"the held-out loss is at most {100 * LOSS_TOLERANCE:g} % above the reference at equal merged tokens",
}
OF_SHARDS = {"one_run": "after the faults the shards show one run in the status, with every fragment and learner"}


def ledger(run: ChaosOutcome) -> Iterator[str]:
    yield from run.audit["errors"]


def versions(run: ChaosOutcome) -> Iterator[str]:
    epoch, newest, shard = 0, {}, None
    for event in run.events:
        if event["event"] == "start" and event.get("shard") != shard:  # the next log: every shard has its own epochs
            epoch, shard = 0, event.get("shard")
        elif event["event"] == "epoch":
            if event["epoch"] <= epoch:
                yield f"epoch {event['epoch']} follows epoch {epoch}"
            epoch = event["epoch"]
        elif event["event"] == "init":
            newest[event["fragment"]] = event["version"][1]
        elif event["event"] == "merge":
            expected = [epoch, newest.get(event["fragment"], 0) + 1]
            if event["version"] != expected:
                yield f"fragment {event['fragment']}: expected version {expected}, got {event['version']}"
            newest[event["fragment"]] = event["version"][1]


def durability(run: ChaosOutcome) -> Iterator[str]:
    durable, promised = False, {}
    for event in run.events:
        if event["event"] == "start":
            durable = event["settings"]["durability"] == "merge"
        elif event["event"] == "published" and durable:
            promised[event["fragment"]] = event["version"][1]
        elif event["event"] == "init" and event["version"][1] < promised.get(event["fragment"], 0):
            fragment = event["fragment"]
            yield f"fragment {fragment} went on from {event['version']} after {promised[fragment]} published steps"


def quarantine(run: ChaosOutcome) -> Iterator[str]:
    pids = {event["incarnation"]: event["pid"] for event in run.events if event["event"] == "join"}
    poisoned = {hit.pid for hit in run.record.hits if hit.kind in SPOILERS}
    refused = {
        pids[e["incarnation"]]: e["text"] for e in run.events if e["event"] == "refuse" and e["cause"] != "stale"
    }
    yield from (f"the healthy learner with pid {pid} was refused: {refused[pid]}" for pid in refused.keys() - poisoned)
    yield from (f"the spoilt learner with pid {pid} was never refused" for pid in poisoned - refused.keys())
    for member in (one for event in run.events if event["event"] == "merge" for one in event["members"]):
        if member["norm"] > job.SPOILT / 2:
            yield f"a contribution of {member['learner']} with the norm {member['norm']:.0f} was merged"
    yield from (f"{name} is not finite" for name, tensor in run.weights.items() if not tensor.isfinite().all())


def replay(run: ChaosOutcome) -> Iterator[str]:
    if run.replay_trouble:
        yield run.replay_trouble


def storage(run: ChaosOutcome) -> Iterator[str]:
    try:
        stored, _, damage = _C.read_stored_weights(str(run.record.state))
    except (OSError, ValueError) as error:
        yield str(error)
        return
    yield from damage
    if run.weights and not run.record.violations:  # a run that broke off has not stored its last versions
        yield from (f"the stored {n} is not the last one" for n, t, *_ in stored if not torch.equal(t, run.weights[n]))


def loss(end: float, undisturbed: float) -> Iterator[str]:
    """Reports a loss that is too high. A lower one may come from smaller rounds, which make more outer steps."""
    if not end / undisturbed - 1 <= LOSS_TOLERANCE:
        yield f"{end:.4f} under faults, {undisturbed:.4f} without: {end / undisturbed - 1:+.1%}"


def violations_of(run: ChaosOutcome) -> list[Violation]:
    checks = (ledger, versions, durability, quarantine, replay, storage)
    return run.record.violations + [Violation(check.__name__, text) for check in checks for text in check(run)]


def violations(disturbed: ChaosOutcome, reference: ChaosOutcome | None) -> list[Violation]:
    """Lists the violations in both runs and between them."""
    found = violations_of(disturbed)
    if reference is None:
        return [*found, Violation("loss", "not compared, since the run broke off")]
    found += [Violation(one.invariant, f"in the reference: {one.text}") for one in violations_of(reference)]
    return found + [Violation("loss", text) for text in loss(disturbed.loss, reference.loss)]
