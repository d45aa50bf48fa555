"""The phases of a launch at a site that has joined a run: it follows a distant syncer, and fetches the model."""

from __future__ import annotations

from diloco._base.display import units
from diloco._base.patience import PACES, PAUSE_S, Patience
from diloco._C_light import Confirmation, SiteMessage
from diloco._launcher.core.contact import TAKE_OVER, Contact, reason
from diloco._launcher.core.context import Context, Phase
from diloco._launcher.core.departure import Departure
from diloco._launcher.core.events import (
    FETCH,
    Begin,
    LeaveWithCopy,
    ModelFromCopy,
    Outcome,
    Say,
    Send,
    Silence,
    StepDown,
)
from diloco._launcher.core.learners import Learners
from diloco._launcher.core.opening import START_S
from diloco._launcher.core.process import ProcessState, Supervised
from diloco._launcher.core.view import ACTIVE, LEFT, STORING, View, lacking
from diloco._launcher.hosting.host import Host

_FETCHES = 6  # So many downloads of the model may fail while the syncer answers.
_FETCH_AGAIN_S = 2.0
_BRIEF_S = 15.0  # a silence that is shorter than this may be one lost answer
_SYNCS_OF_A_CRASH = 2
_WEIGHTS_LOST = f"the syncer has lost the trained weights. To go on from this site's copy, {TAKE_OVER}"


class JoinedSite:
    """Carries out each phase at a joined site. It has the interface of FirstSite."""

    def __init__(self, context: Context, learners: Learners) -> None:
        self._context, self._learners, self._options = context, learners, context.options
        self.trained = self.merged = False  # whether this site has been merged in the run, and in this launch
        self.sites: dict[str, bool] = {}
        self._contact, self._host = Contact(), Host(context)
        self._begun = self._lost = self._told_to_stop = self._has_model = False
        self._run_trained = False  # whether it has had a model, which a restarted syncer may have lost
        self._has_stepped_down = False
        self._away, self._no_holder, self._obstructed = context.timer(), context.timer(), context.timer()
        self._pods_leave, self._confirming = Departure(context), context.timer()
        self._others_finish, self._no_end = context.timer(), context.timer()
        self._fetch, self._fetch_errors = Supervised(FETCH, context), 0
        self._fetch_patience = Patience(PAUSE_S)
        self._fetched_at = View()  # the answer with which the last fetch began
        self._final_weights: Confirmation | None = None
        self._confirmed = ACTIVE
        self._adopted: dict[str, int] = {}  # by timeline, the most outer steps that a learner of this launch has had
        self._from_copy: LeaveWithCopy | None = None
        self._writes_from_copy = False

    @property
    def is_current(self) -> bool:
        return self._fetch.state is ProcessState.DONE and not self._is_outdated

    @property
    def is_over(self) -> bool:
        return self._has_final and (self._context.spent or not self._told_to_stop)

    @property
    def moves_shards(self) -> bool:
        return self._host.is_moving

    @property
    def gives_up(self) -> bool:
        return self._host.is_overdue

    @property
    def _has_final(self) -> bool:
        return self.is_current and self._fetched_at.final

    @property
    def _is_outdated(self) -> bool:
        """Whether the run has gone back since the last fetch began, or has declared other weights final."""
        went_back = self._fetched_at.timeline != self._context.view.timeline
        return went_back or self._final_weights not in (None, self._fetched_at.saved)

    @property
    def _took_part(self) -> bool:
        """Whether the site has taken part. A new one whose script fails at once waits for no download."""
        return self._begun and (self.trained or not self._context.failures)

    @property
    def _wants_model(self) -> bool:
        return self._took_part and self._run_trained and not self.is_current

    @property
    def _can_fetch(self) -> bool:
        return self._wants_model and self._has_model and self._fetch.state is not ProcessState.FAILED

    @property
    def _leaves_alone(self) -> bool:
        seen = self._context.seen
        return bool(seen.signals or (seen.stop_asked and not self._told_to_stop))

    def observe(self, phase: Phase) -> None:
        context, view = self._context, self._context.full_answer
        self._follow_contact(phase)
        self._host.observe()
        if phase is not Phase.CLOSING:
            self._host.advance()
        members = list(filter(None, map(self._learners.member, self._options.names)))
        if self._learners.running and (adopted := max((sum(one.outer_steps) for one in members), default=0)):
            self._adopted[context.view.timeline] = max(adopted, self._adopted.get(context.view.timeline, 0))
        if self._from_copy and self._from_copy in context.seen.results:
            self._writes_from_copy = False
            self._fetch.state = ProcessState.DONE if context.seen.succeeded(self._from_copy) else ProcessState.STOPPED
        self.merged = self.merged or (self._begun and any(member.merged for member in members))
        self.trained = self.trained or self.merged
        self._run_trained |= any(context.view.steps.values()) or context.view.awaits_weights
        for action in context.seen.results:
            if isinstance(action, Send) and action.message.confirmation and context.seen.succeeded(action):
                self._confirmed = action.message.confirmation
        if ending := context.seen.ended.get(FETCH):
            self._fetch_ended(ending.outcome)
        if not view or phase is Phase.CLOSING:
            return
        self._has_model = view.has_model
        self._run_trained |= self._has_model
        self._final_weights = view.saved if view.final else None
        if not self._begun:
            return
        self._compare_with_copy(view)
        self._await_a_holder(view)
        if view.stopping:
            self._told_to_stop = True
            context.stop("the first site stops the run")
        elif view.final and self._learners.training and not self._learners.awaits_owner:
            context.stop("the run is over")
        # The scripts may go on for longer than the syncer stays. After a stop, their state gets the disk first.
        if view.final and not self._needs_time(view):
            self._advance_fetch(view)
        if view.confirmed.get(self._options.site, ACTIVE) != (confirmation := self._confirmation(phase)):
            self._confirm(confirmation)

    def _needs_time(self, view: View) -> bool:
        """Whether the model is fetched later, because learners store their state or the owner is starting again."""
        learners = self._learners
        running = (name for name, one in learners.processes.items() if one.running and name not in learners.finished)
        stores = view.stopping and any(one and one.delivered for one in map(learners.member, running))
        return stores or learners.awaits_owner

    def _fetch_gets_further(self) -> bool:
        context = self._context
        return self._fetch.running and self._fetch_patience.lasts(context.now, context.seen.activity.get(FETCH))

    def _compare_with_copy(self, view: View) -> None:
        """Warns if the syncer lacks more versions than a crash can cost, as when it comes from a backup."""
        kept = self._context.seen.kept.get(view.timeline, {})
        if view.has_weights and (syncs := lacking(view.steps, kept) // max(1, len(kept))) > _SYNCS_OF_A_CRASH:
            text = (
                f"Warning: the syncer's weights are {syncs} syncs behind this site's copy, which stays until the run "
                f"has caught up. To go on from it, {TAKE_OVER}."
            )
            self._context.say_once("copy ahead", text, "copy-ahead")

    def _await_a_holder(self, view: View) -> None:
        """Waits for a running learner of any site to bring lost weights back, and gives up after --alone-s."""
        context = self._context
        self._no_holder.run_while(view.awaits_weights and not view.connected)
        waited_s = self._no_holder.elapsed_s - _BRIEF_S
        if waited_s > 0:
            context.say_once("no holder", f"No learner starts, because {_WEIGHTS_LOST}.", "awaiting-weights")
        if waited_s > self._options.alone_s:
            context.fail("awaiting-weights", _WEIGHTS_LOST)
            context.stop("this site has lost the run")

    def _confirm(self, confirmation: Confirmation) -> None:
        self._context.do(Send(SiteMessage(confirmation=confirmation)))

    def _confirmation(self, phase: Phase) -> Confirmation:
        """Returns what this site confirms to the first.

        A site whose learners have failed does not confirm LEFT, so that the first site keeps waiting for its return.
        """
        if self._has_final:
            return self._fetched_at.saved
        if self._context.view.final and (self._needs_time(self._context.view) or self._fetch_gets_further()):
            return STORING
        return LEFT if phase is Phase.SERVING and not (self._learners.failed or self._lost) else ACTIVE

    def _follow_contact(self, phase: Phase) -> None:
        """Reports when the syncer falls silent or returns, and gives the run up after too long a silence."""
        context, answer, was_away = self._context, self._context.seen.answer, self._away.is_running
        is_heard = bool(context.full_answer or (context.answer and context.answer.awaits_hosts))
        self._away.run_while(not is_heard)
        if not context.full_answer:
            self._fetch_errors = 0
        if is_heard:
            self._contact.answered()
            if was_away and self._begun:
                context.do(Say("The syncer answers again."))
            return
        if self._lost or self._has_final or phase in (Phase.SERVING, Phase.CLOSING):
            return
        silence = answer if isinstance(answer, Silence) else Silence("no-answer", "one of its shards is unreachable")
        if self._begun and not was_away:
            code = "no-answer" if silence.code == "other-run" else silence.code
            context.do(Say(f"The syncer does not answer, and this site keeps trying: {reason(silence)}", code))
        if why := self._contact.verdict(silence, self._patience_s(phase), context.now):
            self._lost = True
            context.fail(silence.code, why)
            if silence.code == "other-history":  # That syncer would wait for this site when it is stopped.
                self._confirm(LEFT)
            if self._learners.running:
                context.stop("this site has lost the run")

    def _patience_s(self, phase: Phase) -> float:
        context = self._context
        if phase is Phase.STARTING and context.seen.kept and not (context.has_deadline or context.stopping):
            return START_S  # The first site of a run that continues may still be reading its weights.
        if phase is Phase.STARTING or self._leaves_alone:
            return self._options.stop_s
        return self._options.alone_s if phase is Phase.TRAINING else self._context.late_s

    def dismiss_learners(self) -> None:
        """Makes the learners leave. Those that may hold newer weights stay only while the syncer can be reached."""
        seen, away = self._context.seen, self._lost or self._away.elapsed_s > _BRIEF_S
        if not self._learners.may_hold_newest_weights() or away:
            by_user = bool(seen.signals or seen.stop_asked or self._told_to_stop)
            self._learners.dismiss_learners(by_user=by_user, reachable=not away)
            if self._context.in_pod and seen.stop_asked:
                self._learners.drain(self._options.names)
        else:
            self._learners.suspend_dismissal()

    def start(self) -> Phase:
        context, options, view = self._context, self._options, self._context.full_answer
        if (result := context.seen.results.get(StepDown())) and result.outcome is not Outcome.FINISHED:
            context.fail("start-refused", result.text)
        if context.failures or context.seen.signals:
            return Phase.CLOSING
        if context.seen.found.first_state and not self._has_stepped_down:
            self._has_stepped_down = True
            context.do(StepDown())
            return Phase.STARTING
        over = bool(view and (view.spent or view.final or view.stopping))
        obstacle = self._obstacle(view) if view and not (context.in_pod or over) else ""
        if not view or obstacle:
            limit_s = options.stop_s if obstacle else self._patience_s(Phase.STARTING)
            text = f"Waiting up to {units.duration(limit_s)} for the syncer at {options.join}."
            why = reason(context.seen.answer) if isinstance(context.seen.answer, Silence) else obstacle
            context.say_once("first answer", f"{text} So far, {why}" if why else text)
            if obstacle:
                self._obstructed.start()
            if obstacle and self._obstructed.elapsed_s > options.stop_s:
                context.fail("cannot-join", obstacle)
                if obstacle == _WEIGHTS_LOST:
                    self._confirm(LEFT)
            return Phase.STARTING
        self._begun, self.trained = True, view.has_trained(options.site)
        context.do(Begin(trains=not over))
        if not over and not context.stopping:
            self._learners.start()
        # It is too late to run the script again, because the first site would not wait for it.
        elif self._learners.must_end_script and not view.stopping:
            text = "Warning: the script has not run to its end at this site, so only the first site has its last files."
            context.do(Say(text, "files-not-kept"))
        return Phase.TRAINING

    def _obstacle(self, view: View) -> str:
        """Returns why the site cannot join, or "". That may pass, as the learners of an earlier launch leave."""
        if view.timeline in self._context.seen.kept and not view.has_model:
            return _WEIGHTS_LOST
        room, wanted = view.max_learners - len(view.connected), self._options.learners
        for twin in sorted(set(view.connected) & set(self._options.names)):
            host = view.members[twin].host
            return f"{twin} trains on {host} already; stop that launch, or ask for another invitation"
        text = f"--learners: max_learners = {view.max_learners} leaves room for {room}, got {wanted}"
        return text if wanted > room else ""

    def trains(self) -> bool:
        context, names = self._context, self._options.names
        if context.spent and context.full_answer and context.full_answer.has_weights:
            self._learners.drain_past_budget(names)
        if not self._fetched_at.final:
            self._fetched_at = View()
        if not context.in_pod:
            return self._learners.training
        if context.seen.signals or self._lost or context.view.final:
            return False
        if context.stopping and not self._pods_leave.is_awaited(names, self._options.stop_s):
            return False
        return not (context.spent or context.stopping) or any(map(self._learners.is_connected, names))

    def finalise(self) -> Phase:
        """Waits until the weights are final, if the whole run is ending, and until it has handed its shards back."""
        if self._awaits_the_end():
            return Phase.FINALISING
        self._host.withdraw()
        return Phase.FINALISING if self._host.is_needed and not self._lost else Phase.SAVING

    def _awaits_the_end(self) -> bool:
        context, view = self._context, self._context.view
        if self._lost or view.final or self._has_final or self._leaves_alone or not self._took_part:
            return False
        # Under --trainer all scripts follow one plan, so the others are about to end too.
        has_failed = context.failures or self._learners.failed
        ends_soon = self._options.trainer and bool(view.connected) and not (view.ends_by_budget or has_failed)
        if (ends := view.spent or view.stopping) or ends_soon:
            context.say_once("others", "Waiting for the other sites to finish. Ctrl-C fetches the model as it is now.")
        may_end = context.spent or self._told_to_stop or not (view.ends_by_budget or view.connected or context.failures)
        last_steps_s = PACES * max((one.step_s + one.upload_s for one in view.members.values()), default=0.0)
        limit_s = context.late_s + last_steps_s if ends_soon else self._options.stop_s if may_end else 0
        timer = self._others_finish if ends_soon else self._no_end
        timer.run_while(bool(context.full_answer) and not ends)
        return timer.elapsed_s < limit_s

    def save(self) -> Phase:
        view = self._context.full_answer
        if self._writes_from_copy:
            return Phase.SAVING
        if self._lost or (view and not self._can_fetch) or self.is_current or not self._took_part:
            return Phase.SERVING
        if view:
            self._advance_fetch(view)
        return Phase.SAVING

    def serve(self) -> Phase:
        """Tells the first site which model this one has, so that it need not wait."""
        context, confirmation = self._context, self._confirmation(Phase.SERVING)
        if self._can_fetch and not self._lost:
            return Phase.SAVING
        known = confirmation in (self._confirmed, context.view.confirmed.get(self._options.site, ACTIVE))
        if not known:
            self._confirming.start()
        waits = not (known or self._lost) and self._confirming.elapsed_s < 2 * _BRIEF_S
        return Phase.SERVING if waits or self._learners.running else Phase.CLOSING

    def close(self, at_once: bool) -> Phase:
        self._fetch.kill()
        self._host.end(at_once)
        if self._fetch.running or self._host.running or self._writes_from_copy or self._learners.running:
            return Phase.CLOSING
        needs_copy = self._wants_model or self._lost or (self._begun and self._context.view.awaits_weights)
        if self._wants_model:
            text = f"the model was not fetched, so {self._options.model} may lack the last rounds"
            self._context.fail("model-not-fetched", text, FETCH if self._fetch.state is ProcessState.FAILED else "")
        if needs_copy and not (self.is_current or at_once):
            self._context.do(ModelFromCopy())
        return Phase.EXPORTING

    def _advance_fetch(self, view: View) -> None:
        fetch = self._fetch
        if self._writes_from_copy:
            return
        if fetch.running or not self._can_fetch:
            if view.final and not self._is_outdated:
                self._fetched_at = view  # the weights have not changed since
            return
        goes_on = not (view.final or view.spent or view.stopping)
        if self._leaves_alone and goes_on and view.timeline in self._adopted and not (self._from_copy or fetch.active):
            self._from_copy, self._writes_from_copy = LeaveWithCopy(self._adopted[view.timeline]), True
            self._fetched_at = View(timeline=view.timeline)  # It matches no final weights.
            self._context.do(self._from_copy)
            return
        self._context.say_once(FETCH, "Fetching the model from the syncer.")
        self._fetched_at = view
        fetch.restart_if_due() if fetch.active else fetch.start()

    def _fetch_ended(self, outcome: Outcome) -> None:
        self._fetch_errors += outcome is Outcome.FAILED
        if outcome is Outcome.FINISHED:
            self._fetch.state = ProcessState.DONE
        elif self._fetch_errors >= _FETCHES:
            self._fetch.state = ProcessState.FAILED
        else:
            self._fetch.restart_after(_FETCH_AGAIN_S)
