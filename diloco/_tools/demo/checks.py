"""What the demo promises, checked on the record of a run. Pure functions; every check can fail.

The limits are the promise of the demo, not measurements of one machine.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass

from diloco._tools.demo.record import Kill, Life, Record, Step

# Share by which the held-out loss may exceed that of data-parallel training. The baseline learns from every token, also
# from those that the kill destroyed and those that were not merged yet at the end.
MOST_ABOVE_DATA_PARALLEL = 0.02
LEAST_MERGED = 0.60  # of the slowest learner's tokens
MOST_RATIO = 2.0  # peers' longest call during the outage over before
LONGEST_CALL_S = 0.050
MOST_BLOCKED = 0.005  # share of training threads' time


@dataclass(frozen=True)
class Check:
    name: str
    ok: bool
    value: float | int | None
    limit: float | int | None
    text: str


def run_checks(record: Record) -> list[Check]:
    """All checks, in the order of the report."""
    return [
        matches_data_parallel(record),
        better_than_alone(record),
        nobody_starved(record),
        kill_unnoticed(record),
        came_back(record),
        ledger_exact(record),
        blocked(record),
    ]


def above_data_parallel(record: Record) -> float:
    """Share by which the loss of the global weights exceeds that of data-parallel training; negative if it is lower."""
    return record.losses.end / record.losses.data_parallel - 1


def matches_data_parallel(record: Record) -> Check:
    losses = record.losses
    limit = losses.data_parallel * (1 + MOST_ABOVE_DATA_PARALLEL) + record.allowance
    text = (
        f"held-out loss {losses.end:.3f}, data-parallel {losses.data_parallel:.3f} after {record.data_parallel_tokens}"
        f" tokens: {above_data_parallel(record):+.1%} (limit {MOST_ABOVE_DATA_PARALLEL:+.0%}"
    )
    text += f", and {record.allowance:g} more loss in a quick run)" if record.allowance else ")"
    same = record.data_parallel_tokens == record.tokens()
    if not same:
        text += f"; the learners processed {record.tokens()} tokens, so this is no comparison"
    return Check("matches_data_parallel", same and losses.end <= limit, losses.end, limit, text)


def better_than_alone(record: Record) -> Check:
    losses = record.losses
    reference = len(record.steps_of(record.reference))
    same = record.alone_steps == reference
    text = f"held-out loss {losses.end:.3f}, one learner alone {losses.alone:.3f} after {record.alone_steps} steps"
    limit = losses.alone + record.allowance
    if record.allowance:
        text += f" (quick run: up to {record.allowance:g} above it is allowed)"
    if not same:
        text += f"; the fastest learner made {reference} steps, so this is no comparison"
    return Check("better_than_alone", same and losses.end < limit, losses.end, limit, text)


def slowest(record: Record) -> str:
    return max(record.lives, key=lambda life: life.slowdown).learner


def nobody_starved(record: Record) -> Check:
    name = slowest(record)
    audited = record.audit.get("learners", {}).get(name, {})
    share = float(audited.get("merged_fraction", 0.0))
    merged = {r.fragment for r in record.rounds if any(m.learner == name and m.tokens > 0 for m in r.members)}
    ok = record.fragments > 0 and len(merged) == record.fragments and share >= LEAST_MERGED
    text = f"slowest learner {name}: merged in {len(merged)} of {record.fragments} fragments, {share:.1%} of its tokens"
    return Check("nobody_starved", ok, share, LEAST_MERGED, text)


def peers_steps(record: Record, kill: Kill, during: bool) -> list[Step]:
    """Steps of the learners that were not killed, during the outage or before it."""
    steps = (step for life in record.lives if life.learner != kill.learner for step in life.steps)
    return [step for step in steps if (kill.at_s <= step.t <= kill.back_at_s if during else step.t < kill.at_s)]


def longest_call(steps: Iterable[Step]) -> float:
    return max((step.inside_s for step in steps), default=math.nan)


def longest_gap(steps: Iterable[Step]) -> float:
    return max((step.gap_s for step in steps), default=math.nan)


def peers_ratio(record: Record) -> float:
    if record.kill is None:
        return math.nan
    before = longest_call(peers_steps(record, record.kill, during=False))
    during = longest_call(peers_steps(record, record.kill, during=True))
    return during / before if before > 0 else math.nan


def rounds_between(record: Record, start: float, end: float) -> int:
    return sum(start <= r.t < end for r in record.rounds)


def rounds_per_step(record: Record, start: float, end: float) -> float:
    """Rounds merged per step of the reference learner between two times."""
    steps = sum(start <= s.t < end for s in record.steps_of(record.reference))
    return rounds_between(record, start, end) / steps if steps else math.nan


def kill_unnoticed(record: Record) -> Check:
    kill = record.kill
    if kill is None:
        return Check("kill_unnoticed", False, None, MOST_RATIO, "no learner was killed")
    before, during = (peers_steps(record, kill, during) for during in (False, True))
    ratio, longest = peers_ratio(record), longest_call(during)
    first = min((life.joined_s for life in record.lives if life.joined_s is not None), default=0.0)
    pace = [rounds_per_step(record, first, kill.at_s), rounds_per_step(record, kill.at_s, kill.back_at_s)]
    rounds = rounds_between(record, kill.at_s, kill.back_at_s)
    went_on = rounds > 0 and pace[1] >= pace[0] / 2
    text = (
        f"the others' longest time in a DiLoCo call: {longest_call(before) * 1e3:.1f} ms before,"
        f" {longest * 1e3:.1f} ms during the outage (limit {LONGEST_CALL_S * 1e3:.0f} ms);"
        f" longest gap between steps {longest_gap(before) * 1e3:.0f} and {longest_gap(during) * 1e3:.0f} ms;"
        f" {rounds} rounds during the outage, {pace[1]:.2f} a step ({pace[0]:.2f} before)"
    )
    ok = ratio <= MOST_RATIO and longest < LONGEST_CALL_S and went_on
    return Check("kill_unnoticed", ok, ratio, MOST_RATIO, text)


def came_back(record: Record) -> Check:
    kill = record.kill
    if kill is None:
        return Check("came_back", False, None, 1, "no learner was killed")
    again = len(record.rounds_with(kill.back_incarnation))
    killed = kill.wait_status == kill.signal
    text = f"learner {kill.learner}, pid {kill.pid}, signal {kill.signal}, wait status {kill.wait_status}: "
    text += f"killed at {kill.at_s:.1f} s, back at {kill.back_at_s:.1f} s, merged {again} times since"
    if not killed:
        text += "; it did not die of that signal"
    went_on = rounds_between(record, kill.at_s, kill.back_at_s) > 0  # CI does not judge the timed kill_unnoticed.
    if not went_on:
        text += "; nothing was merged while it was away"
    return Check("came_back", killed and went_on and again >= 1, again, 1, text)


def ledger_exact(record: Record) -> Check:
    audit = record.audit
    if not audit:
        return Check("ledger_exact", False, None, 0, "the audit did not run")
    errors = list(audit["errors"])
    if audit["rounds"] != len(record.rounds):
        errors.append(f"the audit counts {audit['rounds']} rounds, the demo saw {len(record.rounds)}")
    ledger = audit["ledger"]
    tokens = ledger["processed"] // max(1, record.fragments)
    text = f"each of {tokens} tokens is accounted for exactly once in every fragment"
    text = errors[0] if errors else text
    return Check("ledger_exact", bool(audit["ok"]) and not errors and ledger["processed"] > 0, len(errors), 0, text)


def blocked_share(lives: Iterable[Life]) -> float:
    """Share of the training threads' busy time (deliberate sleep left out) spent in DiLoCo calls."""
    steps = [step for life in lives for step in life.steps]
    busy = sum(step.busy_s for step in steps)
    return sum(step.inside_s for step in steps) / busy if busy else math.nan


def blocked(record: Record) -> Check:
    share = blocked_share(record.lives)
    text = f"{share:.3%} of the training threads' time inside DiLoCo (limit {MOST_BLOCKED:.1%})"
    return Check("blocked", share < MOST_BLOCKED, share, MOST_BLOCKED, text)
