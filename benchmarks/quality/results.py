"""The outcomes of runs, kept in a JSON file. A run that is not in it yet is trained."""

from __future__ import annotations

import json
import math
import os
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import Executor, Future
from dataclasses import asdict, fields, replace
from pathlib import Path
from typing import Any, TypeVar

from benchmarks.pages import RESULTS
from benchmarks.quality.launched import LaunchedRun, train_launched
from benchmarks.quality.run import DATA_PARALLEL, TORCHFT, Outcome, Run, train
from benchmarks.quality.script_run import ScriptRun, train_script

FILE = Path(__file__).with_name("results.json")
VARIANTS = FILE.with_name("variants")  # Each file in it has the results of a build with another rule.
PAGE = RESULTS / "quality.md"
UNMEASURED = Outcome(math.nan, steps_between_syncs=math.nan, less_traffic=math.nan)

AnyRun = Run | ScriptRun
OneRun = TypeVar("OneRun", Run, ScriptRun)
Choice = Callable[[AnyRun], bool]


def every(_: AnyRun) -> bool:
    return True


def none(_: AnyRun) -> bool:
    return False


def is_baseline(run: AnyRun) -> bool:
    return run.method.split()[0] in (DATA_PARALLEL, TORCHFT)


def uses_diloco(run: AnyRun) -> bool:
    return not is_baseline(run)


def name_of(run: AnyRun) -> str:
    """The method, and what differs from the defaults."""
    changed = [f"{f.name}={getattr(run, f.name)}" for f in fields(run)[1:] if getattr(run, f.name) != f.default]
    return "; ".join([run.method, *changed])


def outcome_of(run: AnyRun) -> Outcome:
    began = time.process_time()
    if isinstance(run, Run):
        outcome = train(run)
    else:
        outcome = train_launched(run) if isinstance(run, LaunchedRun) else train_script(run)
    print(f"{name_of(run)}: a loss of {outcome.loss:.4f}, in {time.process_time() - began:.1f} s of CPU", flush=True)
    return outcome


def present_commit() -> str:
    """It ends in -dirty if a tracked file has changed, other than those that the study writes."""

    def git(*words: str) -> str:
        return subprocess.check_output(["git", *words], cwd=FILE.parent, text=True).strip()

    written = (f":!{os.path.relpath(path, FILE.parent)}" for path in (FILE, VARIANTS, PAGE))
    changes = git("diff", "--name-only", "HEAD", "--", ":/", *written)
    return git("rev-parse", "--short", "HEAD") + ("-dirty" if changes else "")


class Results:
    """The executor trains the missing runs that `trains` accepts, and any other missing run is UNMEASURED. A run that
    `repeats` accepts is trained again if another commit has recorded it. Several threads may ask at once."""

    def __init__(
        self, file: Path = FILE, executor: Executor | None = None, trains: Choice = every, repeats: Choice = none
    ) -> None:
        self._file, self._executor, self._trains, self._repeats = file, executor, trains, repeats
        self._commit = present_commit() if executor else ""
        recorded = json.loads(file.read_text()) if file.exists() else {}
        self._outcomes = {name: Outcome(**values) for name, values in recorded.items()}
        self._training: dict[AnyRun, Future[Outcome]] = {}
        self._asked: set[str] = set()
        self._lock = threading.Lock()

    def of(self, *runs: AnyRun) -> list[Outcome]:
        with self._lock:
            self._asked.update(map(name_of, runs))
            missing = [run for run in runs if self._executor and self._trains(run) and self._lacks(run)]
            for run in missing:
                if self._executor and run not in self._training:
                    self._training[run] = self._executor.submit(outcome_of, run)
        for run in missing:
            self._keep(run, self._training[run].result())
        return [self._outcomes.get(name_of(run), UNMEASURED) for run in runs]

    def losses(self, *runs: AnyRun) -> list[float]:
        return [outcome.loss for outcome in self.of(*runs)]

    def at_best(self, run: OneRun, rate: str = "lr") -> OneRun:
        """Doubles or halves that field of the run until both neighbours are worse, or returns an unmeasured run."""
        while True:
            changes: list[dict[str, Any]] = [{rate: factor * getattr(run, rate)} for factor in (1, 0.5, 2)]
            around = [replace(run, **change) for change in changes]
            losses = [-math.inf if math.isnan(loss) else loss for loss in self.losses(*around)]
            best = around[losses.index(min(losses))]
            if best == run:
                return run
            run = best

    def drop_unasked(self) -> None:
        """Removes from the file every run that nobody has asked this object for."""
        with self._lock:
            self._outcomes = {name: one for name, one in self._outcomes.items() if name in self._asked}
            self._write()

    def _lacks(self, run: AnyRun) -> bool:
        known = self._outcomes.get(name_of(run))
        return known is None or (self._repeats(run) and known.commit != self._commit)

    def _keep(self, run: AnyRun, outcome: Outcome) -> None:
        figures = {name: round(value, 6) for name, value in asdict(outcome).items() if name != "commit"}
        with self._lock:
            self._outcomes[name_of(run)] = Outcome(**figures, commit=self._commit)
            self._write()

    def _write(self) -> None:
        lines = [f"  {json.dumps(name)}: {json.dumps(asdict(one))}" for name, one in sorted(self._outcomes.items())]
        self._file.parent.mkdir(exist_ok=True)
        self._file.write_text("{\n" + ",\n".join(lines) + "\n}\n")
