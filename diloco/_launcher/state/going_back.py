"""Chooses the state that a launch starts from: the stored one, rescued weights, or a snapshot. Nothing is deleted."""

from __future__ import annotations

import json
import secrets
import shutil
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path

from diloco._launcher.options import LaunchOptions
from diloco._run_directory import Origin
from diloco._tools.command import CommandError


def wanted_snapshot(options: LaunchOptions) -> Origin | None:
    """None if the run has gone back to it already, or none is given. CommandError if it is no snapshot."""
    directory = options.directory
    try:
        origin = directory.origin()
    except ValueError as error:
        raise CommandError(str(error), 1) from None
    if options.from_snapshot is None:
        return None
    from diloco.recovery.snapshot import read_index

    own = sorted(index.parent for index in directory.snapshots.glob("[!.]*/snapshot.json"))
    known, given = own + directory.abandoned(), Path(options.from_snapshot)
    named = [folder for folder in known if given == Path(folder.name) and not given.exists()]
    folder = (named[0] if named else given).resolve()
    if origin and not folder.exists() and (origin.folder == folder or given == Path(origin.folder.name)):
        return None
    try:
        wanted = Origin(read_index(folder)["id"], folder)
    except ValueError as error:
        choices = ", ".join(map(str, known)) or "none"
        raise CommandError(f"--from-snapshot: {error}. Snapshots of this run: {choices}") from None
    return None if origin and origin.id == wanted.id else wanted


@contextmanager
def starting_state(options: LaunchOptions) -> Iterator[list[str]]:
    """Gives sentences for the user. If the block fails to start the syncer, all files return to their places."""
    directory, wanted = options.directory, wanted_snapshot(options)
    with ExitStack() as undo:
        aside = _Aside(options, undo)
        texts: list[str] = []
        if wanted:
            texts += _go_back(options, wanted, aside, undo)
        elif directory.rescued.is_symlink():
            texts += _take_rescued(options, aside, undo)
        elif not any(options.state.glob("*")) and directory.taken():
            aside.move(directory.snapshots, directory.taken())
            texts.append(f"The run has no state and begins anew. Its earlier snapshots are now in {aside.folder}.")
        if options.from_snapshot is not None and not wanted:
            texts.append(
                f"The run has gone back to {options.from_snapshot} already, so it continues. To go back to it once "
                f"more, remove {directory.origin_file} and launch again."
            )
        yield texts
        undo.pop_all()


def timeline(options: LaunchOptions) -> str:
    """With --listen the address stays when the run goes back, so the syncer admits only learners that know this."""
    if not options.listen:
        return ""
    file = options.directory.timeline_file
    if not (file.exists() and file.read_text().strip()):
        options.state.mkdir(exist_ok=True)
        file.write_text(f"{secrets.token_hex(8)}\n")
    return file.read_text().strip()


def _go_back(options: LaunchOptions, wanted: Origin, aside: _Aside, undo: ExitStack) -> Iterator[str]:
    from diloco.recovery.snapshot import read_index, verify

    directory = options.directory
    try:  # the syncer checks the weights
        for learner in read_index(wanted.folder)["learners"].values():
            verify(wanted.folder, learner["files"])
    except ValueError as error:
        raise CommandError(f"--from-snapshot: {error}") from None
    taken = directory.taken()
    earlier = next((at + 1 for at, folder in enumerate(taken) if folder.resolve() == wanted.folder), 0)
    orders = _lost_orders(options)
    _clear_state(options, aside, undo, but=[wanted.folder])
    directory.record_origin(wanted)
    aside.move(directory.snapshots, taken[earlier:])
    aside.move(directory.learners, {file.parent for file in directory.learners.glob("*learner-*/*")})
    aside.move(directory.path, [options.model, options.outdated_model, directory.rescued])
    kept = f" What it abandons is kept in {aside.folder} until you remove it." if aside.folder.exists() else ""
    yield f"The run goes back to the snapshot {options.from_snapshot}.{kept}"
    yield (
        "The optimizer state returns only where the script calls recover(), or gives its Trainer recover=True, and "
        "loads no later checkpoint of its own."
    )
    yield from orders


def _take_rescued(options: LaunchOptions, aside: _Aside, undo: ExitStack) -> Iterator[str]:
    directory = options.directory
    source, orders = directory.rescued.resolve(), _lost_orders(options)
    try:
        _clear_state(
            options, aside, undo, but=[directory.origin_file, directory.parting_states, directory.timeline_file]
        )
        for file in [*source.glob("fragment-*"), source / "manifest.json"]:
            shutil.copyfile(file, options.state / file.name)
        aside.move(directory.path, [directory.rescued])
    except OSError as error:
        raise CommandError(
            f"the newest weights were rescued to {source}, and cannot be copied back: {error}. Make room or bring that "
            f"directory back, or remove the link {directory.rescued} to continue from older weights",
            1,
        ) from None
    yield f"The rescued weights are back in {options.state}. You can remove {source} and {aside.folder}."
    yield from orders


def _clear_state(options: LaunchOptions, aside: _Aside, undo: ExitStack, but: list[Path]) -> None:
    """The directory itself stays, since it may be a link to another disk or a mount point."""

    def entries() -> list[Path]:
        found = (one for one in options.state.iterdir() if not one.name.startswith(("abandoned-", "lost+found")))
        return [one for one in found if not any(kept.resolve().is_relative_to(one.resolve()) for kept in but)]

    def remove_new_entries() -> None:
        for entry in entries():
            shutil.rmtree(entry) if entry.is_dir() else entry.unlink()

    options.state.mkdir(exist_ok=True)
    aside.move(options.state, entries())
    undo.callback(remove_new_entries)


def _lost_orders(options: LaunchOptions) -> list[str]:
    ordered: dict[str, str] = {}
    for file in options.manifests:
        with suppress(OSError, ValueError, KeyError):
            ordered |= json.loads(file.read_text())["manifest"]["ordered"]
    flags = " ".join(f"--setting {name}={value}" for name, value in ordered.items())
    return [f"Earlier orders of `diloco ctl set` no longer hold. To keep them, launch with {flags}."] if flags else []


class _Aside:
    """The next `abandoned-N` in --out. It is made when something is moved there."""

    def __init__(self, options: LaunchOptions, undo: ExitStack) -> None:
        self._out, self._undo = Path(options.out), undo
        homes = (self._out, options.state, options.directory.snapshots, options.directory.learners)
        names = (f"abandoned-{number}" for number in count(1))
        self.folder = self._out / next(name for name in names if not any((home / name).exists() for home in homes))

    def move(self, home: Path, entries: Iterable[Path]) -> None:
        for entry in entries:
            if entry.exists() or entry.is_symlink():
                moved = entry.rename(self._place_for(home) / entry.name)
                self._undo.callback(moved.rename, entry)

    def _place_for(self, home: Path) -> Path:
        """Files on another disk stay there, behind a link."""
        place = self._made(self.folder) / home.relative_to(self._out)
        if not place.exists() and (home.is_symlink() or home.is_mount()):
            place.symlink_to(self._made(home / self.folder.name).resolve())
            self._undo.callback(place.unlink)
        return self._made(place)

    def _made(self, folder: Path) -> Path:
        if not folder.exists():
            folder.mkdir()
            self._undo.callback(folder.rmdir)
        return folder
