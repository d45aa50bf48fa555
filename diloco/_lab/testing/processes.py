"""The processes of a run: a native syncer, or any Python program. Each of them is a child.Process."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from diloco._lab.testing.child import DEADLINE_S, CommandPlace, Event, Forks, Process, ProcessError
from diloco._lab.testing.keys import Keys

_PACKAGE_ROOT = Path(__file__).resolve().parents[3]


def syncer_program() -> str:
    """Returns the native program that belongs to the imported package, else the one on PATH."""
    inside = _PACKAGE_ROOT / "diloco" / "bin" / "diloco-syncer"
    found = str(inside) if inside.exists() else shutil.which("diloco-syncer")
    if found is None:
        raise FileNotFoundError(f"no diloco-syncer: expected {inside} or one on PATH; run `make setup` first")
    return found


def start_syncer(settings: Mapping[str, object], *options: str, **process: Any) -> tuple[Process, str]:
    """Starts a syncer whose event log, unlike that of a SyncerProcess, does not pass through this process.

    Returns the process and its "host:port" once it listens. `process` has keywords of Process.
    """
    child = Process([syncer_program(), *_flags(settings), *options], **process)
    return child, _await_endpoint(child, DEADLINE_S)


def _flags(settings: Mapping[str, object]) -> list[str]:
    return [word for name, value in settings.items() for word in ("--" + name.replace("_", "-"), str(value))]


def _await_endpoint(syncer: Process, timeout_s: float) -> str:
    """Returns the address on which a new syncer listens, or ends its process and raises ProcessError."""
    try:
        line = syncer.wait_line("listening on ", stream="stdout", timeout_s=timeout_s)
    except BaseException:
        syncer.close()
        raise
    return line.split("listening on ")[1].strip().removeprefix("tcp://")


class SyncerProcess(Process):
    """A real `diloco-syncer`. `events` are the lines of its event log, as they are written.

    settings: names of Settings, for example min_quorum=2. `program`: another command line in front of the options.
    `keys`: connections are encrypted, and only these learners may join. `preset` is none unless it is given, so that a
    test has only the settings that it names. None leaves the choice to the syncer.
    """

    def __init__(
        self,
        *,
        bind: str = "127.0.0.1:0",
        insecure: bool = False,
        keys: Keys | None = None,
        event_log: str | os.PathLike[str] | None = None,
        options: Sequence[str] = (),
        program: Sequence[str] | None = None,
        name: str = "syncer",
        env: Mapping[str, str] | None = None,
        place: CommandPlace | None = None,
        timeout_s: float = DEADLINE_S,
        preset: str | None = "none",
        **settings: object,
    ) -> None:
        self.place = place
        self.keys = keys
        argv = [*(program or [syncer_program()]), "--bind", bind, "--event-log", "{event_pipe}"]
        if insecure:
            argv.append("--insecure")
        argv += keys.syncer_options() if keys else []
        argv += [*_flags(settings | {"preset": preset} if preset else settings), *options]
        super().__init__(argv, name=name, env=env, place=place, event_copy=event_log)
        self._again: dict[str, Any] = {"insecure": insecure, "keys": keys, "event_log": event_log}
        self._again |= {"options": options, "program": program, "name": name, "env": env, "place": place}
        self._again |= {"timeout_s": timeout_s, "preset": preset, **settings}
        self.endpoint = _await_endpoint(self, timeout_s)

    @property
    def port(self) -> int:
        return int(self.endpoint.rsplit(":", 1)[1])

    def status(self, timeout_s: float = 30.0) -> Event:
        """Returns what `diloco status` shows."""
        import diloco

        # From inside its host: the address may mean nothing outside.
        call: Callable[..., Any] = getattr(self.place, "call", lambda function: function())
        files = self.keys.files() if self.keys else {}
        status: Event = call(lambda: diloco.status(self.endpoint, timeout_s=timeout_s, **files))
        return status

    def wait_merges(
        self, learner_id: str, count: int = 1, *, start: int | None = None, timeout_s: float = DEADLINE_S
    ) -> None:
        """Blocks until `count` rounds with this learner have been merged, counted from position `start` of the events
        (default: from now). The deadline is for each of them."""

        def has_learner(event: Event) -> bool:
            return any(member["learner"] == learner_id for member in event["members"])

        at = self.mark() if start is None else start
        for _ in range(count):
            found = self.wait_for("merge", has_learner, start=at, timeout_s=timeout_s)
            at = next(i for i in range(at, len(self.events)) if self.events[i] is found) + 1

    def stop(self, timeout_s: float = DEADLINE_S) -> int:
        """Sends SIGTERM, and returns the exit status."""
        self.terminate()
        return self.wait(timeout_s)

    def restart(self, **changes: Any) -> SyncerProcess:
        """Starts a new syncer on the same port, without any state of the old one, which must have ended."""
        if self.running:
            raise ProcessError(f"{self.name} is still running: kill() or stop() it before restart()")
        return SyncerProcess(bind=self.endpoint, **{**self._again, **changes})


class LearnerProcess(Process):
    """A Python program (a file, a module, or program text) that prints JSON lines on stdout."""

    def __init__(
        self,
        *arguments: object,
        module: str | None = None,
        script: str | os.PathLike[str] | None = None,
        code: str | None = None,
        name: str = "learner",
        env: Mapping[str, str] | None = None,
        place: CommandPlace | None = None,
        cwd: str | os.PathLike[str] | None = None,
        forks: Forks | None = None,
    ) -> None:
        if sum(source is not None for source in (module, script, code)) != 1:
            raise ValueError("expected exactly one of module=, script=, code=")
        run = ["-m", module] if module else [str(script)] if script else ["-c", code or ""]
        argv = [sys.executable, *run, *(str(argument) for argument in arguments)]
        super().__init__(argv, name=name, env=env, place=place, cwd=cwd, forks=forks)
