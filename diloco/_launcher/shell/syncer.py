"""What the shell does only at the first site: for the syncer's shards, its state directory and its logs."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial

import diloco
from diloco._base.display.status import LearnerRow
from diloco._base.errors import coded
from diloco._base.shard_status import Status
from diloco._checkpoint.links import target_of
from diloco._checkpoint.snapshot import taken_at
from diloco._launcher.clusters.placement import Placement
from diloco._launcher.core.context import Phase
from diloco._launcher.core.events import Ending, FoundOnDisk, Gpu, Observation, Outcome, Silence, WriteModel
from diloco._launcher.core.view import View
from diloco._launcher.hosting.first_site_shell import FirstSiteShell
from diloco._launcher.hosting.moving import is_marked, marked
from diloco._launcher.node.strays import no_process_left
from diloco._launcher.options import LaunchOptions, learner_name
from diloco._launcher.shell import texts
from diloco._launcher.shell.gpus import survey_gpus
from diloco._launcher.shell.shards import ShardProcesses, event_log
from diloco._launcher.shell.snapshots import Snapshots
from diloco._launcher.shell.summary import Summary, of_first_site
from diloco._launcher.sites.admission import invited_sites, record_address
from diloco._launcher.sites.keys import allow_list_of
from diloco._launcher.sites.provision import provide_keys
from diloco._launcher.state.changes import changed_settings, changed_shares, settings_at_last
from diloco._launcher.state.event_logs import EventLog, maintained
from diloco._launcher.state.going_back import (
    clear_untrained,
    forget_if_untrained,
    go_back,
    restore_rescued,
    wanted_snapshot,
)
from diloco._launcher.state.model import stored_weights, write_model
from diloco._launcher.state.model_folder import expect_extra_files
from diloco._launcher.state.presence import read_record
from diloco._launcher.state.rescue import SparePlaces
from diloco._launcher.state.roles import take_over_state, with_run_settings
from diloco._launcher.state.timeline_files import enter_timeline


class LaunchedSyncer:
    """Carries out the machine's actions on the syncer's processes and the run's state directory."""

    shards: ShardProcesses  # from open() on
    hosting: FirstSiteShell  # likewise
    snapshots: Snapshots  # from begin() on

    def __init__(
        self, options: LaunchOptions, placement: Placement, found: FoundOnDisk, say: Callable[[str], None]
    ) -> None:
        self._placement, self._say, self._found = placement, say, found
        self._options = options if self._found.joined_state else with_run_settings(options)
        self._places = SparePlaces(options, lasting_host=not placement.in_pod)
        self._logs = [EventLog(event_log(options, index)) for index in range(options.shards)]
        self._settings_before = settings_at_last("merge", options)
        self._served: list[str] = read_record(options.directory.result_file).get("sites_with_model", [])
        self._invited: list[str] = []
        self._gpus: list[Gpu] = []
        self._awaits_weights = self._allows_hosts = False
        self._undo, self._running = ExitStack(), ExitStack()
        self._about_the_state: list[str] = []
        self._about_the_model: list[str] | None = None

    def close(self) -> None:
        """Stops the shards. If the launch has not begun, all files return to their places."""
        with self._undo:
            self._running.close()

    def add_to(self, seen: Observation, phase: Phase, *, shards_move: bool) -> Observation:
        """Completes an observation with what only the first site can see, such as the stored weights."""
        if self._allows_hosts:
            seen = self.hosting.add_to(seen, self.shards.timeline.name, shards_move=shards_move)
            seen = seen._replace(marked=self.hosting.marked() if phase is Phase.STARTING else ())
        if self._options.listen:
            with suppress(OSError):
                sites = invited_sites((self._placement.allow_list or self._options.keys / "allowed").parent)
                self._invited = [site for site in sites if site != self._options.site]  # a pod has only the list
        only_downloads = isinstance(seen.answer, View) and seen.answer.only_downloads
        if phase is not Phase.TRAINING or seen.ended or shards_move or only_downloads:
            with suppress(OSError, ValueError):
                seen = seen._replace(stored=stored_weights(self._options)[1])
        if self._awaits_weights and isinstance(seen.answer, View) and seen.answer.has_weights:
            with suppress(OSError):
                self._awaits_weights = enter_timeline(self._options).awaits_weights
        if phase is Phase.STARTING and (taken := self._options.directory.taken()):
            with suppress(OSError):
                seen = seen._replace(snapshot_age_s=max(0.0, time.time() - taken_at(taken[-1])))
        with suppress(OSError):
            drafts = self._options.directory.received.glob("part-form*")
            seen = seen._replace(uploaded=sum(draft.stat().st_size for draft in drafts))
        displaced = bool(self._places.moved)
        return seen._replace(invited=self._invited, served=self._served, displaced=displaced, gpus=self._gpus)

    @property
    def settings(self) -> dict[str, str]:
        return self._options.settings

    def survey_gpus(self) -> None:
        """A pod may see GPUs that the cluster has given to others, and shards on other hosts do not see these."""
        if not (self._placement.in_pod or self._placement.shard_hosts):
            self._gpus = survey_gpus()

    def take_over(self) -> None:
        take_over_state(self._options, self._say)
        self._options = with_run_settings(self._options)

    def go_back(self) -> None:
        if wanted := wanted_snapshot(self._options):
            self._about_the_state += go_back(self._options, wanted, self._undo)

    def restore_rescued(self) -> None:
        self._about_the_state += restore_rescued(self._options, self._undo)

    def open(self) -> Generator[None, None, None]:
        """Yields until the shards listen. If it fails or is cancelled, it leaves none of them running."""
        with no_process_left(only_after_error=True):
            placement = self._placement
            if not placement.in_pod:
                provide_keys(self._options, self._say)
                placement = replace(placement, allow_list=allow_list_of(placement.keys))
            for folder in self._options.state_folders:
                marked(folder)  # A damaged mark is refused before any host hears from this launch.
            self._about_the_state += clear_untrained(self._options, self._undo)
            expect_extra_files(self._options, in_pod=self._placement.in_pod)
            self.shards = ShardProcesses(self._options, placement)
            yield from self.shards.start()
            if self._options.listen and not self._placement.in_pod:
                record_address(self._options.keys, self.shards.public_address)
        self.hosting = FirstSiteShell(self._options)
        self._running.callback(self.hosting.close)
        self._running.callback(self.shards.stop)
        self._allows_hosts = bool(self._options.listen) and self._options.shards > 1 and not self._placement.in_pod
        self._awaits_weights = self.shards.timeline.awaits_weights
        if not self._options.model.exists():  # the run has gone back, or that model is of other weights
            self._served = []

    def begin(self, view: View, trains: bool) -> list[str]:
        """Makes the changes to the run's directory final, and returns the lines that open the launch's output."""
        options = self._options
        self._undo.pop_all()
        self._running.enter_context(maintained(self._logs))
        self.snapshots = Snapshots(options, self.shards.client.arguments, self._say)
        if options.from_snapshot is not None and not self._found.wants_snapshot:
            self._about_the_state.append(
                f"The run has gone back to {options.from_snapshot} already, so it continues. To go back to it once "
                f"more, remove {options.directory.origin_file} and launch again."
            )
        changed = [*changed_settings(options, self._settings_before if view.tokens else {})]
        if not isinstance(run := self.shards.client.in_detail(), Silence):
            changed += changed_shares(options, run)
        opening = texts.opening(options, self._placement, self.shards, view.tokens, trains, changed)
        return [*self._about_the_state, *opening]

    def prepare(self, name: str) -> None:
        """Moves a shard that cannot write its state to another disk, before its process is started."""
        names = self._options.shard_names
        if name not in names or is_marked(self._options.state_folders[names.index(name)]):
            return
        if place := self._places.move_shard(names.index(name)):
            self.shards.move(names.index(name), place)
            text = f"Error: {name} cannot write to {self._options.state}, and stores its weights in {place} until this"
            self._say(coded("state-moved", f"{text} launch ends. Make room, stop the run, and launch it again."))

    def rescue(self) -> Ending:
        client, own = self.shards.client, learner_name("*", self._options.site)
        if not (
            faults := self._places.rescue(partial(diloco.snapshot, client.address, learners=own, **client.key_files))
        ):
            return Ending(Outcome.FINISHED)
        return Ending(
            Outcome.FAILED,
            f"Error: the newest weights cannot be stored anywhere ({'; '.join(faults)}). The syncer keeps them and "
            f"waits until you make room for {self._options.state}. `diloco export {shlex.join(client.arguments)} FILE` "
            "copies them to another disk, and pressing Ctrl-C twice gives them up.",
        )

    def write_model(self, wanted: WriteModel, tell: bool) -> Ending:
        self._undo.pop_all()
        self._about_the_model, faults = write_model(self._options, wanted, self._places)
        if wanted.current and wanted.rescued and target_of(self._options.directory.rescued):
            self._undo.callback(self._places.drop_moved)
        if tell and not faults:
            self._say("The model is saved, and the launcher waits until the scripts have ended.")
        return Ending(Outcome.FAILED if faults else Outcome.FINISHED, "\n".join(faults))

    def forget(self, timeline: bool) -> None:
        self.close()
        directory = self._options.directory
        forgotten = forget_if_untrained(self._options, [] if timeline else [directory.timeline_file])
        if forgotten and timeline and not self._awaits_weights:
            directory.remembered_timeline.unlink(missing_ok=True)

    def summary(self, first: Status, last: Status, rows: list[LearnerRow], seconds: float) -> Summary:
        self._running.close()
        if self._about_the_model is None:
            return Summary()
        # Pods and the learners of other sites outlive the syncer of an earlier launch.
        outlived = bool(self._placement.in_pod or self._options.listen) and first["run_tokens"]
        restarted = any(child.starts > 1 for child in self.shards.children)
        summary = of_first_site(first, last, rows, seconds, self._logs if outlived or restarted else None)
        summary.attention += self._about_the_model[:-1]
        summary.details += self._about_the_model[-1:]
        return summary
