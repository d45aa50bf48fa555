"""The processes of a site's learners, and the reports in which they tell how they have ended."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from diloco._checkpoint.atomic import replace_text
from diloco._checkpoint.run_directory import RunDirectory
from diloco._launcher.clusters.placement import Placement, island_command, variables_of_learner
from diloco._launcher.core.events import Ending, Owner, Silence, ending_of
from diloco._launcher.core.view import View
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.child import Child
from diloco._launcher.sites.private import secrets_of
from diloco._launcher.state.endings import NEVER_AGAIN, Reports, task_of
from diloco._launcher.state.results import unpublished
from diloco._launcher.state.site_copy import learners_directory


class Islands:
    def __init__(self, options: LaunchOptions, placement: Placement) -> None:
        self._options, self._placement = options, placement
        self._slots = dict(zip(options.names, placement.slots, strict=False))
        self._reports = {name: Reports(options.directory, name, options.nodes) for name in self._slots}
        self._returncodes: dict[str, int | None] = {}  # of those that this launch has started
        self._task = self._syncer = ""
        self._children: dict[str, Child] = {}

    def children(self, syncer: str, settings: Iterable[str]) -> dict[str, Child]:
        options, self._syncer = self._options, syncer
        # A learner whose variables disagree with the syncer's settings would be refused.
        replaced = {f"DILOCO_{name.upper()}" for name in settings}
        inherited = {name: value for name, value in os.environ.items() if name not in replaced}
        patient = options.patient and not self._placement.on_cluster
        for index, (name, slot) in enumerate(self._slots.items()):
            variables = inherited | slot.variables | self._variables(index, Owner())
            command = [*slot.prefix, *island_command(sys.executable, options, patient=patient)]
            self._children[name] = Child(name, command, variables, options.log(name))
        return self._children

    def appoint(self, owner: Owner) -> None:
        """Names the owner to the processes that start from now on, and to later launches."""
        for index, child in enumerate(self._children.values()):
            child.environment = {**child.environment, **self._variables(index, owner)}
        with suppress(OSError):
            self._options.directory.script_results.mkdir(exist_ok=True)
            replace_text(self._options.directory.owner_file, f"{owner.place} {owner.handovers}\n")

    def _variables(self, index: int, owner: Owner) -> dict[str, str]:
        keys, out = secrets_of(self._placement.keys), Path(self._options.out).absolute()
        return variables_of_learner(self._options, index, self._syncer, keys, out, owner=owner)

    @property
    def directory(self) -> RunDirectory:
        """The directory that the learners are given."""
        return RunDirectory(learners_directory(self._options.directory))

    def prepare(self, name: str) -> None:
        """Clears a learner's reports before its process is started."""
        if name in self._reports:
            self._reports[name].reset()
            self._returncodes[name] = None

    def ending(self, name: str, returncode: int) -> Ending:
        """Returns how a process has ended. For a learner, its reports count before its exit status."""
        if name not in self._reports:
            return ending_of(returncode)
        self._returncodes[name] = returncode
        return self._reports[name].ending(returncode)._replace(unpublished=unpublished(self._options.directory, name))

    def finished(self, answer: View | Silence) -> set[str]:
        """Returns the learners that have finished. An earlier launch's report counts only for the same task."""
        if isinstance(answer, View) and not self._task:
            self._task = task_of(self._options.program, answer)
        found = {name for name, code in self._returncodes.items() if code == NEVER_AGAIN}
        for name, reports in self._reports.items():
            has_run = name in self._returncodes
            if any(one.finished for one in reports.read()) if has_run else reports.has_finished(self._task):
                found.add(name)
        return found

    def activity(self) -> dict[str, float]:
        return {name: reports.touched_at() for name, reports in self._reports.items()}

    def forget(self) -> None:
        shutil.rmtree(self._options.directory.endings, ignore_errors=True)
