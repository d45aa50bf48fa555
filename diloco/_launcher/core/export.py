"""Keeps the model's folder as new as model.safetensors."""

from __future__ import annotations

from diloco._launcher.core.context import Context
from diloco._launcher.core.events import Observation, Outcome, WriteFolder


class FolderExport:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._exported: object = None  # the model that the last try began with
        self.error = ""
        self._is_last_try = self._is_pending = False
        self._uploaded: int | None = None
        self._since_upload = context.timer()

    def delays_stop(self, seen: Observation) -> bool:
        """Whether `diloco stop` must wait, because a learner is still uploading what the folder needs."""
        context = self._context
        if self._uploaded not in (None, seen.uploaded):
            self._since_upload.restart()
        self._uploaded = seen.uploaded
        is_arriving = bool(seen.uploaded) and 0 <= self._since_upload.elapsed_s < context.options.stop_s
        if delays := is_arriving and seen.stop_asked and not (seen.signals or context.stopping):
            context.say_once("upload", "The run stops when the model's files have arrived. Ctrl-C stops it now.")
        return delays

    def observe(self) -> None:
        if result := self._context.seen.results.get(WriteFolder()):
            self._is_pending = False
            self.error = "" if result.outcome is Outcome.FINISHED else result.text

    def update(self) -> None:
        """Writes the folder if this launch has written a model since the last try."""
        if (model := self._context.seen.new_model) and model != self._exported and not self._is_pending:
            self._exported, self._is_pending = model, True
            self._context.do(WriteFolder())

    def finish(self) -> bool:
        """Returns whether the outcome is known. An earlier failure gets one more try, since room may have been made."""
        if not (self._is_last_try or self._is_pending):
            self._is_last_try, self._exported = True, None if self.error else self._exported
            self.update()
        return not self._is_pending
