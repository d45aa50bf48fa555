"""Keeps the model's folder as new as model.safetensors."""

from __future__ import annotations

from diloco._launcher.core.context import Context
from diloco._launcher.core.events import Outcome, WriteFolder


class FolderExport:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._exported: object = None  # the model that the last try began with
        self.error = ""
        self._is_last_try = False

    def observe(self) -> None:
        if result := self._context.seen.results.get(WriteFolder()):
            self.error = "" if result.outcome is Outcome.FINISHED else result.text

    def update(self) -> None:
        """Writes the folder if this launch has written a model since the last try."""
        if (model := self._context.seen.new_model) and model != self._exported:
            self._exported = model
            self._context.do(WriteFolder())

    def finish(self) -> bool:
        """Returns whether the outcome is known. An earlier failure gets one more try, since room may have been made."""
        if not self._is_last_try:
            self._is_last_try, self._exported = True, None if self.error else self._exported
            self.update()
            return False
        return True
