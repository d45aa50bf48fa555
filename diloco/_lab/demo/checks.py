"""What the demo promises, checked on the record of a run. Pure functions; every check can fail.

Only a fault may fail a check, so none compares times. The report has the times, and `diloco bench` the goals for them.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

from diloco._lab.demo.plan import FREE_STEPS
from diloco._lab.demo.record import DemoRecord, KillRecord, ProcessRecord, Step

# Share by which the held-out loss may exceed that of data-parallel training. The baseline learns from every token, also
# from those that the kill destroyed and those that were not merged yet at the end.
MOST_ABOVE_DATA_PARALLEL = 0.02
LEAST_MERGED = 0.60  # of the slowest learner's tokens


@dataclass(frozen=True)
class DemoCheck:
    name: str
    ok: bool
    value: float | int | None
    limit: float | int | None
    text: str


def run_checks(record: DemoRecord) -> list[DemoCheck]:
    """Runs all checks, in the order of the report."""
    return [
        matches_data_parallel(record),
        better_than_alone(record),
        nobody_starved(record),
        kill_unnoticed(record),
        came_back(record),
        ledger_exact(record),
        blocked(record),
    ]


def above_data_parallel(record: DemoRecord) -> float:
    """Returns the share by which the global weights' loss exceeds that of data-parallel training."""
    return record.losses.end / record.losses.data_parallel - 1


def matches_data_parallel(record: DemoRecord) -> DemoCheck:
    losses = record.losses
    limit = losses.data_parallel * (1 + MOST_ABOVE_DATA_PARALLEL)
    text = (
        f"held-out loss {losses.end:.3f}, data-parallel {losses.data_parallel:.3f} after {record.data_parallel_tokens}"
        f" tokens: {above_data_parallel(record):+.1%} (limit {MOST_ABOVE_DATA_PARALLEL:+.0%})"
    )
    same = record.data_parallel_tokens == record.tokens()
    if not same:
        text += f"; the learners processed {record.tokens()} tokens, so this is no comparison"
    return DemoCheck("matches_data_parallel", same and losses.end <= limit, losses.end, limit, text)


def better_than_alone(record: DemoRecord) -> DemoCheck:
    losses = record.losses
    reference = len(record.steps_of(record.reference))
    same = record.alone_steps == reference
    text = f"held-out loss {losses.end:.3f}, one learner alone {losses.alone:.3f} after {record.alone_steps} steps"
    if not same:
        text += f"; the fastest learner made {reference} steps, so this is no comparison"
    return DemoCheck("better_than_alone", same and losses.end < losses.alone, losses.end, losses.alone, text)


def slowest(record: DemoRecord) -> str:
    return max(record.processes, key=lambda process: process.slowdown).learner


def nobody_starved(record: DemoRecord) -> DemoCheck:
    name = slowest(record)
    audited = record.audit.get("learners", {}).get(name, {})
    share = float(audited.get("merged_fraction", 0.0))
    merged = {r.fragment for r in record.rounds if any(m.learner == name and m.tokens > 0 for m in r.members)}
    ok = record.fragments > 0 and len(merged) == record.fragments and share >= LEAST_MERGED
    text = f"slowest learner {name}: merged in {len(merged)} of {record.fragments} fragments, {share:.1%} of its tokens"
    return DemoCheck("nobody_starved", ok, share, LEAST_MERGED, text)


def peers_steps(record: DemoRecord, kill: KillRecord, during: bool) -> list[Step]:
    """Returns the steps of the learners that were not killed, during the outage or before it."""
    steps = (step for process in record.processes if process.learner != kill.learner for step in process.steps)
    return [step for step in steps if (kill.at_s <= step.t <= kill.back_at_s if during else step.t < kill.at_s)]


def longest_call(steps: Iterable[Step]) -> float:
    return max((step.inside_s for step in steps), default=math.nan)


def longest_gap(steps: Iterable[Step]) -> float:
    return max((step.gap_s for step in steps), default=math.nan)


def peers_ratio(record: DemoRecord) -> float:
    if record.kill is None:
        return math.nan
    before = longest_call(peers_steps(record, record.kill, during=False))
    during = longest_call(peers_steps(record, record.kill, during=True))
    return during / before if before > 0 else math.nan


def rounds_between(record: DemoRecord, start: float, end: float) -> int:
    return sum(start <= r.t < end for r in record.rounds)


def kill_unnoticed(record: DemoRecord) -> DemoCheck:
    kill = record.kill
    if kill is None:
        return DemoCheck("kill_unnoticed", False, None, record.fragments, "no learner was killed")
    others = [process for process in record.processes if process.learner != kill.learner]
    fewest = min(record.fragments_with(process, kill.at_s, kill.back_at_s) for process in others)
    stood = [
        process.learner
        for process in others
        if not any(kill.at_s <= step.t <= kill.back_at_s for step in process.steps)
    ]
    text = (
        f"{rounds_between(record, kill.at_s, kill.back_at_s)} rounds during the outage merged each of the others into"
        f" {fewest} of {record.fragments} fragments"
    )
    text += f"; {', '.join(stood)} made no step" if stood else ""
    return DemoCheck("kill_unnoticed", fewest == record.fragments and not stood, fewest, record.fragments, text)


def came_back(record: DemoRecord) -> DemoCheck:
    kill = record.kill
    if kill is None:
        return DemoCheck("came_back", False, None, 1, "no learner was killed")
    again = len(record.rounds_with(kill.back_incarnation))
    text = f"learner {kill.learner}, pid {kill.pid}, signal {kill.signal}: "
    text += f"killed at {kill.at_s:.1f} s, back at {kill.back_at_s:.1f} s, merged {again} times since"
    return DemoCheck("came_back", again >= 1, again, 1, text)


def ledger_exact(record: DemoRecord) -> DemoCheck:
    audit = record.audit
    if not audit:
        return DemoCheck("ledger_exact", False, None, 0, "the audit did not run")
    errors = list(audit["errors"])
    if audit["rounds"] != len(record.rounds):
        errors.append(f"the audit counts {audit['rounds']} rounds, the demo saw {len(record.rounds)}")
    ledger = audit["ledger"]
    tokens = ledger["processed"] // max(1, record.fragments)
    text = f"each of {tokens} tokens is accounted for exactly once in every fragment"
    text = errors[0] if errors else text
    return DemoCheck("ledger_exact", bool(audit["ok"]) and not errors and ledger["processed"] > 0, len(errors), 0, text)


def blocked_share(processes: Iterable[ProcessRecord]) -> float:
    """Returns the share of the training threads' busy time (deliberate sleep left out) spent in DiLoCo calls."""
    steps = [step for process in processes for step in process.steps]
    busy = sum(step.busy_s for step in steps)
    return sum(step.inside_s for step in steps) / busy if busy else math.nan


def blocked(record: DemoRecord) -> DemoCheck:
    made = record.paired.free_steps
    text = f"a learner made {made} of {FREE_STEPS} steps while its syncer was stopped"
    return DemoCheck("blocked", made == FREE_STEPS, FREE_STEPS - made, 0, text)
