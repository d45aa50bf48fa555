"""A site's place in its run, which is kept beside its keys, and the change of those keys after a take-over."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from diloco._checkpoint.atomic import move, sync
from diloco._launcher.options import LaunchOptions
from diloco._launcher.sites.keys import has_keys, read_public
from diloco._launcher.sites.private import write_private
from diloco._launcher.state import presence
from diloco._launcher.state.aside import Aside


class Membership(NamedTuple):
    site: str = ""  # It stays when the site takes the run over. The original first site has none.
    earlier: Sequence[str] = ()  # the keys of the syncers that the run was taken over from
    dials: str = ""  # the syncer's address, at a joined site
    proxy: str = ""


def of(keys: Path) -> Membership:
    record = presence.read_record(keys / "membership")
    with suppress(FileNotFoundError, NotADirectoryError):
        record["site"] = (keys / "site").read_text().partition(" ")[0]
    return Membership(**{name: record[name] for name in Membership._fields if name in record})


def record(keys: Path, membership: Membership) -> None:
    write_private(keys / "membership", json.dumps(membership._asdict()) + "\n")


def syncer_key(options: LaunchOptions) -> str:
    return read_public(file) if (file := options.keys / "syncer.public").exists() else ""


@contextmanager
def new_keys(options: LaunchOptions) -> Iterator[Path]:
    """Stops the launch that has the old keys, and gives the name of a directory for the new ones."""
    directory, draft = options.directory, _draft(options)
    if presence.ask_to_stop(directory):
        text = f"Stopping the launch in {options.out}, which first waits up to its --stop-s for the old syncer."
        print(text, flush=True)
        presence.await_result(directory)
    with presence.alone_in(directory, options.stop_s):
        shutil.rmtree(draft, ignore_errors=True)
        yield draft
        with suppress(FileNotFoundError):
            shutil.copyfile(options.keys / "name", draft / "name")  # by which Kubernetes finds the volume
        for file in [*draft.iterdir(), draft]:
            sync(file)
        Aside(options, ExitStack()).move(directory.path, [directory.ledgers, options.keys])
        finish_new_keys(options)


def finish_new_keys(options: LaunchOptions) -> None:
    """Completes a change of keys that a crash has interrupted when the old ones were gone."""
    if has_keys(_draft(options)) and not has_keys(options.keys):
        move(_draft(options), options.keys)
        sync(options.keys.parent)


def _draft(options: LaunchOptions) -> Path:
    return options.keys.with_name("keys.new")
