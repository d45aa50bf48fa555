"""Which learner has which role, and how the learners of a script end together."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from diloco._base import run_state
from diloco._base.config import key_files, launched
from diloco._base.launch import this_launch
from diloco._base.patience import RECOVERY_S
from diloco._C_light import DatasetState
from diloco._checkpoint.released import without_origin
from diloco._checkpoint.run_directory import RunDirectory
from diloco._loop.handle import LearnerHandle


def site_directory() -> RunDirectory:
    """Returns the directory that has the folders of this site's learners. Without the launcher, none can be written."""
    own = this_launch().learner_dir
    return RunDirectory(Path(own).parents[1] if own else Path(os.devnull))


def mark_unfinished() -> None:
    """Tells a later launch that the site's first learner must run its script, even if nothing is left to train."""
    with suppress(OSError):
        site_directory().script_results.mkdir(exist_ok=True)
        site_directory().unfinished_script.touch()


def mark_finished() -> None:
    site_directory().mark_finished()


def data_of_run() -> tuple[DatasetState, ...]:
    """Asks the syncer for its records of datasets. It needs no learner, but only knows DILOCO_SYNCER."""
    if not this_launch().syncer:
        return ()
    syncer, keys = this_launch().syncer, key_files(None, None)
    return run_state.ask(syncer, RECOVERY_S, keys, need_all=True, in_detail=True).first.datasets


def leads_site() -> bool:
    """Returns whether this is the site's owner, which never changes in a process. One without a launcher is."""
    launch = this_launch()
    return launch.is_owner or not launch.learner_dir


def leads_run() -> bool:
    """Returns whether this is the first learner of the first site, which finishes last."""
    return launched() and leads_site() and not this_launch().is_joined


def is_next_in_line(learner: LearnerHandle) -> bool:
    """Returns whether all earlier learners of the site are away without having finished."""
    stem, _, index = learner.learner_id.rpartition("-")
    earlier = {f"{stem}-{one}" for one in range(int(index))}
    with suppress(OSError, ValueError):
        return not any(
            one.connected or one.delivered for one in learner.run_state().learners.values() if one.id in earlier
        )
    return False


def last_metrics(learner: LearnerHandle) -> dict[str, float]:
    """Returns the last value that any learner has reported for each metric. All ranks call it together."""

    def ask() -> dict[str, float]:
        with suppress(OSError, ValueError):
            return {name: float(value) for name, value in learner.run_state(in_detail=True).details.metrics}
        return {}

    return learner.ranks.of_leader(ask)


class EarlyStop:
    """Passes one script's decision to stop on to all learners. Heartbeats carry it through every shard.

    Of a site's connected learners, only the first decides. Each evaluates at a slightly different moment, so the first
    of many to lose its patience would do so sooner than the script alone. The decision holds for the same `plan` until
    the script has run to its end, so that a script which fails after its stop does not train on when it is repeated.

    Attributes:
        decides: Whether this learner's script may end the run.
        is_repeat: Whether the site had decided before this process began.
        is_wished: Whether rank 0 alone has found a reason to stop, which look() then passes on to the other ranks.
    """

    def __init__(self, learner: LearnerHandle, plan: str) -> None:
        self._learner = learner
        self.is_due, self.is_wished, self.decides = False, False, leads_site()
        self.look()
        self._plan, self._file = plan, site_directory().unfinished_script
        self.is_repeat = self._learner.ranks.of_leader(self._is_recorded)
        if self.is_repeat:
            self.announce()

    def is_ours_to_decide(self) -> bool:
        """Returns whether this learner's script may end the run. All ranks call it together."""
        self.decides = self.decides or self._learner.ranks.of_leader(lambda: is_next_in_line(self._learner))
        return self.decides

    def intend(self) -> None:
        """Makes sure that a restart of this learner announces the stop, which it is going to delay."""
        self._record(self._plan + self._learner.learner_id)

    def announce(self) -> None:
        self.is_due = True
        if self.is_ours_to_decide():
            self._learner.stop_early()
            self._record(self._plan)

    def look(self) -> None:
        """Updates `is_due` without waiting for the syncer. All ranks call it together."""
        self.is_due = self.is_due or self._learner.ranks.of_leader(
            lambda: self.is_wished or self._learner.has_stopped_early()
        )

    def _record(self, text: str) -> None:
        with suppress(OSError), self._file.open("r+") as file:
            file.write(text)
            file.truncate()

    def _is_recorded(self) -> bool:
        with suppress(OSError, ValueError):
            return without_origin(self._file.read_text()) in (self._plan, self._plan + self._learner.learner_id)
        return False
