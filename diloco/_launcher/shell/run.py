"""The loop of a launch: it observes, lets the machine decide, and carries the actions out."""

from __future__ import annotations

import signal
import time
from contextlib import ExitStack, closing, nullcontext, suppress
from pathlib import Path

from diloco._base.display.command import CommandError
from diloco._base.display.metrics import nearest_text
from diloco._base.display.status import Display, progress_of, unit_of
from diloco._base.display.terminal import MARK
from diloco._base.errors import coded, without_api_advice
from diloco._base.shard_status import Status
from diloco._launcher.clusters.placement import Placement
from diloco._launcher.core import events
from diloco._launcher.core.accounts import Gain
from diloco._launcher.core.context import Phase
from diloco._launcher.core.events import Action, Ending, Observation, Outcome, Say, Silence
from diloco._launcher.core.machine import Machine
from diloco._launcher.core.view import QUIET_S, REUSE_S, View
from diloco._launcher.hosting import lost_shard
from diloco._launcher.hosting.host_shell import HostShell
from diloco._launcher.node.strays import no_process_left
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell import gain, summary, texts
from diloco._launcher.shell.child import Child, module_child
from diloco._launcher.shell.display import rows_of
from diloco._launcher.shell.interval import IntervalNotice
from diloco._launcher.shell.islands import Islands
from diloco._launcher.shell.kernels import missing_kernels
from diloco._launcher.shell.notices import Notices, of_script
from diloco._launcher.shell.rotation import rotate
from diloco._launcher.shell.signals import counted_signals
from diloco._launcher.shell.status_feed import StatusFeed
from diloco._launcher.shell.syncer import LaunchedSyncer
from diloco._launcher.shell.tasks import Task, Tasks, in_thread
from diloco._launcher.shell.waits import DeadlineCheck, Waits
from diloco._launcher.sites.client import SyncerClient
from diloco._launcher.sites.follower import FollowingClient
from diloco._launcher.sites.private import secrets_of
from diloco._launcher.state import presence, results, room, site_copy
from diloco._launcher.state.earlier import EarlierModels, keep_foreign_result, publish_page, withdraw_page
from diloco._launcher.state.file_system import check_file_system
from diloco._launcher.state.model_folder import write_folder
from diloco._launcher.state.roles import check_role, step_down, survey
from diloco._launcher.state.writes import last_write

_POLL_S, _FAR_POLL_S, _ENDING_POLL_S = 0.25, 0.5, 0.05
_LONGEST_POLL_S = QUIET_S / 3
_REUSE_OF_HOSTS_S = {True: 8.0, False: 1.0}  # by whether the run trains; a lease is renewed every ten seconds
_WRITES_MODEL = (events.WriteModel, events.ModelFromCopy, events.LeaveWithCopy)


def run(options: LaunchOptions, placement: Placement) -> int:
    """Runs a launch to its end. Returns 0, or 128 plus the signal that stopped it. A failure raises CommandError."""
    options.make_directory()
    check_file_system(options.directory.path)
    with (
        presence.alone_in(options.directory, options.stop_s),
        counted_signals(options.directory.sigterm_file, by_scheduler=placement.signals_all) as signals,
        no_process_left(),
        ExitStack() as stack,
    ):
        display = stack.enter_context(closing(Display(mark=MARK)))
        if warning := missing_kernels(options, placement):
            display.say(warning)
        check_role(options)
        keep_foreign_result(options.directory, display.say)
        withdraw_page(options.directory)
        stack.callback(publish_page, options.directory)
        found = survey(options)
        syncer = (
            None
            if options.join
            else stack.enter_context(closing(LaunchedSyncer(options, placement, found, display.say)))
        )
        options.directory.result_file.unlink(missing_ok=True)
        return _Shell(options, placement, syncer, display, signals).run(found)


class _Shell:
    def __init__(
        self,
        options: LaunchOptions,
        placement: Placement,
        syncer: LaunchedSyncer | None,
        display: Display,
        signals: list[int],
    ) -> None:
        self._options, self._placement, self._syncer = options, placement, syncer
        self._display, self._signals, self._notices = display, signals, Notices()
        self._machine, self._islands = Machine(options, placement.in_pod), Islands(options, placement)
        self._children: dict[str, Child] = {}
        self._interval = IntervalNotice()
        self._kept_texts: dict[Say, str] = {}  # failure messages with the log that they quote, from before a restart
        self._client: SyncerClient | None = None
        self._hosted: HostShell | None = None  # at a joined site
        self._first: Status = {}  # the first status since the launch began
        self._feed, self._view = StatusFeed(), View()
        self._first_tokens = 0
        self._trains: bool | None = None  # until the launch has begun
        self._has_checked_room = False
        self._kept, self._about_the_copy = site_copy.kept_steps(options.directory), ""
        self._earlier_model, self._how_to_load = _identity(options.model), ""
        self._tasks, self._models = Tasks(), EarlierModels(options, display.say)
        self._waits, self._deadline = Waits(options, display.say), DeadlineCheck(options, placement.on_cluster)
        self._began, self._working_directory = time.monotonic(), str(Path.cwd())

    def run(self, found: events.FoundOnDisk) -> int:
        options = self._options
        if options.join:
            key_file = secrets_of(self._placement.keys) / "learner.secret"
            client = self._connect(FollowingClient(options.join, key_file, options.proxy, options.directory))
            words = ["diloco._launcher.state.fetch", options.out, client.address, str(key_file)]
            self._hosted = HostShell(options, self._placement, client)
            self._children[events.FETCH] = module_child(events.FETCH, words, options)
        with closing(self._waits), closing(self._tasks), closing(self._hosted) if self._hosted else nullcontext():
            while True:
                before, seen = self._machine.phase, self._observe()._replace(found=found)
                for action in self._machine.handle(seen, time.monotonic() - self._began):
                    if isinstance(action, events.Exit):
                        return self._conclude(action)
                    self._carry_out(action)
                self._show(seen, before)
                if self._machine.phase is before:
                    ends = before in (Phase.STARTING, Phase.FINALISING, Phase.SAVING, Phase.CLOSING)
                    is_brief = (ends and self._syncer) or before is Phase.EXPORTING
                    time.sleep(_ENDING_POLL_S if is_brief else _POLL_S if self._syncer else _FAR_POLL_S)
                    self._spare_the_links()

    def _spare_the_links(self) -> None:
        """Waits longer in a run with many sites, unless something happens at this one."""
        if self._client and not self._machine.moves_shards:
            until = time.monotonic() + min(_LONGEST_POLL_S, self._client.poller.pause_s) - _FAR_POLL_S
            while time.monotonic() < until and not self._has_news():
                time.sleep(_POLL_S)

    def _has_news(self) -> bool:
        has_ended = any(child.has_untaken_end for child in self._children.values())
        is_asked = self._machine.phase is Phase.TRAINING and (self._signals or self._options.directory.stop_asked())
        return bool(has_ended or is_asked or self._tasks.has_results)

    def _connect(self, client: SyncerClient) -> SyncerClient:
        self._client = client
        presence.announce(self._options.directory, client.address, **client.key_files)
        return client

    def _observe(self) -> Observation:
        done = self._tasks.poll()
        codes = {name: code for name, child in self._children.items() if (code := child.take_end()) is not None}
        if codes and not self._signals and self._placement.preempted():
            self._display.say("The job is being preempted.")
            self._signals.append(signal.SIGTERM)
        if events.FETCH in codes or any(isinstance(action, _WRITES_MODEL) for action in done):
            self._models.after_write()
        seen = Observation({name: self._islands.ending(name, code) for name, code in codes.items()}, results=done)
        if self._client and self._machine.phase not in (Phase.CLOSING, Phase.EXPORTING):
            seen = seen._replace(answer=self._ask(self._client))
        finished, asked = self._islands.finished(seen.answer), self._options.directory.stop_asked()
        seen = seen._replace(finished=finished, signals=tuple(self._signals), stop_asked=asked, kept=self._kept)
        seen = seen._replace(unfinished_script=self._islands.directory.unfinished_script.exists())
        model, activity = _identity(self._options.model), self._islands.activity()
        if self._options.join and isinstance(seen.answer, View) and seen.answer.final:
            activity[events.FETCH] = last_write(self._options.directory)
        seen = seen._replace(new_model=None if model == self._earlier_model else model, activity=activity)
        if self._syncer:
            return self._syncer.add_to(seen, self._machine.phase, shards_move=self._machine.moves_shards)
        return self._hosted.add_to(seen) if self._hosted else seen

    def _ask(self, client: SyncerClient) -> View | Silence:
        """Asks for the run's state, and keeps the record for a take-over and the shown status in step with it."""
        phase = self._machine.phase
        view = client.view(REUSE_S if self._options.join else _REUSE_OF_HOSTS_S[phase is Phase.TRAINING])
        if isinstance(view, Silence):
            return view
        if isinstance(client, FollowingClient):
            client.keep_record()
        processes = [(child.starts, child.returncode) for child in self._children.values()]
        is_final = view.final or (phase is not Phase.TRAINING and not self._options.join)
        own_news = phase, processes, is_final and (view.tokens, view.versions)  # The summary needs the last counts.
        self._feed.follow(client, view, own_news, is_shown=phase is Phase.TRAINING and self._display.is_due)
        if self._trains is not None:
            self._first = self._first or self._feed.status
        self._view = view
        return view

    def _carry_out(self, action: Action) -> None:
        syncer, tasks, say = self._syncer, self._tasks, self._display.say
        if isinstance(action, _WRITES_MODEL) or action == events.Start(events.FETCH):
            self._models.before_write()
        match action:
            case Say():
                say(self._text(action))
            case events.Begin(trains):
                self._begin(trains)
            case events.Start(name):
                self._kept_texts |= {one: self._text(one) for one in self._machine.failures if one.log_of == name}
                self._islands.prepare(name)
                if owner := syncer or self._hosted:
                    owner.prepare(name)
                self._children[name].start()
            case events.Appoint(appointed):
                self._islands.appoint(appointed)
            case events.MarkFinished():
                self._islands.directory.mark_finished()
            case events.Terminate(name):
                learner = self._machine.learners.processes.get(name)
                if not (learner and learner.progress and self._placement.terminate(name)):
                    self._children[name].terminate()
            case events.Kill(name):
                self._children[name].kill()
            case events.Command() if self._client:
                obeyed = self._client.command(action, self._machine.drain_s)
                tasks.report(action, Ending(Outcome.FINISHED if obeyed else Outcome.FAILED))
            case events.Send(message) if self._client:
                tasks.report(action, Ending(Outcome.FINISHED if self._client.send(message) else Outcome.FAILED))
            case events.Cancel(other):
                tasks.cancel(other)
            case events.StepDown():
                tasks.run(action, lambda: say(step_down(self._options)))
            case events.ModelFromCopy():
                self._about_the_copy = site_copy.write_model(self._options, say)
                tasks.report(action, Ending(Outcome.FINISHED))
            case events.LeaveWithCopy(steps):
                tasks.start(action, in_thread(lambda: site_copy.leave_with_copy(self._options, steps, say)))
            case events.WriteFolder():
                tasks.start(action, in_thread(self._write_folder))
            case _ if syncer:
                self._carry_out_at_first_site(action, syncer)
            case _ if self._hosted:
                self._carry_out_at_host(action, self._hosted)

    def _carry_out_at_host(self, action: Action, hosted: HostShell) -> None:
        match action:
            case events.CopyShard(assignment):
                self._tasks.start(action, hosted.copy(assignment))
            case events.SetRole(_, role):
                child = hosted.child(role)
                self._children[child.name] = child
            case events.DropShard(assignment):
                hosted.drop(assignment)

    def _carry_out_at_first_site(self, action: Action, syncer: LaunchedSyncer) -> None:
        tasks = self._tasks
        match action:
            case events.TakeOver():
                tasks.start(action, in_thread(syncer.take_over))
            case events.GoBack():
                tasks.start(action, in_thread(syncer.go_back))
            case events.RestoreRescued():
                tasks.start(action, in_thread(syncer.restore_rescued))
            case events.Open():
                tasks.start(action, self._open(syncer))
            case events.AnnounceSnapshots():
                tasks.run(action, lambda: syncer.snapshots.announce(self._view))
            case events.TakeSnapshot():
                tasks.start(action, syncer.snapshots.take(lambda: self._view, self._metrics_at))
            case events.Rescue():
                tasks.report(action, syncer.rescue())
            case events.WriteModel():
                tasks.report(action, syncer.write_model(action, tell=self._machine.learners.running))
            case events.Forget(timeline):
                syncer.forget(timeline)
            case events.SetRole(shard, role):
                syncer.shards.assign(shard, role)
            case events.SurveyGpus():
                tasks.start(action, in_thread(syncer.survey_gpus))
            case events.Mark(assignment):
                tasks.run(action, lambda: syncer.hosting.mark(assignment))
            case events.Unmark(assignment):
                tasks.run(action, lambda: syncer.hosting.unmark(assignment))
            case events.GrantLease(lease):
                syncer.shards.client.grant(lease)
            case events.CopyLog(assignment, address):
                tasks.start(action, syncer.hosting.copy_log(assignment, address))
            case events.FetchShard(assignment, address):
                tasks.start(action, syncer.hosting.fetch(assignment, address))
            case events.RestoreShard(assignment):
                tasks.start(action, syncer.hosting.restore(assignment))
            case events.ExportCopy():
                self._about_the_copy = lost_shard.export_copy(self._options, self._options.outdated_model)

    def _open(self, syncer: LaunchedSyncer) -> Task:
        yield from syncer.open()
        self._children |= {child.name: child for child in syncer.shards.children}
        self._connect(syncer.shards.client)

    def _metrics_at(self, tokens: int) -> str:
        status = self._client.status() if self._client else {}
        return "" if isinstance(status, Silence) else nearest_text(status, tokens)

    def _write_folder(self) -> None:
        self._how_to_load = ""  # If the write fails, the advice for the earlier folder is void.
        self._how_to_load = write_folder(self._options)

    def _begin(self, trains: bool) -> None:
        options, syncer, self._first, self._trains = self._options, self._syncer, self._feed.status, trains
        address, settings = (syncer.shards.address, syncer.settings) if syncer else (options.join, options.settings)
        self._children |= self._islands.children(address, settings)
        self._first_tokens = self._view.tokens
        lines = syncer.begin(self._view, trains) if syncer else [texts.joining(options, self._placement, trains)]
        with suppress(OSError):
            Path(options.out, "address").write_text(f"{syncer.shards.public_address if syncer else options.join}\n")
        for line in lines:
            self._display.say(line)

    def _with_real_addresses(self, output: str) -> str:
        """Names the syncer in the output of the fetch, which dials the launcher's tunnel."""
        return self._client.tunnel.with_real_addresses(output) if self._client else output

    def _text(self, said: Say) -> str:
        if said in self._kept_texts:
            return self._kept_texts[said]
        text = self._with_real_addresses(without_api_advice(said.text) if self._options.trainer else said.text)
        if not (child := self._children.get(said.log_of)):
            return coded(said.code, text) if said.code else text
        return f"{coded(said.code, text)}. The end of {child.log}:\n{self._with_real_addresses(child.last_output())}"

    def _show(self, seen: Observation, before: Phase) -> None:
        if not self._first:
            self._waits.follow(self._machine.phase, View(), [])
            return
        status, notices, now = self._feed.status, self._notices, time.monotonic()
        view, away = self._view, isinstance(seen.answer, Silence)
        trains = self._machine.phase is Phase.TRAINING and not view.spent
        own = self._options.names if self._options.join else ()
        lines = [*(self._interval.lines(status, now, own) if trains else ()), *notices.storage(view, now)]
        lines += notices.inner_scale(status, own)
        if trains and not self._has_checked_room and view.size:
            self._has_checked_room = True
            lines += room.shortages(self._options, view, on_cluster=self._placement.on_cluster)
        for name, child in self._children.items():
            read = notices.of_learner if name in self._options.names else notices.warnings
            output = child.new_output()
            if name in self._options.names and name == self._machine.learners.owner.name:
                self._display.pass_on(of_script(output))
            lines += read(name, map(self._with_real_addresses, output.replace("\r", "\n").split("\n")), now)
            if ending := seen.ended.get(name):
                has_died = trains and ending.outcome in (Outcome.KILLED, Outcome.FAILED)
                lines += notices.of_ending(name, now, has_died=has_died)
        if trains:
            lines.append(self._deadline.warning(view))
        for line in filter(None, lines):
            self._display.say(line)
        running = [name for name, process in self._machine.learners.processes.items() if process.running]
        self._waits.follow(self._machine.phase, view, running, is_away=away)
        if (self._trains and before in (Phase.TRAINING, Phase.DRAINING)) or self._machine.learners.running:
            rows = rows_of(self._options, status, self._machine.learners)
            is_whole = view.has_weights or (view.has_model and not view.silent)  # Stored weights await the learners.
            states = {row.state for row in rows}
            starts = is_whole and not view.paused and states == {"starting"}
            expects_rounds = view.connected and trains and not starts and not states <= {"finished", "left"}
            waiting = "the syncer does not answer" if away else status["waiting"] if expects_rounds else ""
            if waiting and view.awaits_hosts and not away:
                waiting = f"shard {min(view.silent)} is moving, or its host does not answer"
            if waiting and view.paused and not away:
                waiting = "merging is paused; `diloco ctl DIRECTORY resume` at the first site resumes it"
            self._display.show(progress_of(status), rows, waiting and f"waiting: {waiting}")
        else:
            self._display.close()
        rotate(self._options.log("launch"))

    def _conclude(self, end: events.Exit) -> int:
        """Says how the launch has ended, what needs attention, and where the model is."""
        options, status, say = self._options, self._feed.status, self._display.say
        self._waits.close()
        self._display.close()
        publish_page(options.directory)
        is_repeat = not end.status and self._first_tokens == self._view.tokens
        best = results.best_model(options.directory, is_repeat=is_repeat and options.trainer)
        how_to_load = self._how_to_load if options.model.exists() else ""
        if best and how_to_load:
            how_to_load = f"The run's own model has the last weights, which need not be the best.\n{how_to_load}"
        has_trained_all = end.is_over or end.complete or self._machine.learners.skipped
        was_stopped = bool(end.status or not has_trained_all)
        lines, gained = [], self._machine.accounts.gain()
        if self._first and (status["run_tokens"] or status["trained"]):
            saved = [results.saved_folders(options.directory), best]
            lines += [*self._summary(end, gained, [*saved, how_to_load], was_stopped=was_stopped), *saved]
        if end.has_model and not end.status and (end.is_over or end.complete):
            room.drop_older_weights(options, self._view)
        lines.append(self._about_the_copy)
        if without := [site for site, has_it in end.sites.items() if not has_it]:
            lines.append(summary.without_model(options, without, may_train=bool(end.status) and not end.is_over))
        has_failed_later = any(failure.code == "failed-after-training" for failure in end.failures)
        self._models.conclude(is_finished=has_trained_all or has_failed_later)
        keep_foreign_result(options.directory, say)
        presence.write_record(
            options.directory.result_file,
            status=end.status,
            codes=[failure.code for failure in end.failures],
            sites_with_model=[site for site, has_it in end.sites.items() if has_it],
            sites_without_model=without,
            how_to_load=how_to_load,
            working_directory=self._working_directory,
            cut_short=end.lost_state,
            gain=gain.record(gained) if gained else None,
        )
        if end.complete:
            self._islands.forget()
        if was_stopped and not end.failures:
            lines.append(f"The same command {'joins the run again' if options.join else 'continues the run'}.")
        for line in filter(None, [*lines, how_to_load]):
            say(line)
        if end.failures:
            raise CommandError("\n".join(map(self._text, end.failures)), end.status)
        return end.status

    def _summary(self, end: events.Exit, gained: Gain | None, models: list[str], *, was_stopped: bool) -> list[str]:
        """Returns the summary for the terminal. The first site puts a longer one at the top of its report."""
        options, status, seconds = self._options, self._feed.status, time.monotonic() - self._began
        rows, title = (
            rows_of(options, status, self._machine.learners),
            summary.ending(status, end, was_stopped=was_stopped),
        )
        if self._syncer:
            found = self._syncer.summary(self._first, status, rows, seconds)
        else:
            found = summary.of_joined_site(options, status, rows, seconds, end)
        attention = [*found.attention, *self._notices.summary()]
        gains, picture, warned = [], "", self._machine.idle_sites.warned
        if gained:
            gains = [*gain.sentences(gained, unit_of(status), warned, in_lockstep=self._view.lockstep)]
            picture = gain.picture(gained, gains)
        speed = [] if end.failures else gains
        lines = [f"{title} {found.work}".strip(), *speed, summary.last_metrics(status), *attention]
        failures = [failure.text for failure in end.failures]
        opening = [*failures, found.work, *attention, *found.details, *models]
        if self._syncer and (report := results.open_report(options.directory, title, picture, opening)):
            return [*lines, f"{Path(options.out, report.relative_to(options.directory.path))} shows how the run went."]
        return [*lines, *found.details]


def _identity(file: Path) -> tuple[int, int] | None:
    """Returns a value that changes whenever the file is replaced."""
    with suppress(OSError):
        found = file.stat()
        return found.st_ino, found.st_mtime_ns
    return None
