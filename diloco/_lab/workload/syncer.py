"""Starts a syncer that writes its event log to a file itself, whereas SyncerProcess reads it through a pipe."""

from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any

from diloco._lab.testing import Process, syncer_program


def start_syncer(settings: Mapping[str, object], *options: str, **process: Any) -> tuple[Process, str]:
    """Returns the process and its "host:port" once it listens. `process` has keywords of Process."""
    flags = [f"--{name.replace('_', '-')}={value}" for name, value in settings.items()]
    with ExitStack() as on_failure:
        child = on_failure.enter_context(Process([syncer_program(), *flags, *options], **process))
        endpoint = child.wait_line("listening on ", stream="stdout").split("tcp://")[1].strip()
        on_failure.pop_all()
    return child, endpoint
