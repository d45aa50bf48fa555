"""Supervises a site that has joined a run: it follows a distant syncer, and fetches the model from it."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

from diloco._launcher.clusters.placement import Placement
from diloco._launcher.core.contact import Contact
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.child import Child
from diloco._launcher.shell.display import Display
from diloco._launcher.shell.line import FAR_S, Line, connected, is_final
from diloco._launcher.shell.supervisor import Supervisor
from diloco._launcher.sites.admission import refusal
from diloco._launcher.sites.socks import Tunnel
from diloco._shards import Status

_FETCHES = 5
_FETCH_S = 7 * 86400  # the launcher ends it when the syncer is lost


class FarLine(Line):
    def __init__(self, options: LaunchOptions, keys: Path) -> None:
        self._tunnel = Tunnel(options.join, options.proxy)
        super().__init__(self._tunnel.address, keys / "learner.secret", FAR_S)

    def status(self, timeout_s: float = 0.0) -> Status:
        try:
            return super().status(timeout_s)
        except ConnectionError as error:
            raise ConnectionError(self._tunnel.error or error) from None


class JoinedSupervisor(Supervisor):
    _poll_s = 0.5

    def __init__(
        self,
        options: LaunchOptions,
        placement: Placement,
        line: Line,
        learners: list[Child],
        status: Status,
        display: Display,
        signals: list[int],
    ) -> None:
        super().__init__(options, placement, line, learners, status, display, signals)
        self._contact = Contact(time.monotonic())
        self._away = self._lost = self._fetching = False
        self._fetch: Child | None = None
        self.fetches_final = False

    def fetch_model(self) -> str:
        """After the learners have ended. What went wrong, or ""."""
        self._fetching, began, insisted = True, time.monotonic(), max(1, len(self._signals))
        if self.spent and not is_final(self.status):
            self._display.say("Waiting for the other sites to finish. Ctrl-C fetches the model as it is now.")
        while not (self._fetch and self._fetch.returncode == 0):
            if self._lost or len(self._signals) > insisted or (self._away and self._signals):
                return f"the model was not fetched, so {self._options.model} is not up to date. The first site has it"
            if self._fetch and self._fetch.returncode and self._fetch.restarts >= _FETCHES:
                return self._fetch.report("the model was not fetched; copy it from the first site")
            time.sleep(self._poll_s)
            if self._ask() and (is_final(self.status) or not self._end_is_near(time.monotonic() - began)):
                self._tend_fetch()
        return ""

    def _end_is_near(self, waited_s: float) -> bool:
        if self._signals:
            return False
        return self.spent or (not self.budget and not connected(self.status) and waited_s < self._options.stop_s)

    def _tend_fetch(self) -> None:
        if self._fetch is None:
            self.fetches_final = is_final(self.status)
            self._display.say("Fetching the model from the syncer.")
            command = [sys.executable, "-P", "-m", "diloco", "export", f"--timeout-s={_FETCH_S}", *self._line.arguments]
            command.append(str(self._options.model.absolute()))
            self._fetch = Child("fetch", command, os.environ, self._options.log("fetch"))
        elif self._fetch.returncode and self._fetch.restarts < _FETCHES:
            self._fetch.restart_after(0)
            self._fetch.restart_if_due()

    def _tend(self, answered: bool) -> None:
        if answered and is_final(self.status):  # the scripts may go on for longer than the syncer stays
            self._tend_fetch()
            if not self.spent and not self._stopping and self._connected():
                self._stop("stopping: the run is over")

    def _note_status(self) -> None:
        self._contact.answered(time.monotonic())
        rows = filter(None, map(self._row, self._options.names))
        self.merged = self.merged or any(row["merged_fraction"] for row in rows)
        if self._away:
            self._away = False
            self._display.say("The syncer answers again.")

    def _note_silence(self, error: Exception) -> None:
        if self._lost or (self._fetch and self._fetch.returncode == 0):
            return
        if not self._away:
            self._away = True
            self._display.say(f"The syncer does not answer, and this site keeps trying: {refusal(error) or error}")
        patience_s = self._late_s if self._fetching else self._options.alone_s
        if why := self._contact.verdict(error, patience_s, time.monotonic()):
            self._lost, self.failure = True, self.failure or why
            self._stop("stopping: this site has lost the run")

    def _syncer_runs(self) -> bool:
        return not self._away

    def _waiting(self) -> str:
        return "the syncer does not answer" if self._away else super()._waiting()
