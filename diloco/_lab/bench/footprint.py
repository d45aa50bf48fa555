"""What a launched run over two sites costs in memory, disk and standstill."""

from __future__ import annotations

import json
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from diloco._base.footprint import LEARNER_MEMORY, SNAPSHOTS_BYTES, Footprint, snapshots_that_fit
from diloco._lab.bench.rows import Row
from diloco._lab.testing import LearnerProcess, ProcessError, wait_until

MEMORY_PER_PARAMETER = 90
_PATIENCE_S = 1800.0
_SITES = ("first", "joined")
# Snapshots and standstill are extrapolated to this run, with a snapshot every hour and a checkpoint every 500 steps.
_PARAMETERS, _LEARNERS, _RANKS, _SNAPSHOT_S, _CHECKPOINT_S = 8e9, 2, 4, 3600.0, 1000.0
_WATCH_S, _LOOK_S = 20.0, 0.005


def measure(millions: int, say: Callable[[str], None]) -> list[Row]:
    with (
        tempfile.TemporaryDirectory(prefix="diloco-footprint-", ignore_cleanup_errors=True) as scratch,
        closing(_Run(Path(scratch))) as run,
    ):
        folder = Path(scratch)
        say(f"two sites with {millions} million parameters")
        run.launch("first", millions, "--listen", "127.0.0.1:0", "--preset", "auto")
        run.wait_for("first.trains")  # The joining learner then receives all moments from it.
        run.command("invite", "first", "far")
        run.launch("joined", millions, "--join", "far.invite")
        run.wait_for("joined.trains")
        say("a snapshot and the joined site's copy")
        (folder / "measure").touch()
        run.command("snapshot", "--learners=learner-*", "first", "snapshot")
        run.wait_for("joined/timeline-*/weights/*/manifest-0.json")
        say("the syncer's writes")
        share = _busy_share(_keeper_of(run.launchers[0].pid), millions * 10**6)
        (folder / "end").touch()
        for launcher in run.launchers:
            launcher.wait_success(_PATIENCE_S)
        return list(_rows(folder, millions * 10**6, share))


class _Run:
    """The processes of both sites, which work in one folder."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._started = folder, ExitStack()
        self.launchers: list[LearnerProcess] = []

    def launch(self, site: str, millions: int, *options: str) -> None:
        script = ["-m", "diloco._lab.bench.footprint_learner", millions, site]
        self.launchers.append(self._start("launch", "--gpus=0", "--learners=1", f"--out={site}", *options, *script))

    def command(self, *words: str) -> None:
        self._start(*words).wait_success(_PATIENCE_S)

    def wait_for(self, pattern: str) -> None:
        wait_until(lambda: any(self._folder.glob(pattern)), pattern, self.launchers, _PATIENCE_S)

    def close(self) -> None:
        self._started.close()

    def _start(self, *words: object) -> LearnerProcess:
        process = LearnerProcess(*words, module="diloco", name=f"diloco {words[0]}", cwd=self._folder)
        return self._started.enter_context(closing(process))


def _keeper_of(launcher: int) -> Path:
    """Returns the directory in /proc of the syncer's thread that writes its state."""
    for file in Path("/proc").glob("[0-9]*/task/*/stat"):
        with suppress(OSError):
            if file.read_bytes().split()[1:4:2] == [b"(diloco-keeper)", b"%d" % launcher]:
                return file.parent
    raise ProcessError("the first site has no syncer")


def _busy_share(thread: Path, parameters: int) -> float:
    """Returns the share of the time in which a thread writes, from the start of one cut to that of a later one."""
    starts, busy_s = [], 0.0
    for began, ended, size in _bursts(thread):
        if size >= parameters:  # The smaller ones store only the records.
            starts.append(began)
            if began >= starts[0] + _WATCH_S:
                return busy_s / (began - starts[0])
        if starts:
            busy_s += ended - began
    raise ProcessError(f"the syncer has not both written and rested within {_PATIENCE_S:g} s")


def _bursts(thread: Path) -> Iterator[tuple[float, float, int]]:
    """Yields the start, the end and the bytes of each stretch in which the thread writes."""
    deadline, began, before = time.monotonic() + _PATIENCE_S, None, None
    while (now := time.monotonic()) < deadline:
        written = int((thread / "io").read_text().partition("wchar:")[2].split()[0])
        if began is None and written != before:
            began = now
        if (thread / "stat").read_text().split()[2] == "S":
            if began is not None and before is not None:
                yield began, now, written - before
            began, before = None, written
        time.sleep(_LOOK_S)


def _bytes_in(folder: Path, pattern: str = "*") -> int:
    return sum({one.st_ino: one.st_size for one in map(Path.lstat, folder.rglob(pattern))}.values())


def _rows(folder: Path, parameters: int, share: float) -> Iterator[Row]:
    scale = _PARAMETERS / parameters
    for site in _SITES:
        found = json.loads((folder / f"{site}.json").read_text())
        peak, disk = found["peak"] / parameters, _bytes_in(folder / site) / parameters
        yield _row(f"memory_{site}", f"{site} site: a learner's peak memory per parameter", peak, "B", LEARNER_MEMORY)
        most = Footprint(1, is_joined=site == "joined").finished_disk
        yield _row(f"disk_{site}", f"{site} site: --out at the end per parameter", disk, "B", most)
        still = 100 * scale / _RANKS * found["copies_s"] / _SNAPSHOT_S
        yield _row(f"standstill_{site}", f"{site} site: standstill at 8 B", still, "%", 1)
        still += 100 * scale / _RANKS * found["checkpoint_s"] / _CHECKPOINT_S
        yield _row(f"standstill_trainer_{site}", f"{site} site: the same with a Trainer's checkpoints", still, "%", 1)
    yield _row("writing", "time in which the syncer writes", 100 * share, "%", 10)
    snapshot = folder / "snapshot"
    each = int(scale * (_bytes_in(snapshot, "fragment-*") + _LEARNERS * _bytes_in(snapshot, "learner-*")))
    yield _row(
        "snapshots", "default snapshots at 8 B", each * snapshots_that_fit(each) / 1e9, "GB", SNAPSHOTS_BYTES / 1e9
    )


def _row(name: str, text: str, value: float, unit: str, bound: float) -> Row:
    ratio = value / bound
    return Row.beside(f"footprint_{name}", text, value, unit, bound, "the bound", (ratio, ratio, ratio), "<=", 1.0)
