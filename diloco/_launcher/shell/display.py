"""What the launcher knows of its learners beyond the syncer's status."""

from __future__ import annotations

from diloco._base.display.status import LearnerRow, state_of
from diloco._base.shard_status import Status
from diloco._launcher.core.learners import Learners
from diloco._launcher.core.process import ProcessState
from diloco._launcher.options import LaunchOptions


def rows_of(options: LaunchOptions, status: Status, learners: Learners) -> list[LearnerRow]:
    """Returns a row for each learner. The first site also shows the learners of the others."""
    known, rows = {row["id"]: row for row in status["learners"]}, []
    for name in dict.fromkeys([*options.names, *(sorted(known) if options.listen else ())]):
        row, process = known.get(name) if learners.member(name) else None, learners.processes.get(name)
        state = process.state if process and not process.running else _state(name, row, learners)
        state = "finished" if state is ProcessState.DONE else state  # The end of its script is no second event.
        state = "failed afterwards" if name in learners.finished and name in learners.failed else state
        rate = row["tokens_per_s"] if row and row["state"] == "live" else 0.0
        restarts = (process.restarts if process else 0) if name in options.names else None
        rows.append(LearnerRow(name, state, known.get(name, {}).get("step", 0), rate, restarts))
    return rows


def _state(name: str, row: Status | None, learners: Learners) -> str:
    if name in learners.finished:
        return "finished"
    if row is None:
        return "starting"
    state = state_of(row)
    if state == "starting" or (state == "left" and name not in learners.processes):
        return state
    return "leaving" if row["incarnation"] in learners.drained_at or row["finished"] else state
