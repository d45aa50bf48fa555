"""The demo's checks on invented runs: all hold on a good one, and each fails when what it promises is broken."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import replace

import pytest
from demo_record import BACK_S, KILLED_S, good_record

from diloco._lab.demo import checks
from diloco._lab.demo.record import DemoRecord


def test_all_hold_on_a_good_run() -> None:
    results = checks.run_checks(good_record())
    names = ["matches_data_parallel", "better_than_alone", "nobody_starved", "kill_unnoticed", "came_back"]
    assert [(check.name, check.ok) for check in results] == [
        (name, True) for name in (*names, "ledger_exact", "blocked")
    ]
    assert all(check.text for check in results)


def slow_call(record: DemoRecord, learner: int, at: float, seconds: float) -> None:
    process = record.processes[learner]
    index = min(range(len(process.steps)), key=lambda i: abs(process.steps[i].t - at))
    process.steps[index] = replace(process.steps[index], inside_s=seconds)


def no_kill(record: DemoRecord) -> None:
    record.kill = None


def worse(record: DemoRecord) -> None:
    record.losses.end = record.losses.alone


def unknown_loss(record: DemoRecord) -> None:
    record.losses.end = float("nan")


def behind_data_parallel(record: DemoRecord) -> None:
    record.losses.end = 1.021 * record.losses.data_parallel


def data_parallel_diverged(record: DemoRecord) -> None:
    record.losses.data_parallel = float("nan")


def data_parallel_saw_less(record: DemoRecord) -> None:
    record.data_parallel_tokens -= 1


def data_parallel_saw_more(record: DemoRecord) -> None:
    record.data_parallel_tokens += 1


def alone_too_short(record: DemoRecord) -> None:
    record.alone_steps -= 1


def starved(record: DemoRecord) -> None:
    record.audit["learners"]["learner-3"]["merged_fraction"] = 0.599


def one_fragment_never(record: DemoRecord) -> None:
    record.rounds = [
        replace(r, members=tuple(m for m in r.members if m.learner != "learner-3" or r.fragment != 2))
        for r in record.rounds
    ]


def stood_still(record: DemoRecord) -> None:
    record.processes[2].steps = [step for step in record.processes[2].steps if not KILLED_S <= step.t <= BACK_S]


def rounds_stopped(record: DemoRecord) -> None:
    record.rounds = [r for r in record.rounds if not KILLED_S <= r.t < BACK_S]


def rounds_nearly_stopped(record: DemoRecord) -> None:
    during = [r for r in record.rounds if KILLED_S <= r.t < BACK_S]
    record.rounds = [r for r in record.rounds if r not in during[2:]]


def never_merged_again(record: DemoRecord) -> None:
    record.rounds = [
        replace(r, members=tuple(m for m in r.members if m.incarnation != f"{5:016x}")) for r in record.rounds
    ]


def inexact(record: DemoRecord) -> None:
    record.audit.update(ok=False, errors=["gap [1, 2)"])


def no_audit(record: DemoRecord) -> None:
    record.audit = {}


def rounds_missing_in_audit(record: DemoRecord) -> None:
    record.audit["rounds"] -= 1


def nothing_processed(record: DemoRecord) -> None:
    record.audit["ledger"]["processed"] = 0


def blocking(record: DemoRecord) -> None:
    record.paired = replace(record.paired, free_steps=3)


@pytest.mark.parametrize(
    ("spoil", "name", "words"),
    [
        (behind_data_parallel, "matches_data_parallel", "+2.1%"),
        (unknown_loss, "matches_data_parallel", "loss nan"),
        (data_parallel_diverged, "matches_data_parallel", "data-parallel nan"),
        (data_parallel_saw_less, "matches_data_parallel", "no comparison"),
        (data_parallel_saw_more, "matches_data_parallel", "no comparison"),
        (worse, "better_than_alone", "2.310"),
        (unknown_loss, "better_than_alone", "nan"),
        (alone_too_short, "better_than_alone", "no comparison"),
        (starved, "nobody_starved", "59.9%"),
        (one_fragment_never, "nobody_starved", "3 of 4 fragments"),
        (no_kill, "kill_unnoticed", "no learner was killed"),
        (stood_still, "kill_unnoticed", "learner-2 made no step"),
        (rounds_stopped, "kill_unnoticed", "0 rounds during"),
        (rounds_nearly_stopped, "kill_unnoticed", "2 rounds during"),
        (no_kill, "came_back", "no learner was killed"),
        (never_merged_again, "came_back", "merged 0 times"),
        (inexact, "ledger_exact", "gap"),
        (no_audit, "ledger_exact", "did not run"),
        (rounds_missing_in_audit, "ledger_exact", "rounds"),
        (nothing_processed, "ledger_exact", "0 tokens"),
        (blocking, "blocked", "made 3 of"),
    ],
)
def test_each_check_can_fail(spoil: Callable[[DemoRecord], None], name: str, words: str) -> None:
    record = good_record()
    spoil(record)
    check = next(check for check in checks.run_checks(record) if check.name == name)
    assert not check.ok
    assert words in check.text


def test_the_limit_above_data_parallel() -> None:
    record = good_record()
    limit = 1.02 * record.losses.data_parallel
    record.losses.end = limit - 0.001
    check = checks.matches_data_parallel(record)
    assert check.ok and check.limit == pytest.approx(limit)
    record.losses.end = limit + 0.001
    assert not checks.matches_data_parallel(record).ok


def test_a_slow_machine_fails_no_check() -> None:
    record = good_record()
    slow_call(record, 0, (KILLED_S + BACK_S) / 2, 5.0)
    record.paired = replace(record.paired, wrapped_s=(1.0,) * 30)
    assert checks.blocked_share(record.processes) > 0.02
    assert all(check.ok for check in checks.run_checks(record))


def test_only_the_broken_promise_fails() -> None:
    record = good_record()
    starved(record)
    assert [check.name for check in checks.run_checks(record) if not check.ok] == ["nobody_starved"]


def test_the_killed_learners_own_calls_do_not_count() -> None:
    record = good_record()
    slow_call(record, 1, 19.0, 1.0)
    before = checks.longest_call(checks.peers_steps(record, record.kill, during=False)) if record.kill else 0
    assert before == pytest.approx(0.0001)


def test_deliberate_sleep_is_left_out_of_the_blocked_share() -> None:
    record = good_record()
    slow = [process for process in record.processes if process.slowdown == 3.0]
    assert checks.blocked_share(slow) == pytest.approx(0.0001)
    assert math.isnan(checks.blocked_share([]))
