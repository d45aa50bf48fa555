"""The outcomes of runs, kept in a JSON file. A run that is not in it yet is trained."""

from __future__ import annotations

import json
from concurrent.futures import Executor
from dataclasses import asdict, fields, replace
from pathlib import Path

from run import Outcome, Run, train

FILE = Path(__file__).with_name("results.json")


def name_of(run: Run) -> str:
    """The method, and what differs from the defaults."""
    changed = [f"{f.name}={getattr(run, f.name)}" for f in fields(run)[1:] if getattr(run, f.name) != f.default]
    return "; ".join([run.method, *changed])


class Results:
    """Without an executor nothing is trained, and a missing run is a KeyError."""

    def __init__(self, file: Path = FILE, executor: Executor | None = None) -> None:
        self._file, self._executor = file, executor
        recorded = json.loads(file.read_text()) if file.exists() else {}
        self._outcomes = {name: Outcome(**values) for name, values in recorded.items()}

    def of(self, *runs: Run) -> list[Outcome]:
        missing = [run for run in dict.fromkeys(runs) if name_of(run) not in self._outcomes]
        if self._executor:
            for run, outcome in zip(missing, self._executor.map(train, missing), strict=True):
                print(f"{name_of(run)}: {outcome}", flush=True)
                self._outcomes[name_of(run)] = Outcome(**{k: round(v, 4) for k, v in asdict(outcome).items()})
                self._save()
        return [self._outcomes[name_of(run)] for run in runs]

    def losses(self, *runs: Run) -> list[float]:
        return [outcome.loss for outcome in self.of(*runs)]

    def at_best_lr(self, run: Run) -> Run:
        """Doubles or halves the learning rate until both neighbours are worse."""
        while True:
            around = [run, replace(run, lr=run.lr / 2), replace(run, lr=run.lr * 2)]
            losses = self.losses(*around)
            best = around[losses.index(min(losses))]
            if best == run:
                return run
            run = best

    def _save(self) -> None:
        lines = [f"  {json.dumps(name)}: {json.dumps(asdict(one))}" for name, one in sorted(self._outcomes.items())]
        self._file.write_text("{\n" + ",\n".join(lines) + "\n}\n")
