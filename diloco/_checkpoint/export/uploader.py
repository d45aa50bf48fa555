"""Brings a learner's extra files to the first site, unless a learner there has written its own."""

from __future__ import annotations

import math
import os
import shutil
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from diloco._base.errors import log_warning
from diloco._base.light import light
from diloco._checkpoint.atomic import move
from diloco._checkpoint.client import Client, Request
from diloco._checkpoint.run_directory import of_this_learner

_PAUSE_S = 1.0  # between two tries
_LONGEST_PAUSE_S, _SLICE_S = 120.0, 0.2


def upload(client: Client, file: Path, while_waiting: Callable[[], None] = lambda: None) -> None:
    """Sends what the syncer lacks of a file, and only watches while another learner sends the same."""
    with file.open("rb") as source:
        request = Request(f"files/{file.name}", size=file.stat().st_size, stamp=light.file_stamp(file))
        if not os.path.samestat(os.fstat(source.fileno()), file.stat()):
            raise ConnectionError(f"another learner has replaced {file}")

        def pieces(start: int) -> Iterator[Request]:
            for offset in range(start, request.size, light.WRITTEN_PIECE_BYTES):
                yield request._replace(offset=offset, data=os.pread(source.fileno(), light.WRITTEN_PIECE_BYTES, offset))

        pause_s, reply = _PAUSE_S, client.write(request)
        while reply.size < request.size:
            if reply.outcome is light.Outcome.DONE:
                reply = client.write_all(pieces(reply.size))
                pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)  # Another learner's pieces take longer than the pause.
                continue
            for _ in range(round(pause_s / _SLICE_S)):
                while_waiting()
                time.sleep(_SLICE_S)
            reply = client.write(request._replace(offset=reply.size))


class Uploader:
    """Sends files in their order, on a thread that runs only while some are waiting."""

    def __init__(self, learner_id: str, connect: Callable[[Callable[[], None]], Client]) -> None:
        self._learner_id, self._run = learner_id, of_this_learner()
        self._connect = connect
        self._temporary: tempfile.TemporaryDirectory[str] | None = None
        self._closing, self._deadline = threading.Event(), math.inf
        self._lock = threading.RLock()  # It guards the next two, and a signal handler may enter it again.
        self._waiting: deque[Path] = deque()
        self._thread: threading.Thread | None = None

    def folder(self) -> Path:
        """Returns where the learner writes them. A pod may lack the run's directory. Raises OSError."""
        if self._run:
            return self._run.learner_states
        self._temporary = self._temporary or tempfile.TemporaryDirectory(prefix="diloco-", ignore_cleanup_errors=True)
        return Path(self._temporary.name)

    def send(self, *files: Path) -> None:
        """Queues the files. One that does not exist is removed at the first site too."""
        if self._run and not self._run.is_of_a_joined_site:
            return
        with self._lock:
            self._waiting += files
            if self._thread is None:
                self._thread = threading.Thread(target=self._deliver_all, name="diloco-uploader", daemon=False)
                self._thread.start()

    def discard_received(self) -> None:
        """Removes the files that others have sent. The site's own count from now on, and the syncer takes no more."""
        if self._run:
            with suppress(OSError):
                shutil.rmtree(move(self._run.received, self._run.received.with_suffix(".tmp")))

    def close(self, within_s: float) -> None:
        within_s = within_s if self._has_files() else min(within_s, _PAUSE_S)
        self._deadline = time.monotonic() + within_s
        self._closing.set()
        if (thread := self._thread) and thread.is_alive():
            thread.join(within_s)
        elif self._has_files():  # The thread has ended with the script, and the learner is closed at exit.
            self._deliver_all()
        self._drop("the learner has ended first. Its next start sends the rest")
        if self._temporary:
            self._temporary.cleanup()

    def _has_files(self) -> bool:
        return any(file.exists() for file in self._waiting.copy())

    def _gives_up(self) -> bool:
        return time.monotonic() >= self._deadline if self._closing.is_set() else not threading.main_thread().is_alive()

    def _deliver_all(self) -> None:
        is_done = False
        while file := self._next(is_done):
            is_done, is_last_try = False, self._closing.is_set()
            try:
                self._deliver(file)
                is_done = True
            except ConnectionError as error:
                if is_last_try:
                    self._drop(str(error))
                self._closing.wait(_PAUSE_S)
            except (OSError, ValueError) as error:
                self._drop(str(error))

    def _deliver(self, file: Path) -> None:
        def check() -> None:
            if self._gives_up():
                raise ConnectionError("the learner has left first. Its next start sends the rest")

        if file.exists():
            upload(self._connect(check), file, check)
        else:
            self._connect(check).remove(f"files/{file.name}")

    def _next(self, is_done: bool) -> Path | None:
        with self._lock:
            if is_done and self._waiting:
                self._waiting.popleft()
            if self._waiting and not self._gives_up():
                return self._waiting[0]
            self._thread = None
            return None

    def _drop(self, why: str) -> None:
        """Gives up all waiting files, because a template is of no use without its frozen weights."""
        with self._lock:
            if self._has_files():
                text = "[%s] the model's configuration, frozen weights or constants have not reached the first site: %s"
                log_warning("no-model-folder", text, self._learner_id, why)
            self._waiting.clear()
