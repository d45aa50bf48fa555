"""The phases of a launch at the site that has the syncer."""

from __future__ import annotations

from diloco._base.display import units
from diloco._base.errors import Advised, counted
from diloco._C_light import Assignment, Order
from diloco._launcher.core import grace
from diloco._launcher.core.context import Context, Phase
from diloco._launcher.core.departure import Departure
from diloco._launcher.core.events import Begin, Command, ExportCopy, Forget, Open, Say
from diloco._launcher.core.hang import BUSY_FACTOR
from diloco._launcher.core.learners import Learners
from diloco._launcher.core.merge_gpus import MergeGpus
from diloco._launcher.core.opening import Opening
from diloco._launcher.core.outage import Outage
from diloco._launcher.core.remote_sites import SILENT_S, RemoteSites
from diloco._launcher.core.safekeeping import Safekeeping
from diloco._launcher.core.shards import Shards
from diloco._launcher.core.snapshots import SnapshotSchedule
from diloco._launcher.core.view import Steps, View, lacking, site_of
from diloco._launcher.hosting.placer import Placer

_FIRST_ANSWER_S, _SHARD_PODS_S = 60.0, 3600.0
_LAST_ROUNDS_S = 3.0  # The last rounds are over after this long, plus three merge times, without a merge.
_EXPLAIN_AFTER_S = 10.0
_INSIST = "Pressing Ctrl-C twice gives them up, and so does a second SIGTERM."


class FirstSite:
    """Carries out each phase at the first site. The method of a phase returns the next phase."""

    def __init__(self, context: Context, learners: Learners) -> None:
        self._context, self._learners, self._options = context, learners, context.options
        self._shards, self._remote = Shards(context), RemoteSites(context)
        self._safe, self._placer = Safekeeping(context, self._shards), Placer(context, self._shards)
        self.trained = self.merged = False  # whether a round has been merged in the run, and in this launch
        self._opening, self._snapshots = Opening(context), SnapshotSchedule(context)
        self._gpus = MergeGpus(context, self._shards)
        self._begun = self._started = self._has_recalled = self._owes_pause = False
        self._since_open, self._held, self._unheard = context.timer(), context.timer(), context.timer()
        self._others_leave, self._last_rounds, self._away_at_end = Departure(context), context.timer(), context.timer()
        self._rounds_at_end: int | None = None
        self._outage, self._has_given_up = Outage(context), False

    @property
    def is_over(self) -> bool:
        """Whether the run has reached its end, so that its model is final."""
        return self._context.spent

    @property
    def is_current(self) -> bool:
        """Whether this launch has written the model."""
        return self._safe.written is not None

    @property
    def sites(self) -> dict[str, bool]:
        """Whether each invited site has that model."""
        return self._remote.having(self._safe.written) if self.is_current else {}

    @property
    def moves_shards(self) -> bool:
        return self._placer.is_moving

    @property
    def gives_up(self) -> bool:
        """Whether the launch ends its shards without waiting for them any longer."""
        return self._has_given_up

    @property
    def _weights(self) -> Steps:
        """The run's newest weights. A shard that no learner has joined holds the stored ones."""
        return {**self._shards.stored, **self._shards.newest}

    @property
    def _runs_script(self) -> bool:
        return not self._context.spent or self._learners.must_end_script

    @property
    def _serves(self) -> bool:
        """Whether the run ends at all sites, so that the syncer must stay until they have fetched the model.

        After a signal or a failure only this launch ends, and the other sites wait for its return.
        """
        context = self._context
        ends_here = context.seen.signals or (context.stopping and not context.seen.stop_asked)
        return bool(self._options.listen) and self._begun and not ends_here

    def observe(self, phase: Phase) -> None:
        """Takes in the observation, restarts shards that have ended, and takes the snapshots that are due."""
        context, shards = self._context, self._shards
        self._opening.observe(self.trained)
        if context.seen.succeeded(Open()):
            shards.started()
            self._placer.begin()
            self._since_open.start()
        self._safe.observe()
        shards.observe(trains_on=phase is Phase.TRAINING and not (context.spent or context.stopping))
        self._remote.observe({**shards.stored, **context.view.steps})
        self.trained = self.trained or any(shards.stored.values()) or any(shards.newest.values())
        self.merged = self.merged or context.view.rounds_merged > 0
        trains = phase in (Phase.STARTING, Phase.TRAINING, Phase.DRAINING)
        self._away_at_end.run_while(not (trains or context.full_answer))
        shards.supervise(
            wanted=trains or ((self._serves or self._placer.has_assignments) and phase is not Phase.CLOSING),
            patient=self.trained and self._away_at_end.elapsed_s < context.late_s,  # Other sites wait no longer.
            needed=trains and self.trained and self._learners.may_hold_newest_weights(),
        )
        goes_on = phase is Phase.TRAINING and not (context.spent or context.stopping)
        if self._opening.is_done and phase is not Phase.CLOSING and not shards.is_ending:
            may_move = goes_on and not self._snapshots.is_pending
            self._gpus.advance(may_move=may_move and not self._placer.is_moving)
            self._placer.advance(may_move=may_move)
        if self._opening.is_done and trains and shards.lost:
            context.fail("syncer-lost", "the syncer has no restart left", shards.lost[0])
            context.stop("the syncer is lost")
        if stranded := self._placer.stranded(_EXPLAIN_AFTER_S):
            text = f"The run waits, because {_about(stranded[0])}."
            context.say_once(("stranded", stranded[0]), text, "shard-stranded")
        self._keep_paused(goes_on)
        if why := self._outage.verdict(runs=shards.running, ends=not goes_on and phase is not Phase.STARTING):
            self._has_given_up = True
            context.fail("syncer-lost", f"{why}, so it was ended. The same command continues from its stored weights")
            context.stop("the syncer is given up")
        self._snapshots.advance(trains=goes_on, shards_move=self._placer.is_moving)

    def _keep_paused(self, trains: bool) -> None:
        """Pauses a shard again that has restarted during a user's pause, which may be keeping bad updates out."""
        context = self._context
        has_ended = any(name in context.seen.ended for name in self._options.shard_names)
        is_paused_again = bool(context.full_answer and context.full_answer.paused)
        was_paused = (has_ended and context.view.paused) or (self._owes_pause and not is_paused_again)
        self._owes_pause = trains and was_paused
        if self._owes_pause and context.answer and not context.answer.paused:
            context.do(Command(Order.PAUSE))

    def dismiss_learners(self) -> None:
        """Makes the learners leave during a stop, unless they may hold newer weights than the syncer."""
        context = self._context
        held = not self._shards.lost and self._learners.may_hold_newest_weights()
        self._held.run_while(held)
        if self._held.elapsed_s > _EXPLAIN_AFTER_S:
            text = "The learners may have newer weights than the syncer, so they stay until it has taken those."
            context.say_once("held", f"{text} {_INSIST}", "waiting-for-syncer")
        if held:
            self._learners.suspend_dismissal()
            return
        by_user = bool(context.seen.signals or context.seen.stop_asked)
        self._learners.dismiss_learners(by_user=by_user, reachable=not self._shards.lost)
        if context.seen.stop_asked and (view := context.full_answer):
            if not view.stopping:  # so that other sites and pods know why their learners leave
                context.do(Command(Order.STOP))
            elif view.has_weights or not any(map(self._learners.may_give_weights, view.connected)):
                self._learners.drain(name for name in view.connected if name not in self._learners.processes)

    def start(self) -> Phase:
        """Starts the syncer, checks that it suits the options, and then starts the learners."""
        context, view = self._context, self._context.full_answer
        if context.failures or context.seen.signals:
            self._opening.cancel()
            others_may_have_trained = self._opening.is_done and (context.seen.invited or context.in_pod)
            return Phase.FINALISING if others_may_have_trained else Phase.CLOSING
        if not self._opening.is_done:
            self._opening.advance(self.trained)
        elif view is None:
            if self._since_open.elapsed_s > (_SHARD_PODS_S if context.answer or self.trained else _FIRST_ANSWER_S):
                why = getattr(context.seen.answer, "text", "a shard has not started")
                context.fail("no-answer", f"the syncer does not answer: {why}")
        elif not (0 if self._options.listen else view.quorum) <= self._options.learners <= view.max_learners:
            context.failure_status = 2
            limits = f"from min_quorum = {view.quorum} to max_learners = {view.max_learners}"
            text = f"--learners: expected {limits}, got {self._options.learners}; change it, or that setting"
            context.fail("learner-count", text)
        else:
            self._begun = True
            self._remote.begin(self._shards.stored if not view.steps else {}, context.spent)
            self._snapshots.begin()
            context.do(Begin(trains=self._runs_script))
            self._start_learners()
            return Phase.TRAINING
        return Phase.STARTING

    def _start_learners(self) -> None:
        context = self._context
        if not context.view.can_seed:
            text = (
                "This run has lost its state, so its learners wait until one at another site brings the weights back. "
                "If none is still running, stop this launch and give --take-over at one of those sites, or "
                f"remove {self._options.directory.remembered_timeline} and launch again to begin anew."
            )
            if not self._placer.has_assignments:
                context.say_once("awaits", text, "awaiting-weights")
            return
        self._started = True
        if self._runs_script and not context.stopping:
            self._learners.start()

    def trains(self) -> bool:
        """Returns whether training goes on at any site. It ends the launch if too few learners are left."""
        context, learners = self._context, self._learners
        if not self._started:
            self._start_learners()
        if context.spent and context.full_answer and context.full_answer.has_weights:
            learners.drain_past_budget(context.view.connected if self._options.listen else self._options.names)
        left, quorum = len(learners.processes) - len(learners.failed), context.view.quorum
        # Other sites can make up the quorum at any time.
        if left < quorum and not (self._options.listen or context.stopping or context.spent):
            for name in [name for name in learners.failed if name not in learners.finished][:1]:
                remain = counted(left, "learner remains", "learners remain")
                context.fail(
                    "too-few-learners", f"{name} has no restart left; {remain}, and min_quorum is {quorum}", name
                )
                context.stop("too few learners are left")
        if learners.training:
            return True
        if self._others_train():
            self._write_model_during_downloads()
            return True
        if context.view.paused:
            context.do(Say("Warning: merging is paused, so the model lacks the work since the pause.", "work-dropped"))
        self._shards.reset_failures()
        return False

    def _write_model_during_downloads(self) -> None:
        """Writes the model without waiting until other sites have it. It is written again if one of them trains on."""
        context, view = self._context, self._context.full_answer
        if not (view and view.only_downloads) or context.stopping or self._placer.has_assignments:
            return
        is_over = context.spent or (self._learners.finished and not view.ends_by_budget)
        if is_over and not (view.storing or lacking(self._shards.stored, self._shards.newest)) and self._write_model():
            text = "Saving the model, which has all work so far. The run stays open for the learners that download it."
            context.say_once("downloads", text)

    def _others_train(self) -> bool:
        """Returns whether to wait for learners that this launcher has not started: those of other sites, and pods."""
        context, options = self._context, self._options
        if not (options.listen or context.in_pod) or context.seen.signals or self._shards.lost:
            return False
        if context.stopping and not context.seen.stop_asked:
            return False
        if context.spent and not context.stopping and self._shards.stalls:  # Nobody can deliver meanwhile.
            self._others_leave.hold()
            return True
        if context.stopping or context.spent:  # a learner that hangs elsewhere must not keep the run open
            limit_s = options.stop_s + grace.WHEN_OVERDUE_S if context.stopping else BUSY_FACTOR * options.stop_s
            view = context.full_answer
            vanished = set(map(site_of, self._remote.may_train())) - self._placer.lost_hosts
            may_return = not (view and view.has_weights) and bool(vanished)
            present = not view or bool(view.connected) or may_return
            return self._others_leave.is_awaited(context.view.connected, limit_s) and present
        have_stopped = context.view.stopped_early and not context.view.connected
        ends_with_scripts = have_stopped or (self._learners.processes and not context.view.budget)
        if ends_with_scripts and context.full_answer:
            return self._other_scripts_run()
        if not context.in_pod and context.full_answer and self._started:
            end = "its budget is spent or you stop it" if context.view.budget else "you stop it"
            context.say_once("open", f"No learner trains at this site. The run stays open for others until {end}.")
        return True

    def _other_scripts_run(self) -> bool:
        """Returns whether to wait for the scripts of other sites, in a run that ends when all scripts have ended."""
        context = self._context
        # Unchanged scripts share one plan, so those that have finished have also done the work of one that vanished.
        is_done = context.view.stopped_early or (context.options.trainer and bool(self._learners.finished))
        limit_s = min(SILENT_S, context.late_s) if is_done else context.late_s
        if others := [name for name in self._remote.may_train(limit_s) if not self._remote.is_silent(site_of(name))]:
            text = (
                f"No learner trains at this site. The run ends when the others ({', '.join(others)}) have finished, or "
                f"their site has been silent for {units.duration(SILENT_S)}. diloco stop ends it sooner."
            )
            context.say_once("others", text)
        return bool(others)

    def finalise(self) -> Phase:
        """Waits for the last merges and then pauses the syncer, so that the weights change no more."""
        context, view = self._context, self._context.answer
        if self._placer.stranded(SILENT_S if context.stopping else context.late_s):
            return self.close(at_once=False)
        if self._placer.is_moving:  # The end of the run need not wait for another shard's whole journey.
            self._placer.recall_all(only_leaving=True)
        if self._placer.is_moving or not self._hears_syncer():
            return Phase.FINALISING
        is_open = self._rounds_at_end is None and not (context.spent or context.stopping or context.failures)
        if is_open and view and view.connected and self._others_train():  # A site has come at the last moment.
            return Phase.TRAINING
        if view and self._last_rounds_go_on(view):
            return Phase.FINALISING
        if self._placer.has_assignments:
            self._placer.recall_all()
            self._has_recalled = True
            return Phase.FINALISING
        if view and not view.paused:
            context.do(Command(Order.PAUSE))
            return Phase.FINALISING
        self._shards.settled = True
        return Phase.SAVING

    def _last_rounds_go_on(self, view: View) -> bool:
        """Whether delivered work is still being merged. Other sites may keep sending, so this has a limit."""
        context = self._context
        if self._rounds_at_end is None:
            self._rounds_at_end = view.rounds_merged
            self._last_rounds.start()
        waited_s = self._last_rounds.elapsed_s
        quiet_s = min(waited_s, context.without_merge.elapsed_s)
        if quiet_s > _LAST_ROUNDS_S + 3 * view.merge_s or len(context.seen.signals) > 1:
            return False
        if view.paused:
            return view.rounds_open and bool(view.in_flight or view.connected)
        # A shard that has come back from its host counts its rounds from zero.
        enough = self._has_recalled or view.rounds_merged >= self._rounds_at_end + 2 * len(view.versions)
        return view.in_flight and not (view.connected and (enough or waited_s > self._options.save_s / 2))

    def _hears_syncer(self) -> bool:
        """Whether the syncer answers. A silent one may have the newest weights, so only Outage ends this wait."""
        heard = self._shards.are_heard()
        self._unheard.run_while(not heard)
        if self._unheard.elapsed_s > _EXPLAIN_AFTER_S:
            text = "The syncer does not answer, and may have the newest weights, so the launcher waits for it."
            self._context.say_once("unheard", f"{text} {_INSIST}", "waiting-for-syncer")
        return heard

    def save(self) -> Phase:
        """Waits until the final weights are on a disk."""
        context, shards, view = self._context, self._shards, self._context.answer
        if not shards.settled:
            return Phase.FINALISING
        if not self._hears_syncer():
            return Phase.SAVING
        if view is None:
            return Phase.SERVING
        has_newest = not (view.silent or lacking({**shards.stored, **view.steps}, shards.newest))
        if self._serves and has_newest and not view.final:
            context.do(Command(Order.FINALISE))
        return Phase.SERVING if self._safe.secure(view) else Phase.SAVING

    def serve(self) -> Phase:
        """Waits until the other sites have the model, and the scripts have ended.

        A shard that restarts meanwhile merges again, so this can return to an earlier phase.
        """
        context = self._context
        if (phase := self.save()) is not Phase.SERVING:
            return phase
        stays = not context.seen.signals and self._begun and not self._shards.lost
        waits = stays and self._serves and self._remote.await_sites(self._weights)
        waits |= stays and bool(self._shards.newest) and not context.stopping and self._remote.await_pods()
        waits |= stays and bool(context.answer) and self._learners.awaits_owner
        if not (waits or self._learners.running):
            self._shards.end(at_once=False)
            return Phase.CLOSING
        # Write the model now, since the syncer stays. Otherwise close() does, once the syncer has freed its memory.
        self._write_model()
        return Phase.SERVING

    def close(self, at_once: bool) -> Phase:
        """Ends the shards, and then writes the model. With `at_once`, it kills them."""
        context = self._context
        self._opening.cancel()
        self._placer.cancel()
        self._shards.end(at_once)
        if self._opening.changes_files or self._shards.running or self._learners.running or self._write_model():
            return Phase.CLOSING
        if assignments := self._placer.marked:
            context.fail("shard-stranded", f"no model is written, because {_about(assignments[0])}")
            if context.seen.kept:
                context.do(ExportCopy())
        elif self.is_current:
            self._safe.report(may_have_merged=bool(self._learners.processes or self._shards.newest))
        elif not self.trained and context.seen.stored is not None:
            context.do(Forget(timeline=self._begun))
        if context.spent and not (self.is_current or context.failures or context.seen.signals):
            text = Advised(
                "the budget is spent, and no update was merged",
                "; expected close(finish=True) at the end of the script",
            )
            context.fail("nothing-merged", text)
        return Phase.EXPORTING

    def _write_model(self) -> bool:
        has_weights = self.trained and not self._placer.marked
        return has_weights and (self._begun or self.merged) and self._safe.write_model()


def _about(assignment: Assignment) -> str:
    site, shard, _ = assignment
    return (
        f"only {site} has the newest weights of shard {shard}. Repeat that site's launch command while this "
        "one runs. If that site is lost, give --from-snapshot here, or --take-over at another site"
    )
