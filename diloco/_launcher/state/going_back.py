"""Replaces the stored state by a snapshot or by rescued weights, and removes one that was never trained.

Nothing that was trained is deleted. Each change is recorded by its last step, so the same command repeats one that a
crash has interrupted. The functions yield sentences for the user, and `undo` returns all files to their places.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from diloco._base.display.command import CommandError
from diloco._base.display.metrics import snapshot_texts
from diloco._base.light import light
from diloco._checkpoint.atomic import replace_text
from diloco._checkpoint.export.extra_files import copy_extra_files
from diloco._checkpoint.links import target_of
from diloco._checkpoint.run_directory import Origin
from diloco._checkpoint.snapshot import read_index, verify
from diloco._checkpoint.sources import copy_missing, weights_in
from diloco._launcher.core.view import lacking
from diloco._launcher.hosting.moving import is_marked
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state.aside import Aside, entries_of
from diloco._launcher.state.model_folder import folders_in

_OF_A_STATE = ("manifest", "fragment-", "shard-", "learners", "lock", "timeline")


def wanted_snapshot(options: LaunchOptions) -> Origin | None:
    """Returns the snapshot that the run has yet to go back to, if any. Raises CommandError if it is no snapshot."""
    directory = options.directory
    try:
        origin = directory.origin()
    except ValueError as error:
        raise CommandError(str(error), 1) from None
    if options.from_snapshot is None:
        return None
    own = sorted(index.parent for index in directory.snapshots.glob("[!.]*/snapshot.json"))
    known, given = own + directory.abandoned(), Path(options.from_snapshot)
    named = [folder for folder in known if given == Path(folder.name) and not given.exists()]
    folder = (named[0] if named else given).resolve()
    if origin and not folder.exists() and (origin.folder == folder or given == Path(origin.folder.name)):
        return None
    try:
        wanted = Origin(read_index(folder)["id"], folder)
    except ValueError as error:
        choices = ", ".join(snapshot_texts(directory.path, directory.of_dashboard("history.json"), known)) or "none"
        raise CommandError(f"--from-snapshot: {error}. Snapshots of this run: {choices}") from None
    return None if origin and origin.id == wanted.id else wanted


def clear_untrained(options: LaunchOptions, undo: ExitStack) -> Iterator[str]:
    directory, aside = options.directory, Aside(options, undo)
    # Other sites may hold trained weights of this timeline that were never stored here.
    if forget_if_untrained(options, but=[directory.timeline_file]) and directory.taken():
        aside.move(directory.snapshots, directory.taken())
        yield f"The run has no state. Its earlier snapshots are now in {aside.folder}."


def forget_if_untrained(options: LaunchOptions, but: Sequence[Path]) -> bool:
    """Removes a state without outer steps, and returns whether it has.

    One that cannot be read, or has a part elsewhere, is left alone.
    """
    directory, begun = options.directory, options.state / "being-removed"
    try:
        trained = any(light.stored_state(options.state)[0].values())
    except OSError:
        trained = not begun.exists()
    trained = trained or any(map(is_marked, options.state_folders))
    if trained or directory.origin_file.exists() or rescue_links(options) or any(options.state.rglob("set-aside-*")):
        return False
    shutil.rmtree(directory.endings, ignore_errors=True)
    with suppress(OSError):
        begun.touch()
        _remove(one for one in entries_of(options.state, but) if one.name.startswith(_OF_A_STATE))
    with suppress(OSError):
        begun.unlink()
        options.state.rmdir()
    return True


def go_back(options: LaunchOptions, wanted: Origin, undo: ExitStack) -> Iterator[str]:
    directory, aside = options.directory, Aside(options, undo)
    try:  # the syncer checks the weights
        for learner in read_index(wanted.folder)["learners"]:
            verify(wanted.folder, learner)
    except ValueError as error:
        raise CommandError(f"--from-snapshot: {error}") from None
    taken = directory.taken()
    earlier = next((at + 1 for at, folder in enumerate(taken) if folder.resolve() == wanted.folder), 0)
    changes = _lost_changes(options)
    scripts = {file: file.read_bytes() for file in directory.learner_states.glob("*.script.json")}
    _clear(options.state, aside, undo, but=[wanted.folder])
    for file, description in scripts.items():  # By these, learners list what the user has changed.
        file.parent.mkdir(exist_ok=True)
        file.write_bytes(description)
    aside.move(directory.snapshots, taken[earlier:])
    aside.move(directory.learners, {file.parent for file in directory.learners.glob("*learner-*/*")})
    aside.move(directory.path, [options.model, options.outdated_model, directory.endings, *rescue_links(options)])
    aside.move(directory.path, [*folders_in(directory.path), directory.saved])
    copy_extra_files(wanted.folder, directory.learner_states)
    if directory.script_results.exists():
        undo.callback(replace_text, directory.returns_file, earlier_returns := directory.returns())
        replace_text(directory.returns_file, f"{earlier_returns}{wanted.id}\n")
    directory.record_origin(wanted)
    kept = f" What it abandons is kept in {aside.folder} until you remove it." if aside.folder.exists() else ""
    yield f"The run goes back to the snapshot {options.from_snapshot}.{kept}"
    yield (
        "The optimizer state returns in a Trainer and where the script calls recover(), unless the script "
        "loads a later checkpoint of its own."
    )
    yield from changes


def rescue_links(options: LaunchOptions) -> list[Path]:
    """Lists the links to weights that had no room in the state directory."""
    directory = options.directory
    return [one for one in [*directory.path.glob(directory.moved("*").name), directory.rescued] if target_of(one)]


def restore_rescued(options: LaunchOptions, undo: ExitStack) -> Iterator[str]:
    directory = options.directory
    for link in rescue_links(options):
        source, changes, aside = target_of(link) or link, _lost_changes(options), Aside(options, undo)
        target = options.state / source.name if source.name.startswith("shard-") else options.state
        try:
            weights = weights_in(source)
            if not _is_ahead(options.state, source if target == options.state else source.parent):
                _clear(target, aside, undo, [directory.origin_file, directory.learner_states, directory.timeline_file])
                copy_missing(weights, target)
            aside.move(directory.path, [link])
        except (OSError, ValueError) as error:
            raise CommandError(
                f"the newest weights were rescued to {source}, and cannot be copied back: {error}. Make room or bring "
                f"that directory back, or remove the link {link} to continue from older weights",
                1,
            ) from None
        yield f"The rescued weights are back in {options.state}. You can remove {source} and {aside.folder}."
        yield from changes if link == directory.rescued else ()


def _is_ahead(state: Path, source: Path) -> bool:
    """Returns whether the state has overtaken rescued weights, because room was made before the launcher died."""
    with suppress(OSError):
        here, there = (light.stored_state(str(one))[0] for one in (state, source))
        return not lacking(here, there) and any(here.get(index, 0) > steps for index, steps in there.items())
    return False


def _clear(folder: Path, aside: Aside, undo: ExitStack, but: Sequence[Path]) -> None:
    """Sets a directory's entries aside. It stays itself, since it may be a link or a mount point."""
    if folder.name.startswith("shard-"):
        aside.move(folder.parent, [folder])
        undo.callback(shutil.rmtree, folder, ignore_errors=True)
    folder.mkdir(exist_ok=True)
    aside.move(folder, entries_of(folder, but))
    undo.callback(lambda: _remove(entries_of(folder, but)))


def _remove(entries: Iterable[Path]) -> None:
    for entry in entries:
        shutil.rmtree(entry) if entry.is_dir() else entry.unlink()


def _lost_changes(options: LaunchOptions) -> list[str]:
    changed: dict[str, str] = {}
    with suppress(OSError):
        changed = light.stored_state(str(options.state))[2]
    flags = " ".join(f"--setting {name}={value}" for name, value in changed.items())
    return [f"Earlier changes by `diloco ctl set` no longer apply. To keep them, launch with {flags}."] if flags else []
