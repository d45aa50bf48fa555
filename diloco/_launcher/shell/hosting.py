"""Supervises the first site of a run with --listen. The run outlasts its learners, and all sites get the model."""

from __future__ import annotations

import math
import time
from contextlib import suppress

from diloco._launcher.core.hang import BUSY_FACTOR
from diloco._launcher.options import learner_name
from diloco._launcher.shell.child import Child
from diloco._launcher.shell.line import FAR_S, connected
from diloco._launcher.shell.with_syncer import SyncerSupervisor
from diloco._launcher.sites.admission import invited_sites
from diloco._shards import Status
from diloco._tools import units

_QUIET_S = FAR_S + 2  # a site's launcher asks for the status more often than this
_SLOWEST_BYTES_PER_S = 1 << 18


def others_may_train(status: Status, own: list[str], patience_s: float) -> bool:
    """A learner that has vanished without finishing may be restarting, or cut off for a moment."""
    others = (row for row in status["learners"] if row["id"] not in own)
    return any(row["state"] != "gone" or (not row["finished"] and row["last_contact_s"] < patience_s) for row in others)


class HostSupervisor(SyncerSupervisor):
    _ending_since = math.inf
    _said_that_it_waits = False
    is_final = False  # whether the run is over, and its weights change no more

    def run(self) -> None:
        super().run()
        if self._stopping or not self._line.pause(final=False):
            return
        deadline = time.monotonic() + self._options.stop_s
        while self._ask() and self.status["rounds"] and time.monotonic() < deadline and not self._signals:
            time.sleep(self._poll_s)
        self.is_final = self._line.pause(final=True)
        self._ask()

    def serve_model(self) -> None:
        """Returns when the other sites have ended, or have had their time."""
        began, said = time.monotonic(), False
        size = 4 * sum(one["numel"] for one in self.status["fragments"])
        limit_s = self._late_s + size / _SLOWEST_BYTES_PER_S
        while not self._signals and all(child.returncode is None for child in self._shards.children):
            self._ask()
            waited_s = time.monotonic() - began
            if not (sites := self._awaited(waited_s)) or waited_s > limit_s:
                return
            if not said:
                said = True
                self._display.say(
                    f"The syncer stays for at most {units.duration(limit_s)}, so that {', '.join(sites)} can fetch the "
                    "model. Ctrl-C ends it now."
                )
            time.sleep(self._poll_s)

    def _awaited(self, waited_s: float) -> list[str]:
        """The sites that still ask, and for a while those that were cut off before the end."""
        invited: list[str] = []
        with suppress(OSError):
            invited = invited_sites((self._placement.allow_list or self._options.keys / "allowed").parent)
        cut_off = {row["id"].partition(".")[0] for row in self.status["learners"] if not row["finished"]}
        awaited = []
        for site in invited:
            silent_s = self.status["sites"]["asked_s"].get(learner_name("*", site), self.status["uptime_s"])
            if silent_s < _QUIET_S or (site in cut_off and waited_s < min(silent_s, self._late_s)):
                awaited.append(site)
        return awaited

    def _shown(self) -> list[str]:
        own = self._options.names
        return [*own, *sorted(row["id"] for row in self.status["learners"] if row["id"] not in own)]

    def _give_up(self, child: Child) -> None:
        """Other sites can make up the quorum at any time."""

    def _over(self) -> bool:
        if any(child.active for child in self._learners.values()):
            return False
        if self._stopping:
            return True
        if self.spent:  # a learner that hangs where no watchdog ends it must not keep the run open
            self._ending_since = min(self._ending_since, time.monotonic())
            overdue = time.monotonic() > self._ending_since + BUSY_FACTOR * self._options.stop_s
            return overdue or (not connected(self.status) and super()._over())
        if self._learners and not self.budget and not others_may_train(self.status, self._options.names, self._late_s):
            return True
        if not self._said_that_it_waits and not self._placement.in_pod:
            self._said_that_it_waits = True
            self._display.say("No learner trains at this site. The run stays open for others, and Ctrl-C stops it.")
        return False
