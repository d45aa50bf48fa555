"""The files in which each host of a learner reports whether it has finished training, and how it has ended.

They have a fixed size and are written in place, so that a disk which has filled up meanwhile still takes them.
"""

from __future__ import annotations

import hashlib
import json
import os
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from diloco._checkpoint.atomic import renew
from diloco._checkpoint.run_directory import RunDirectory
from diloco._launcher.core.events import Ending, Outcome
from diloco._launcher.core.view import View

# A Job of Kubernetes sees only the exit status.
STATUS_OF = {
    Outcome.FINISHED: 0,
    Outcome.STOPPED: 0,
    Outcome.FAILED: 70,
    Outcome.HUNG: 71,
    Outcome.WENT_BACK: 74,
    Outcome.LOST_THE_RUN: 75,
    Outcome.REFUSED: 76,
    Outcome.SCRIPT_REFUSED: 77,
}
NEVER_AGAIN, ALWAYS_AGAIN = 72, 73
_BYTES = 256
_CONFIGURATIONS = (".yaml", ".yml", ".toml", ".json", ".jsonnet", ".ini", ".cfg", ".conf", ".gin", ".py", ".args")
_HASHED_BYTES = 1 << 20  # of each, since a file with such a name may hold data


class EndingReport(NamedTuple):
    finished: bool = False
    task: str = ""  # that it has finished, unless the budget ended its training
    how: str = ""  # empty while it runs
    time: float = 0.0  # of its end, or of the first rank's
    lost_state: bool = False
    gave_up_step: bool = False


def task_of(program: list[str], view: View) -> str:
    """Returns a digest of the script, its arguments and the budget, and then one of the configuration files named."""
    digest = hashlib.sha256(json.dumps([program, view.budget, view.timeline]).encode())
    with suppress(OSError):
        digest.update(Path(program[0]).read_bytes())
    files = []
    for name in (word.rpartition("=")[2].removeprefix("@") for word in program[1:]):
        if name.endswith(_CONFIGURATIONS) and os.path.isfile(name):
            with suppress(OSError), open(name, "rb") as file:
                files.append(file.read(_HASHED_BYTES))
    return digest.hexdigest() + (hashlib.sha256(b"".join(files)).hexdigest()[:16] if any(files) else "")


class Reports:
    def __init__(self, run: RunDirectory, learner: str, nodes: int) -> None:
        self._files = [run.endings / f"{learner}.{node}.json" for node in range(nodes)]

    def write(self, node: int, report: EndingReport) -> None:
        with suppress(OSError):  # the exit status stands in for it
            self._files[node].parent.mkdir(exist_ok=True)
            with open(os.open(self._files[node], os.O_WRONLY | os.O_CREAT | os.O_SYNC, 0o666), "w") as file:
                file.write(json.dumps(report._asdict()).ljust(_BYTES - 1) + "\n")

    def touch(self, node: int) -> None:
        """Shows that the learner's processes on this host are getting further."""
        with suppress(OSError):
            renew(self._files[node])

    def touched_at(self) -> float:
        """Returns a sum of the hosts' times, whose clocks may differ. Only its changes mean something."""
        total = 0.0
        for file in self._files:
            with suppress(OSError), file.open() as opened:  # Opening refreshes the cache of NFS.
                total += os.fstat(opened.fileno()).st_mtime
        return total

    def reset(self) -> None:
        for node, file in enumerate(self._files):
            self.write(node, EndingReport())
            if _read(file) != EndingReport():
                with suppress(OSError):
                    file.unlink()

    def read(self) -> list[EndingReport]:
        return [report for report in map(_read, self._files) if report]

    def has_finished(self, task: str) -> bool:
        """Returns whether all hosts that have finished name that task. Only the first knows of undelivered work.

        Version 0.3 stored only the first part of a task, without the configuration.
        """
        tasks = [one.task for one in self.read() if one.finished]
        return bool(tasks) and all(one and task.startswith(one) for one in tasks)

    def ending(self, returncode: int) -> Ending:
        reports = self.read()
        return Ending(
            self.outcome(returncode),
            lost_state=any(one.lost_state for one in reports),
            gave_up_step=any(one.gave_up_step for one in reports),
        )

    def outcome(self, returncode: int) -> Outcome:
        """Returns how the learner has ended. The host that failed first decides. srun kills the others, and ends with
        status 0 if a host is lost."""
        reports = sorted(self.read(), key=lambda report: report.time)
        outcomes = [Outcome(report.how) for report in reports if report.how]
        if failures := [outcome for outcome in outcomes if STATUS_OF.get(outcome) != 0]:
            return Outcome.WENT_BACK if Outcome.WENT_BACK in failures else failures[0]
        if len(outcomes) == len(self._files):
            return Outcome.STOPPED if Outcome.STOPPED in outcomes else Outcome.FINISHED
        if returncode == 0 and len(outcomes) < len(reports):
            return Outcome.KILLED
        return next((outcome for outcome, status in STATUS_OF.items() if status == returncode), Outcome.KILLED)


def _read(file: Path) -> EndingReport | None:
    with suppress(OSError, ValueError, TypeError):
        return EndingReport(**json.loads(file.read_text()))
    return None
