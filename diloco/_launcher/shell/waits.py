"""Shows what a launch waits for while it starts and ends, and warns early of a deadline that is too short for that."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future

from diloco._base.display import units
from diloco._base.display.waiting import WaitLine
from diloco._base.errors import coded
from diloco._base.footprint import MOMENTS, WEIGHTS, Footprint
from diloco._base.interruptible import started
from diloco._launcher.core.context import Phase
from diloco._launcher.core.view import View
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state.writes import last_write, time_to_write, written_since

# These are multiples of the weights in float32.
_OF_LEARNER, _OF_SYNCER, _OF_MODEL_AND_FOLDER = MOMENTS // WEIGHTS, Footprint(1).version // WEIGHTS, 2
_STEPS_TO_LEAVE, _STEPS_TO_MEASURE = 2, 8
_MARGIN = 1.5
_STORING = "the learners to store their state and end"
_WRITE_PAUSE_S = 5.0


class Waits:
    """Has a thread of its own, because the launcher's loop stands still while it writes the model."""

    def __init__(self, options: LaunchOptions, say: Callable[[str], None]) -> None:
        self._options, self._say = options, say
        self._subject, self._closed = ("", 0), threading.Event()
        self._joined: set[str] = set()  # The view of any other running learner is that of its earlier process.
        self._thread = threading.Thread(target=self._show, name="diloco-waits", daemon=True)
        self._thread.start()

    def follow(self, phase: Phase, view: View, running: list[str], *, is_away: bool = False) -> None:
        """Notes what the launch waits for. `running` names its learners whose processes have not ended."""
        known = view.members.keys() & set(running)
        self._joined = {name for name in known if name in self._joined or view.members[name].connected}
        options, members = self._options, [view.members[name] for name in self._joined]
        subjects = {Phase.STARTING: ("the syncer to start", 0), Phase.EXPORTING: ("the model's folder", view.size)}
        if options.join:  # A download shows its bytes itself.
            subjects[Phase.STARTING] = "the syncer to answer", 0
            subjects[Phase.SAVING] = "the model", 0
            if is_away:
                subjects |= dict.fromkeys((Phase.DRAINING, Phase.FINALISING, Phase.SAVING), ("the syncer to answer", 0))
        else:
            subjects[Phase.SAVING] = "the syncer to store the weights", _OF_SYNCER * view.size
            subjects[Phase.CLOSING] = "the model to be written", view.size
        have_left = all(one.delivered and not one.connected for one in members) or (is_away and phase is Phase.DRAINING)
        if members and have_left:
            subjects[phase] = _STORING, _stored_by_learners(options, view)
        elif any(one.connected and not one.delivered for one in members):
            subjects[Phase.DRAINING] = "the learners to finish their steps", 0
        self._subject = subjects.get(phase, ("", 0))

    def close(self) -> None:
        self._closed.set()
        self._thread.join()

    def _show(self) -> None:
        while not self._closed.is_set():
            what, total = subject = self._subject
            line, began = WaitLine(what, lambda text: self._say(f"The launcher is {text}.")), time.time()
            while not self._closed.wait(0.5) and subject == self._subject:
                if not (what and line.is_due):
                    continue
                if what == _STORING and time.time() - last_write(self._options.directory) > _WRITE_PAUSE_S:
                    line.show(what="the scripts to end")  # They may evaluate or save after their training.
                else:
                    line.show(total and written_since(self._options.directory, began), total)


class DeadlineCheck:
    """Checks the deadline of a stop once. It measures the disk on a thread, so that the launcher's loop goes on."""

    def __init__(self, options: LaunchOptions, on_cluster: bool) -> None:
        self._options, self._on_cluster = options, on_cluster
        self._is_done = options.patient and not on_cluster
        self._result: Future[str] | None = None

    def warning(self, view: View) -> str:
        """Returns the warning in the first call after the measurement, and otherwise ""."""
        if self._is_done:
            return ""
        if self._result is None and _knows_its_pace(self._options, view):
            self._result = started(lambda: short_deadline(self._options, view, self._on_cluster))
        if self._result is None or not self._result.done():
            return ""
        self._is_done = True
        return self._result.result()


def _stored_by_learners(options: LaunchOptions, view: View) -> int:
    return view.size * (_OF_LEARNER * options.learners + bool(options.join))


def _knows_its_pace(options: LaunchOptions, view: View) -> bool:
    members = [one for name, one in view.members.items() if name in options.names or not options.learners]
    return any(one.connected and one.merged and one.step >= _STEPS_TO_MEASURE for one in members)


def short_deadline(options: LaunchOptions, view: View, on_cluster: bool) -> str:
    """Returns a warning if a stop would take longer than --stop-s, or the saving longer than a cluster's --save-s."""
    members = [one for name, one in view.members.items() if name in options.names]
    state = _stored_by_learners(options, view)
    weights = view.size * (_OF_MODEL_AND_FOLDER + (0 if options.join else _OF_SYNCER))
    per_byte_s = time_to_write(options.directory.path, state + weights) / max(1, state + weights)
    deliver_s = max((_STEPS_TO_LEAVE * one.step_s + one.upload_s for one in members), default=0.0)
    needs = {"--stop-s": (deliver_s + per_byte_s * state, options.stop_s)}
    if on_cluster:
        needs["--save-s"] = view.merge_s + per_byte_s * weights, options.save_s
    if not (flags := [f"{flag} {math.ceil(_MARGIN * need)}" for flag, (need, has) in needs.items() if need > has]):
        return ""
    text = (
        f"Warning: a stop may miss its deadline, and lose what it has not stored by then. It needs about "
        f"{units.duration(deliver_s)} for the last steps and uploads, {units.duration(per_byte_s * state)} for the "
        f"learners' state ({units.size(state)} with Adam), and {units.duration(per_byte_s * weights)} for the weights. "
        f"Launch with {' and '.join(flags)}."
    )
    return coded("short-stop", text)
