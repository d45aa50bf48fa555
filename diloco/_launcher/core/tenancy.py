"""Decides what a joined site does with the shards that the first site asks it to host."""

from __future__ import annotations

from diloco._launcher.core.context import Context
from diloco._launcher.core.events import Assign, Cancel, Command, CopyShard, DropShard, Role, Say
from diloco._launcher.core.opening import START_S
from diloco._launcher.core.posts import Offer, Report, Stay, Term, Want
from diloco._launcher.core.process import IN_A_ROW, ProcessState, Supervised

_COPY_AGAIN_S = 2.0


class Tenancy:
    """Follows the roster, and posts this site's offer. While no roster can be read, everything stays as it is."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._room = len(context.options.hosts_at)
        self._guests: dict[Term, _HostedShard] = {}
        self._wants: dict[Term, Want] | None = None
        self._ending = context.timer()

    @property
    def is_needed(self) -> bool:
        """Whether the first site may still need a shard from this one."""
        return bool(self._wants) and any(one.is_alive for one in self._guests.values())

    @property
    def is_moving(self) -> bool:
        return any(want is not Want.HOST for want in (self._wants or {}).values())

    @property
    def running(self) -> bool:
        return any(one.running for one in self._guests.values())

    @property
    def is_overdue(self) -> bool:
        """Whether the launch is closing, and a shard has not ended in the time that storing its weights may take."""
        return self._ending.elapsed_s > START_S and self.running

    def withdraw(self) -> None:
        """Asks the first site to take its shards back."""
        self._room = 0

    def observe(self) -> None:
        for one in self._guests.values():
            one.observe()

    def advance(self) -> None:
        context, view, site = self._context, self._context.answer, self._context.options.site
        self._ending.stop()
        if view and view.roster:
            self._wants = {term: want for term, want in view.roster.wants.items() if term.site == site}
            if self._room and site not in view.roster.hosts:
                text = f"until the first one gives `diloco invite --may-host DIRECTORY {site}`"
                text = text if view.roster.charter else "because the first one keeps all of them"
                context.say_once("consent", f"Warning: This site hosts no shard {text}.", "may-not-host")
        if self._wants is not None:
            self._follow(self._wants)
        reports = {term: one.report for term, one in self._guests.items() if term in (self._wants or {})}
        offer = Offer(self._room, context.options.learners, reports)
        has_news = view and 0 in view.shards and offer != view.offers.get(site)
        if has_news and (context.options.hosts_at or offer.reports or site in context.view.offers):
            context.do(Command("post", offer.text()))

    def end(self, at_once: bool) -> None:
        """Ends the processes. The files stay, since the first site may ask for them in a later launch."""
        self._ending.start()
        for one in self._guests.values():
            one.end(at_once)

    def _follow(self, wants: dict[Term, Want]) -> None:
        context = self._context
        for term in {*context.seen.held, *wants} - self._guests.keys():
            if all(term.shard != other.shard for other in self._guests):  # One process at a time has a shard's name.
                self._guests[term] = _HostedShard(term, context)
        for term, one in list(self._guests.items()):
            one.advance(wants.get(term, Want.WAIT))
            if term not in wants and not one.running and self._is_back(term):
                del self._guests[term]
                context.do(DropShard(term))

    def _is_back(self, term: Term) -> bool:
        """Whether the run has the shard's weights without this site. A first site that has lost its state has not."""
        view = self._context.answer
        if not view or view.storage_error:
            return False
        has_moved_on = view.roster and any(other.shard == term.shard for other in view.roster.wants)
        return bool(has_moved_on) or (term.shard not in view.silent and view.has_model)


class _HostedShard:
    """Copies one shard and runs it. After a recall, a parked process serves its files."""

    def __init__(self, term: Term, context: Context) -> None:
        self._term, self._context = term, context
        self._process, self._role = Supervised(f"syncer-{term.shard}", context), Role()
        self._has_files = term in context.seen.held
        self._is_copying = self._has_failed = self._is_recalled = False
        self._copies, self._copy_at = 0, 0.0
        self._address = ""  # at which the present process listens

    @property
    def running(self) -> bool:
        return self._process.running

    @property
    def is_alive(self) -> bool:
        return not (self._has_failed and self._is_recalled)

    @property
    def report(self) -> Report:
        if self._has_failed:
            return Report(Stay.PARKED if self._is_recalled and not self.running else Stay.FAILED)
        if not self._address:
            return Report(Stay.WAITING)
        return Report(Stay.PARKED if self._role.parked else Stay.SERVING, self._address)

    def observe(self) -> None:
        context, process, copy = self._context, self._process, CopyShard(self._term)
        if ending := context.seen.ended.get(process.name):
            if process.terminated:
                process.state = ProcessState.STOPPED
            elif not process.failed(ending.text, patient=False):
                self._has_failed = True
        self._address = context.seen.listening.get(process.name, "") if process.running else ""
        if self._address:
            process.note(process.progress + 1)
        if result := context.seen.results.get(copy):
            self._is_copying, self._has_files = False, context.seen.succeeded(copy)
            self._copy_at = context.now + _COPY_AGAIN_S
            if not self._has_files and self._copies > IN_A_ROW:
                self._fail(f"it could not be copied ({result.text})")

    def advance(self, want: Want) -> None:
        context, process = self._context, self._process
        if want is Want.RETURN and not self._is_recalled:  # A shard that cannot merge may still serve its files.
            self._is_recalled, self._has_failed = True, False
            process.reset_failures()
        if want is Want.WAIT or self._has_failed:
            self.end(at_once=False)
        elif not context.options.hosts_at:
            self._fail("this launch has no --listen")
        elif self._has_files:
            self._run(Role(parked=self._is_recalled, term=self._term))
        elif want is not Want.COPY:
            self._fail("its files are not here")
        elif not self._is_copying and context.now >= self._copy_at:
            self._is_copying, self._copies = True, self._copies + 1
            context.do(CopyShard(self._term))

    def end(self, at_once: bool) -> None:
        self._cancel_copy()
        self._process.cancel_restart()
        if at_once:
            self._process.kill()
        self._process.terminate()

    def _run(self, role: Role) -> None:
        process = self._process
        if process.running:
            if role != self._role:
                process.terminate()
        elif role == self._role and process.active:
            process.restart_if_due()
        else:
            self._role = role
            self._context.do(Assign(self._term.shard, role))
            process.start()
            self._context.do(Say(f"This site {'hands back' if role.parked else 'hosts'} shard {self._term.shard}."))

    def _fail(self, why: str) -> None:
        self._has_failed = True
        text = f"Warning: this site cannot serve shard {self._term.shard}, because {why}."
        self._context.say_once((self._term, "failed"), text, "cannot-host")

    def _cancel_copy(self) -> None:
        if self._is_copying:
            self._is_copying = False
            self._context.do(Cancel(CopyShard(self._term)))
