"""How a launch shows in its directory that it is running, takes a request to stop, and leaves its result."""

from __future__ import annotations

import json
import os
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from diloco._base.display.command import CommandError
from diloco._base.errors import coded
from diloco._base.light import light
from diloco._base.patience import Patience
from diloco._checkpoint.atomic import renew, replace_text
from diloco._checkpoint.run_directory import RunDirectory
from diloco._launcher.core import grace
from diloco._launcher.state.writes import last_write

_BEAT_S, _DEAD_S = 1.0, 30.0


def write_record(file: Path, **record: object) -> None:
    """Replaces a JSON file, unless the disk is full. The run matters more than its records."""
    with suppress(OSError):
        replace_text(file, json.dumps(record) + "\n", durable=False)


def read_record(file: Path) -> dict[str, Any]:
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads(file.read_text()))
    return {}


def announce(run: RunDirectory, syncer: str = "", key_file: str = "", syncer_key_file: str = "") -> None:
    keys = {"key_file": key_file, "syncer_key_file": syncer_key_file}
    write_record(run.launch_file, host=socket.gethostname(), pid=os.getpid(), syncer=syncer, **keys)


@contextmanager
def alone_in(run: RunDirectory, stop_s: float) -> Iterator[None]:
    """Locks the directory. Not all locks reach another host, so it also touches its record every second."""
    ended = threading.Event()

    def beat() -> None:
        while not ended.wait(_BEAT_S):
            with suppress(OSError):
                renew(run.launch_file)

    with run.lock_file.open("a") as lock:
        if light.try_lock(lock.fileno()) == "held" and not run.launch_file.exists():
            time.sleep(_BEAT_S)  # a launch that has just ended removes its record first
        if light.try_lock(lock.fileno()) == "held" or _beats(run, 3 * _BEAT_S):
            text = f"another launch is running in {run.path}; stop it, or choose another --out"
            raise CommandError(coded("launch-running", text), 1)
        for file in (run.stop_file, run.sigterm_file):
            file.unlink(missing_ok=True)
        announce(run)
        threading.Thread(target=beat, name="diloco-presence", daemon=True).start()
        try:
            _outwait_earlier_launch(run, grace.of_earlier_launch(stop_s))
            with suppress(OSError):
                renew(run.lock_file)
            yield
        finally:
            ended.set()
            for file in (run.launch_file, run.stop_file, run.sigterm_file):
                file.unlink(missing_ok=True)


def ask_to_stop(run: RunDirectory) -> bool:
    """Asks the launch to stop. Returns False if none is running."""
    if running := _last_beat(run) is not None:
        run.stop_file.touch()
    return running


def await_result(run: RunDirectory) -> dict[str, Any]:
    """Waits for the launch's result, which is empty if the launcher has left none."""
    while _beats(run, _DEAD_S) and run.stop_file.exists():
        pass
    return {} if run.launch_file.exists() else read_record(run.result_file)


def _last_beat(run: RunDirectory) -> int | None:
    with suppress(OSError, ValueError, KeyError), run.launch_file.open() as file:  # opening refreshes the cache of NFS
        record = json.load(file)
        if record["host"] != socket.gethostname() or Path("/proc", str(record["pid"])).exists():
            return os.fstat(file.fileno()).st_mtime_ns
    return None


def _beats(run: RunDirectory, within_s: float) -> bool:
    first, deadline = _last_beat(run), time.monotonic() + within_s
    while (last := _last_beat(run)) is not None and last == first and time.monotonic() < deadline:
        time.sleep(0.1)
    return last not in (None, first)


def _outwait_earlier_launch(run: RunDirectory, patience_s: float) -> None:
    """Waits for the processes of a killed launcher, which hold the port, the state and the ids."""
    logs, patience = list(run.path.glob("logs/*.log")), Patience(patience_s)
    if any(map(_is_in_use, logs)):
        print("Waiting for the processes of an earlier launch to end.", flush=True)
    while any(map(_is_in_use, logs)) and patience.lasts(time.monotonic(), last_write(run)):
        time.sleep(0.1)


def _is_in_use(log: Path) -> bool:
    with suppress(OSError), log.open("rb") as file:
        return light.try_lock(file.fileno(), exclusive=False) == "held"
    return False
