"""Supervises a site that has the syncer: its shards and snapshots as well as its learners."""

from __future__ import annotations

import time
from pathlib import Path

from diloco._errors import counted
from diloco._launcher.clusters.placement import Placement
from diloco._launcher.core.restarts import Restarts
from diloco._launcher.node.island import describe_end
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.child import Child, State
from diloco._launcher.shell.display import Display
from diloco._launcher.shell.line import connected
from diloco._launcher.shell.shards import Shards
from diloco._launcher.shell.supervisor import Supervisor
from diloco._launcher.state.rescue import move_off_full_disk
from diloco._launcher.state.snapshots import Snapshots
from diloco._shards import Status

_LAST_ROUNDS_S = 3.0  # without a merge for this long, and some round times, the rest cannot be merged


class SyncerSupervisor(Supervisor):
    def __init__(
        self,
        options: LaunchOptions,
        placement: Placement,
        shards: Shards,
        learners: list[Child],
        status: Status,
        display: Display,
        signals: list[int],
        spare_places: list[Path],
    ) -> None:
        super().__init__(options, placement, shards, learners, status, display, signals)
        self._shards, self._spare_places = shards, spare_places
        self._fragments: dict[int, Status] = {}  # as last seen with weights
        self._restarts |= {child.name: Restarts(options.max_restarts) for child in shards.children}
        self._snapshots = Snapshots(options, shards.arguments, display.say)

    @property
    def last_status(self) -> Status:
        """With the versions that a shard had before it was lost."""
        return self.status | {"fragments": list(self._fragments.values())}

    def run(self) -> None:
        super().run()
        self._snapshots.cancel()
        self._wait_for_last_rounds()

    def _note_status(self) -> None:
        self._fragments |= {one["index"]: one for one in self.status["fragments"] if any(one["version"])}
        self.merged = self.merged or self.status["rounds_merged"] > 0
        for child, shard in zip(self._shards.children, self.status.get("shards", [self.status]), strict=False):
            if child.state is State.RUNNING:
                self._restarts[child.name].note(shard.get("rounds_merged", 0), time.monotonic())

    def _tend(self, answered: bool) -> None:
        self._tend_shards()
        for child in self._shards.children:
            for text in self._notices.warnings(child.name, child.new_lines(), time.monotonic()):
                self._display.say(text)
        if self._stopping or self.spent or self._over():
            self._snapshots.cancel()
        elif answered:
            self._snapshots.tend(self.status)

    def _syncer_runs(self) -> bool:
        return all(child.active for child in self._shards.children)

    def _give_up(self, child: Child) -> None:
        left = sum(one.state is not State.FAILED for one in self._learners.values())
        if left < self.status["quorum"]:
            remain, quorum = counted(left, "learner remains", "learners remain"), self.status["quorum"]
            self._fail(f"{child.name} has no restart left; {remain}, and min_quorum is {quorum}", child)
            self._stop("stopping: too few learners are left")

    def _tend_shards(self) -> None:
        for index, child in enumerate(self._shards.children):
            if child.state is State.RUNNING and (code := child.returncode) is not None:
                if self._stopping:
                    child.state = State.STOPPED
                elif not self._restart(child, describe_end(code)):
                    self._fail(f"{child.name} has no restart left", child)
                    self._stop("stopping: the syncer is lost")
                elif moved := move_off_full_disk(self._options, self._shards, index, self._spare_places):
                    self._display.say(moved)
            child.restart_if_due()

    def _wait_for_last_rounds(self) -> None:
        """What the learners have delivered is merged only after they have left. Others may keep sending."""
        merged, since = -1, 0.0
        enough = self.status["rounds_merged"] + 2 * len(self.status["fragments"])
        deadline = time.monotonic() + self._options.save_s / 2
        while len(self._signals) < 2 and self._ask() and self.status["ledger"]["in_flight"] > 0:
            timings = self.status["timings"]
            if connected(self.status) and (merged >= enough or time.monotonic() > deadline):
                return
            if self.status["rounds_merged"] != merged:
                merged, since = self.status["rounds_merged"], time.monotonic()
            elif time.monotonic() - since > _LAST_ROUNDS_S + 3 * (timings["merge_s_per_sync"] or 0):
                return
            time.sleep(self._poll_s / 5)
