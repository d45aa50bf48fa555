"""Runs the units of the tables, one seed of one setting each, in worker processes. Equal units are run once."""

from __future__ import annotations

import multiprocessing
import os
import signal
import threading
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from contextlib import contextmanager
from dataclasses import dataclass

import torch

from diloco._base.display.command import ProgressLine
from diloco._lab.evidence.table import EvidenceTable, Results, Runnable
from diloco._lab.evidence.train import Config, Result


@dataclass(frozen=True)
class Unit:
    config: Runnable
    seed: int

    @property
    def cost(self) -> float:
        """A guess of the run's length, for the order and the estimate."""
        if not isinstance(self.config, Config):
            return 1000.0
        return float(self.config.steps * len(self.config.speeds))


def seeds_of(table: EvidenceTable, seeds: int) -> int:
    return min(seeds, table.seeds) if table.seeds else seeds


def units_of(tables: Iterable[EvidenceTable], seeds: int) -> list[Unit]:
    """Lists the runs by length and seed. Long ones come first, so that no worker is left alone at the end."""
    units = {Unit(row.config, s): None for table in tables for row in table.rows for s in range(seeds_of(table, seeds))}
    return sorted(units, key=lambda unit: (-unit.cost, unit.seed))


def run_unit(unit: Unit) -> tuple[Unit, Result]:
    """Runs a unit on one thread, which is as fast for this model and gives equal numbers on any number of cores."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        return unit, unit.config.run(unit.seed)
    except Exception as error:
        raise RuntimeError(f"{type(error).__name__}: {error}; in seed {unit.seed} of {unit.config}") from error
    finally:
        torch.set_num_threads(threads)


def _start_worker() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent hears it and ends the pool
    threading.Thread(target=_end_with_parent, daemon=True).start()


def _end_with_parent() -> None:
    """Ends this worker with its parent, so that none trains on after a kill."""
    parent = multiprocessing.parent_process()
    if parent is not None:
        parent.join()
    os._exit(1)


@contextmanager
def _in_order(units: Sequence[Unit], workers: int) -> Iterator[Iterable[tuple[Unit, Result]]]:
    """Yields the results as they come, of this process alone or of `workers` others."""
    if workers == 1 or len(units) < 2:
        yield map(run_unit, units)
        return
    # Not forked: torch's threads do not survive that.
    context = multiprocessing.get_context("spawn")
    pool = ProcessPoolExecutor(min(workers, len(units)), mp_context=context, initializer=_start_worker)
    try:
        yield (done.result() for done in as_completed([pool.submit(run_unit, unit) for unit in units]))
    finally:
        pool.shutdown(cancel_futures=True)  # after an error or Ctrl-C only what is running is waited for


def run_units(units: Sequence[Unit], workers: int) -> dict[Unit, Result]:
    """Runs all units, and says every 10 s how far it is and how long the rest will take."""
    results: dict[Unit, Result] = {}
    progress = ProgressLine(sum(unit.cost for unit in units))
    done = 0.0
    with _in_order(units, workers) as finished:
        for unit, result in finished:
            results[unit] = result
            done += unit.cost
            progress.at(done, f"{len(results)} of {len(units)} runs")
    return results


def results_of(table: EvidenceTable, results: dict[Unit, Result], seeds: int) -> Results:
    """Returns a table's results by row."""
    count = seeds_of(table, seeds)
    return {row.name: [results[Unit(row.config, seed)] for seed in range(count)] for row in table.rows}
