"""Brings the newest weights of the first site onto a disk and into the model's file, or says why they are not there."""

from __future__ import annotations

from diloco._base.errors import counted
from diloco._launcher.core.context import Context
from diloco._launcher.core.events import Outcome, Rescue, WriteModel
from diloco._launcher.core.shards import Shards
from diloco._launcher.core.view import Steps, View, lacking

_RESCUE_AGAIN_S = 30.0


class Safekeeping:
    def __init__(self, context: Context, shards: Shards) -> None:
        self._context, self._shards = context, shards
        self.written: Steps | None = None
        self._write, self._write_error = WriteModel(current=False, rescued=False), ""
        self._rescued: Steps = {}
        self._rescuing: Steps = {}
        self._rescue_at = 0.0
        self._not_storing = context.timer()  # runs while the newest weights are unstored and no shard is writing

    def observe(self) -> None:
        context = self._context
        if result := context.seen.results.get(self._write):
            self._write_error = result.text
        if (result := context.seen.results.get(Rescue())) and result.outcome is Outcome.FINISHED:
            self._rescued = self._rescuing
        elif result:
            self._rescue_at = context.now + _RESCUE_AGAIN_S
            context.say_once("rescue", result.text, "no-room-for-weights")

    def secure(self, view: View) -> bool:
        """Returns whether the shards' weights are on a disk, and has them rescued to another if storing is stuck.

        It also waits for a running write, because the syncer may store its last weights again under the same version.
        """
        context = self._context
        if not (lacking(self._shards.stored, view.steps) and lacking(self._rescued, view.steps)):
            return not view.storing or bool(view.storage_error)
        self._not_storing.run_while(not view.storing)
        stuck = self._not_storing.elapsed_s > _RESCUE_AGAIN_S
        if (view.storage_error or context.seen.displaced or stuck) and context.now >= self._rescue_at:
            self._rescuing = {**self._shards.stored, **view.steps}
            context.do(Rescue())
        return False

    def write_model(self) -> bool:
        """Has the model written. Returns False if there is nothing new to write."""
        shards = self._shards
        rescued = lacking(self._rescued, shards.newest) < lacking(shards.stored, shards.newest)
        steps = self._rescued if rescued else shards.stored
        write = WriteModel(not self._why_outdated(steps), rescued)
        if is_new := (write, steps) != (self._write, self.written):
            self._write, self.written = write, steps
            self._context.do(write)
        return is_new

    def report(self, may_have_merged: bool) -> None:
        context, model = self._context, self._context.options.model
        if why := self._why_outdated(self.written or {}):
            context.fail("weights-lost", f"the newest weights were not stored, so there is no {model}: {why}")
        elif self._shards.may_have_lost_rounds and may_have_merged:
            text = f"the syncer was lost before its last rounds were seen, so {model} may lack them"
            context.fail("weights-lost", f"{text}. The same command continues from that model")
        if self._write_error:
            context.fail("model-not-saved", self._write_error)

    def _why_outdated(self, steps: Steps) -> str:
        view = self._context.view
        if behind := lacking(steps, self._shards.newest):
            why = view.storage_error or "the syncer did not shut down cleanly"
            return f"the state lacks {counted(behind, 'merged round')} ({why})"
        return f"no round could end since the storage failed ({view.storage_error})" if view.rounds_wait else ""
