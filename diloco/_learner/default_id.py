"""The id of a learner that was given none."""

from __future__ import annotations

import errno
import hashlib
import itertools
import os
import re
import socket
from contextlib import suppress
from pathlib import Path

_UNNAMED_JOB = re.compile(r"none|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")  # torchrun draws a UUID at every start
_claims: dict[tuple[str, str], tuple[str, socket.socket]] = {}


def default_learner_id(syncer: str) -> str:
    """Returns an id that no other live process has, and that a restarted torchrun job gets again.

    Without torchrun it returns "", which stands for a random id.
    """
    job = os.environ.get("TORCHELASTIC_RUN_ID")
    if job is None:
        return ""
    name = f"{socket.gethostname()}-{_place() if _UNNAMED_JOB.fullmatch(job) else job}-{os.environ.get('RANK', '0')}"
    key = (syncer.rpartition(":")[2], name)  # by port, since one host has several spellings
    if key not in _claims:
        _claims[key] = _claim(*key)
    return _claims[key][0]


def _place() -> str:
    """Tells apart machines and containers that have the same host name, and jobs on different GPUs."""
    parts = [os.environ.get("CUDA_VISIBLE_DEVICES", "")]
    for file in ("/etc/machine-id", "/proc/sys/kernel/random/boot_id"):
        with suppress(OSError):
            if machine := Path(file).read_text().strip():
                parts.append(machine)
                break
    with suppress(OSError):
        parts.append(os.readlink("/proc/thread-self/ns/net"))
    return _digest(*parts)[:6]


def _claim(port: str, name: str) -> tuple[str, socket.socket]:
    """Claims the first free one of NAME, NAME.2, NAME.3.

    An abstract socket holds it, which the kernel frees at any exit.
    """
    holder = socket.socket(socket.AF_UNIX)
    for number in itertools.count(1):
        candidate = (name if number == 1 else f"{name}.{number}")[-64:]
        try:
            holder.bind(f"\0diloco-learner-{_digest(port, candidate)}")
        except OSError as error:
            if error.errno == errno.EADDRINUSE:
                continue
        break  # where binding is forbidden, the syncer refuses a second learner of that id
    return candidate, holder


def _digest(*parts: str) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()


def _release_in_child() -> None:
    """Releases the claimed ids in a forked child.

    A DataLoader's workers outlive a killed rank by some seconds, and must not hold its id.
    """
    for _, holder in _claims.values():
        holder.close()
    _claims.clear()


os.register_at_fork(after_in_child=_release_in_child)
