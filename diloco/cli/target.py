"""Finds the syncer that a command means, from its address or from the --out of a launch."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from diloco._base import config, run_state
from diloco._checkpoint.run_directory import RunDirectory
from diloco._launcher.sites.private import is_private, secrets_of

ANSWER_S = 5.0
_MARKS = ("launch.json", "result.json", "address", "keys/syncer.public", "job.sh")


class Target(NamedTuple):
    address: str  # of all shards
    key_file: str
    syncer_key_file: str

    @property
    def keys(self) -> tuple[str, str]:
        return config.key_files(self.key_file, self.syncer_key_file)


class _Launch(NamedTuple):
    host: str
    target: Target  # It is valid only on that host.


def is_run(directory: Path) -> bool:
    return any((directory / mark).exists() for mark in _MARKS)


def has_joined(run: Path) -> bool:
    return (run / "keys/site").exists()


def find(given: str, key_file: str | None, syncer_key_file: str | None, timeout_s: float = ANSWER_S) -> Target:
    """Finds the syncer of an address or of a run's directory.

    The keys in a directory replace those of the environment, but not those that are given here.

    Raises ValueError if `given` is neither an address nor a run, and ConnectionError if that run does not answer.
    """
    run = Path(given)
    if not (given and is_run(run)):
        if ":" in given:
            return Target(given, *config.key_files(key_file, syncer_key_file))
        found = "no launch has used that directory" if run.is_dir() else "there is no such directory"
        raise ValueError(f"expected HOST:PORT of a syncer or the --out of a launch, got '{given}'; {found}")
    launch, errors = _launch_in(run), []
    for one in _candidates(run, launch):
        target = Target(one.address, key_file or one.key_file, syncer_key_file or one.syncer_key_file)
        try:
            run_state.ask(target.address, timeout_s, target.keys, need_all=False)
        except ConnectionError as error:
            errors.append(f" ({error})")
        else:
            return target
    raise ConnectionError(_silence(run, launch, errors[0] if errors else ""))


def _launch_in(run: Path) -> _Launch | None:
    """Returns the record of a launcher that may be running, or None.

    One that crashed has left its record behind, perhaps half written.
    """
    try:
        record = json.loads(config.document(run / "launch.json", "file"))
        if record["host"] == socket.gethostname() and not Path("/proc", str(record["pid"])).exists():
            return None
        return _Launch(record["host"], Target(record["syncer"], record["key_file"], record["syncer_key_file"]))
    except (ValueError, KeyError, TypeError):
        return None


def _candidates(run: Path, launch: _Launch | None) -> Iterator[Target]:
    if launch and launch.host == socket.gethostname():
        if launch.target.address:
            yield launch.target
        return
    public = next((file for file in (run / "address", run / "keys/listen") if file.exists()), None)
    if not (address := public and config.document(public, "file").strip()):
        return
    own = secrets_of(run / "keys") / ("learner.secret" if has_joined(run) else "operator.secret")
    if not own.exists() or not (launch or is_private(own)):  # The first launch of a copy mends its modes.
        return
    keys = str(own), str(own.with_name("syncer.public"))
    yield Target(address, *keys)
    local = ",".join(f"127.0.0.1:{one.rpartition(':')[2]}" for one in address.split(","))
    if local != address and not launch and not has_joined(run):  # The public address may be a router's.
        yield Target(local, *keys)


def _silence(run: Path, launch: _Launch | None, error: str) -> str:
    if launch and launch.host != socket.gethostname():
        return (
            f"the run in {run} was launched on {launch.host}, and is not running or cannot be reached from here"
            f"{error}. Give this command on {launch.host}"
        )
    if launch:
        return f"the launcher in {run} is running, but the syncer does not answer{error}. Try again, or read its output"
    if has_joined(run):
        return (
            f"the run that {run} has joined is not running, or cannot be reached from here{error}. Ask its first site"
        )
    if (run / "kubernetes.json").exists():
        return f"the run in {run} is not running, or only its cluster reaches it{error}. Try in the syncer's pod"
    if (run / "job.sh").exists():
        return f"the run in {run} is not running{error}. Unless squeue lists its job, its launch command continues it"
    if (run / "result.json").exists() and (report := RunDirectory(run).of_dashboard("report.html")).exists():
        return f"the run in {run} is not running, because its launch has ended. {report} shows how it went"
    return f"the run in {run} is not running{error}. Its launch command continues it"
