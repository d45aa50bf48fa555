"""What a learner costs the training it is part of: time its training thread is blocked, beside the same steps with a
bare optimizer in the same process; and what the others, and its own return, cost when it is killed.

Real processes: the native syncer and two learners of 11.2 M parameters (overhead_learner.py), one thread each.
"""

from __future__ import annotations

import json
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from diloco._lab.bench.rows import Row, speed_row, time_row
from diloco._lab.bench.timing import in_turn, ratios, spread
from diloco._lab.native import _C_lab
from diloco._lab.testing import LearnerProcess, SyncerProcess
from diloco._lab.testing.child import Event

FRAGMENTS = SYNC_EVERY = 16  # as the preset has them, so that a fragment is due at every step
STAYS, VICTIM = "stays", "victim"
ANSWER_S = 120.0
ELEMENTS, TENSOR = 16_000_000, 1_000_000  # of the fragment that is staged beside the triad


@dataclass(frozen=True)
class OverheadOptions:
    """Chooses what is measured. A cycle synchronises every fragment once, and one more warms up."""

    cycles: int = 3
    kills: int = 3
    turns: int = 9
    megabytes: int = 256  # of each array of the triad

    def memory_bytes(self) -> int:
        """Bounds the memory of two learners, with torch, two models each, their gradients, moments and copies."""
        return max(2 * 1_000_000_000, 3 * self.megabytes * 10**6 + 10 * ELEMENTS)


@dataclass
class Killed:
    """Records one kill and return.

    `longest_s` is the other learner's longest step meanwhile. `back_s` runs from the end of the victim's own start-up
    to the first merge with its work.
    """

    longest_s: float
    back_s: float
    start_s: float  # interpreter and model


def measure(options: OverheadOptions, say: Callable[[str], None]) -> list[Row]:
    """Measures all rows, and tells `say` which. Raises ProcessError if a process ends or is silent."""
    say("staging of a fragment beside the triad")
    rows = list(_staging_rows(options))
    with SyncerProcess(preset="auto", num_fragments=FRAGMENTS, sync_every=SYNC_EVERY) as syncer:
        rows += _run_rows(options, syncer, say)
    say("the same steps under the launcher")
    return [*rows, _launched_row(options)]


def _launched_row(options: OverheadOptions) -> Row:
    steps = (1 + options.cycles) * SYNC_EVERY
    settings = f"--setting=num_fragments={FRAGMENTS}", f"--setting=sync_every={SYNC_EVERY}"
    script = "-m", "diloco._lab.bench.overhead_launched", steps, "pairs.json"
    words = "launch", "--gpus=0", "--learners=1", "--out=run", *settings, *script
    with tempfile.TemporaryDirectory(prefix="diloco-bench-") as folder:
        with closing(LearnerProcess(*words, module="diloco", name="diloco launch", cwd=folder)) as launcher:
            launcher.wait_success((2 + options.cycles) * ANSWER_S)
        pairs = json.loads(Path(folder, "pairs.json").read_text())
    cycles = [pairs[at : at + SYNC_EVERY] for at in range(SYNC_EVERY, steps, SYNC_EVERY)]
    return _share_row("overhead_share_launched", "blocked at each step under the launcher", cycles)


def _share_row(name: str, text: str, cycles: list[list[Event]]) -> Row:
    blocked, bare = ([statistics.fmean(pair[key] for pair in one) for one in cycles] for key in ("blocked_s", "bare_s"))
    each, step = 1e3 * statistics.median(blocked), 1e3 * statistics.median(bare)
    return Row.beside(name, text, each, "ms", step, "% of a bare step", ratios(blocked, bare, 100), "<=", 0.25)


def _staging_rows(options: OverheadOptions) -> Iterator[Row]:
    """Measures staging on one thread, which is its default."""
    native = _C_lab.BenchWorkloads(1)
    native.add_memory(options.megabytes)
    native.add_staging(ELEMENTS, TENSOR)
    seconds = in_turn({name: partial(native.run, name) for name in ("triad", "stage")}, options.turns)
    ours, triad = ((native.bytes()[name], seconds[name]) for name in ("stage", "triad"))
    text = "difference, bf16, checksum, finite check"
    yield speed_row("overhead_diff_bf16", text, ours, triad, "triad, one thread", 0.9)


def _run_rows(options: OverheadOptions, syncer: SyncerProcess, say: Callable[[str], None]) -> list[Row]:
    learners = {name: _start(syncer, name, seed) for seed, name in enumerate((STAYS, VICTIM))}
    try:
        say("two learners that start, and a first synchronisation of every fragment")
        for learner in learners.values():
            _wait_pairs(learner, SYNC_EVERY)
        stays = learners[STAYS]
        begin = _pairs(stays)[-1]["steps"]
        say(f"{options.cycles} x {SYNC_EVERY} steps beside a bare optimizer")
        _wait_pairs(stays, begin + options.cycles * SYNC_EVERY)
        measured = [pair for pair in _pairs(stays) if pair["steps"] > begin]
        cycles = [measured[i * SYNC_EVERY : (i + 1) * SYNC_EVERY] for i in range(options.cycles)]
        before = next(pair for pair in _pairs(stays) if pair["steps"] == begin)
        kills = []
        for number in range(options.kills):
            say(f"kill -9, and start again: {number + 1} of {options.kills}")
            killed, learners[VICTIM] = _kill(syncer, stays, learners[VICTIM])
            kills.append(killed)
        return [*_blocked_rows(before, cycles), *_kill_rows(measured, kills)]
    finally:
        for learner in learners.values():
            learner.close()


def _start(syncer: SyncerProcess, name: str, seed: int) -> LearnerProcess:
    return LearnerProcess(syncer.endpoint, name, seed, module="diloco._lab.bench.overhead_learner", name=name)


def _pairs(learner: LearnerProcess) -> list[Event]:
    return [event for event in list(learner.events) if event["event"] == "pair"]


def _wait_pairs(learner: LearnerProcess, steps: int) -> None:
    learner.wait_for("pair", lambda pair: pair["steps"] >= steps, timeout_s=ANSWER_S)


def _kill(syncer: SyncerProcess, stays: LearnerProcess, victim: LearnerProcess) -> tuple[Killed, LearnerProcess]:
    killed_at = time.monotonic()
    victim.kill()
    victim.close()
    mark = syncer.mark()
    again = _start(syncer, VICTIM, 1)
    started_at = time.monotonic()
    ready = again.wait_for("ready", timeout_s=ANSWER_S)
    incarnation = syncer.wait_for("join", lambda join: join["pid"] == again.pid, start=mark, timeout_s=ANSWER_S)[
        "incarnation"
    ]
    # Not by its name: what the killed one had sent is still merged.
    syncer.wait_for(
        "merge",
        lambda merge: any(one["incarnation"] == incarnation for one in merge["members"]),
        start=mark,
        timeout_s=ANSWER_S,
    )
    merged_at = time.monotonic()
    _wait_pairs(stays, _pairs(stays)[-1]["steps"] + 1)
    during = [pair["wrapped_s"] for pair in _pairs(stays) if killed_at <= pair["t"]]
    return Killed(max(during), merged_at - ready["t"], ready["t"] - started_at), again


def _blocked_rows(before: Event, cycles: list[list[Event]]) -> Iterator[Row]:
    """Yields rows about the time blocked and the bytes moved, scaled to one sync of every fragment."""
    blocked, moved, longest, usual = [], [], [], []
    for cycle in cycles:
        grown = {
            name: cycle[-1][name] - before[name] for name in ("adoptions", "stage_memory_bytes", "adopt_memory_bytes")
        }
        syncs = max(1, grown["adoptions"]) / FRAGMENTS
        before = cycle[-1]
        seconds = [pair["blocked_s"] for pair in cycle]
        blocked.append(sum(seconds) / syncs)
        moved.append((grown["stage_memory_bytes"] + grown["adopt_memory_bytes"]) / syncs)
        longest.append(max(seconds))
        usual.append(statistics.median(seconds))
    text = "blocked for a full sync, 11.2 M parameters"
    for name, rate, beside, goal in (
        ("overhead_blocked", "triad_bytes_per_s", "its bytes, at the triad of one thread", 1.1),
        ("overhead_blocked_copy", "copy_bytes_per_s", "its bytes, copied by one thread", 1.6),
    ):
        per_s = statistics.median(pair[rate] for cycle in cycles for pair in cycle if pair[rate])
        yield time_row(name, text, blocked, [size / per_s for size in moved], beside, "<=", goal)
    text = "longest block of a full sync"
    yield time_row("overhead_longest_block", text, longest, usual, "its median block", "<=", 2.0)
    yield _share_row("overhead_share", "blocked at each step, % of a bare one", cycles)


def _kill_rows(calm: list[Event], kills: list[Killed]) -> Iterator[Row]:
    normal = max(pair["wrapped_s"] for pair in calm)
    longest = [killed.longest_s for killed in kills]
    text = "longest step of the others when one is killed"
    yield time_row("overhead_kill_others", text, longest, [normal] * len(kills), "longest without", "<=", 1.0)
    back = [killed.back_s for killed in kills]
    start = statistics.median(killed.start_s for killed in kills)
    text = f"killed one back: first merge, after {start:.1f} s of interpreter and model"
    step = statistics.median(pair["wrapped_s"] + pair["bare_s"] for pair in calm)  # from one boundary to the next
    over = spread([each / step for each in back])
    yield Row.beside("overhead_rejoin", text, statistics.median(back), "s", step, "a step of its loop", over, "<=", 3.0)


def details(options: OverheadOptions) -> dict[str, Any]:
    return {"cycles": options.cycles, "kills": options.kills, "num_fragments": FRAGMENTS, "sync_every": SYNC_EVERY}
