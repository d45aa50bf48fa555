"""Takes snapshots of a launched run and removes old ones, as far as its disk allows."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Generator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from diloco._base.display import units
from diloco._base.errors import coded, counted
from diloco._base.footprint import MOMENTS, WEIGHTS, snapshots_that_fit
from diloco._base.light import light
from diloco._base.patience import PAUSE_S
from diloco._checkpoint.atomic import move
from diloco._checkpoint.export.extra_files import copy_extra_files, extra_files_of, template_of
from diloco._checkpoint.snapshot import taken_at
from diloco._launcher.core import retention
from diloco._launcher.core.events import ending_of
from diloco._launcher.core.view import View
from diloco._launcher.options import LaunchOptions, learner_name
from diloco._launcher.shell.child import module_child
from diloco._launcher.state.presence import read_record
from diloco._launcher.state.room import footprint_of

_UNFINISHED = "unfinished-snapshot"
_NOTABLE_SHARE = 0.1  # of the free disk


class Snapshots:
    """Takes one snapshot at a time. `syncer` are the arguments with which a command reaches the syncer."""

    def __init__(self, options: LaunchOptions, syncer: list[str], say: Callable[[str], None]) -> None:
        self._options, self._syncer, self._say = options, syncer, say
        self._directory = options.directory
        self._own = learner_name("*", options.site) if options.listen else "*"  # other sites keep their own state
        origin = self._directory.origin()
        self._pinned = origin.folder if origin else None
        self._target = self._directory.snapshots / _UNFINISHED
        self._size = 0  # of the last one
        self._remove_drafts()

    def take(self, view: Callable[[], View], metrics_at: Callable[[int], str]) -> Generator[None, None, None]:
        """Yields until the snapshot is complete. Raises OSError. If it is cancelled, it leaves no unfinished one.

        `metrics_at` describes what the scripts have reported nearest to so many tokens.
        """
        if not self._options.keep_snapshots:
            self._thin(snapshots_that_fit(self._expected(view())) - 1)
        self._make_room(self._expected(view()), self._reserve(view()))
        words = [f"--patience-s={PAUSE_S}", f"--learners={self._own}", *self._syncer, str(self._target.absolute())]
        child = module_child("snapshot", ["diloco", "snapshot", *words], self._options)
        child.start()
        try:
            while (code := child.returncode) is None:
                self._check_room(view())
                yield
            if not self._is_complete():
                said = child.last_output().rpartition("\n")[2]
                raise OSError(f"its process {ending_of(code).text} ({said}); see {child.log}")
            self._keep(metrics_at)
        finally:
            child.kill()
            if self._is_complete():  # It has become complete at the last moment.
                with suppress(OSError):
                    self._keep(lambda _: "")
            self._remove_drafts()

    def _is_complete(self) -> bool:
        return (self._target / "snapshot.json").exists()

    def _remove_drafts(self) -> None:
        for draft in self._directory.snapshots.glob(f"{self._target.name}*"):
            shutil.rmtree(draft, ignore_errors=True)

    def announce(self, view: View) -> None:
        """Says how much room the snapshots will take, unless that is a small part of the disk."""
        options, each = self._options, self._expected(view)
        held, count = sum(map(_size_of, self._rotating())), options.keep_snapshots or snapshots_that_fit(each) - 1
        needed, free = (count + 1) * each, self._free()
        short = needed - held + self._reserve(view) > free
        if not short and needed < _NOTABLE_SHARE * free:
            return
        self._say(
            f"A snapshot goes to {self._directory.snapshots} every {units.duration(options.snapshot_every_s)}. With "
            f"Adam each takes about {units.size(each)}, so keeping {count} and writing the next needs "
            f"{units.size(needed)}. The disk has {units.size(free)} free"
            + (", which is too little beside the run's own files, so fewer or none are kept." if short else ".")
        )

    def _make_room(self, size: int, reserve: int) -> None:
        """Removes older snapshots if that frees enough. The newest stays until it has a successor."""
        older = self._rotating()[:-1]
        lacking = size + reserve - self._free()
        if lacking > sum(map(_size_of, older)):
            raise OSError(
                f"it needs {units.size(size)} and must leave {units.size(reserve)} to the run, but the disk has "
                f"{units.size(self._free())} free. Make room, or make {self._directory.snapshots} a symbolic link to "
                "another disk"
            )
        for folder in older if self._options.keep_snapshots else reversed(older):  # the old ones are the rare ones
            if lacking > 0:
                lacking -= _size_of(folder)
                _remove(folder)
                self._say(f"{folder} was removed early, to make room for the next snapshot.")

    def _check_room(self, view: View) -> None:
        if self._free() < self._reserve(view) and not self._target.exists():
            drafts = self._directory.snapshots.glob(f"{self._target.name}.partial-*")
            self._size = max(self._expected(view), sum(map(_size_of, drafts)))
            raise OSError("it would have taken the disk space that the run needs")

    def _keep(self, metrics_at: Callable[[int], str]) -> None:
        copy_extra_files(self._directory.path, self._target)
        self._size = _size_of(self._target)
        tokens = light.stored_state(self._target)[1]
        taken = move(self._target, self._directory.next_snapshot(tokens))
        learners = _learners_in(taken)
        self._thin(snapshots_that_fit(self._size))
        about = [units.size(self._size), counted(learners, "learner"), metrics_at(tokens)]
        self._say(f"Took the snapshot {taken} ({', '.join(filter(None, about))}).")
        for name, why in read_record(taken / "snapshot.json").get("missing", {}).items():
            self._say(coded("state-not-kept", f"Warning: learner '{name}' is not in that snapshot ({why})."))

    def _thin(self, room: int) -> None:
        rotating = self._rotating()
        last_with_learners = list(filter(_learners_in, rotating))[-1:]
        kept = retention.kept([taken_at(folder) for folder in rotating], self._options.keep_snapshots, room)
        for index, folder in enumerate(rotating):
            if index not in kept and folder not in last_with_learners:
                _remove(folder)

    def _rotating(self) -> list[Path]:
        return [folder for folder in self._directory.taken() if folder.resolve() != self._pinned]

    def _free(self) -> int:
        self._directory.snapshots.mkdir(exist_ok=True)
        return shutil.disk_usage(self._directory.snapshots).free

    def _expected(self, view: View) -> int:
        connected = 0 if self._options.listen else len(view.connected)
        needs = footprint_of(self._options, view)
        return self._size or replace(needs, learners=max(needs.learners, connected)).snapshot

    def _reserve(self, view: View) -> int:
        """Returns the bytes to leave for new versions, the model, its folder and the learners' exit checkpoints."""
        models = 2 if template_of(self._directory.path) else 1
        frozen = sum(file.stat().st_size for file in extra_files_of(self._directory.path))
        needs = footprint_of(self._options, view)
        return frozen + needs.version + (WEIGHTS * models + MOMENTS * needs.learners) * needs.parameters


def _learners_in(folder: Path) -> int:
    return len(list(folder.glob("learner-*-schedule.safetensors")))


def _size_of(folder: Path) -> int:
    """Returns a snapshot's bytes, without the files that it shares with the state directory."""
    return sum(one.st_size for one in map(Path.stat, folder.iterdir()) if one.st_nlink == 1)


def _remove(folder: Path) -> None:
    """Deletes a snapshot. It loses its name first, so that a half-removed one is never taken for whole."""
    shutil.rmtree(move(folder, folder.with_name(f"{_UNFINISHED}-{folder.name}")), ignore_errors=True)
