"""The outcomes of runs, kept in a JSON file. A run that is not in it yet is trained."""

from __future__ import annotations

import json
import subprocess
import threading
from concurrent.futures import Executor, Future
from dataclasses import asdict, fields, replace
from pathlib import Path

from benchmarks.quality.growth import GrowingRun, train_growing
from benchmarks.quality.run import Outcome, Run, train
from benchmarks.quality.script_run import ScriptRun, train_script

FILE = Path(__file__).with_name("results.json")
AnyRun = Run | ScriptRun


def name_of(run: AnyRun) -> str:
    """The method, and what differs from the defaults."""
    changed = [f"{f.name}={getattr(run, f.name)}" for f in fields(run)[1:] if getattr(run, f.name) != f.default]
    return "; ".join([run.method, *changed])


def outcome_of(run: AnyRun) -> Outcome:
    if isinstance(run, GrowingRun):
        return train_growing(run)
    return train(run) if isinstance(run, Run) else train_script(run)


def present_commit() -> str:
    return subprocess.check_output(["git", "describe", "--always", "--dirty"], cwd=FILE.parent, text=True).strip()


class Results:
    """Without an executor nothing is trained, and a missing run is a KeyError. With `fresh`, the runs of other commits
    count as missing. Several threads may ask at once."""

    def __init__(self, file: Path = FILE, executor: Executor | None = None, fresh: bool = False) -> None:
        self._file, self._executor, self._fresh = file, executor, fresh
        self._commit = present_commit() if executor else ""
        recorded = json.loads(file.read_text()) if file.exists() else {}
        self._outcomes = {name: Outcome(**values) for name, values in recorded.items()}
        self._training: dict[AnyRun, Future[Outcome]] = {}
        self._lock = threading.Lock()

    def of(self, *runs: AnyRun) -> list[Outcome]:
        with self._lock:
            missing = [run for run in runs if self._executor and self._lacks(run)]
            for run in missing:
                if self._executor and run not in self._training:
                    self._training[run] = self._executor.submit(outcome_of, run)
        for run in missing:
            self._keep(run, self._training[run].result())
        return [self._outcomes[name_of(run)] for run in runs]

    def losses(self, *runs: AnyRun) -> list[float]:
        return [outcome.loss for outcome in self.of(*runs)]

    def at_best(self, run: Run, rate: str = "lr") -> Run:
        """Doubles or halves that field of the run until both neighbours are worse."""
        while True:
            around = [replace(run, **{rate: factor * getattr(run, rate)}) for factor in (1, 0.5, 2)]
            losses = self.losses(*around)
            best = around[losses.index(min(losses))]
            if best == run:
                return run
            run = best

    def _lacks(self, run: AnyRun) -> bool:
        known = self._outcomes.get(name_of(run))
        return known is None or (self._fresh and known.commit != self._commit)

    def _keep(self, run: AnyRun, outcome: Outcome) -> None:
        figures = {name: round(value, 6) for name, value in asdict(outcome).items() if name != "commit"}
        with self._lock:
            print(f"{name_of(run)}: {figures}", flush=True)
            self._outcomes[name_of(run)] = Outcome(**figures, commit=self._commit)
            lines = [f"  {json.dumps(name)}: {json.dumps(asdict(one))}" for name, one in sorted(self._outcomes.items())]
            self._file.write_text("{\n" + ",\n".join(lines) + "\n}\n")
