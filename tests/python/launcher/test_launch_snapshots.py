"""`diloco launch` takes snapshots, goes back to one, and continues a stopped run with its optimizer state."""

from __future__ import annotations

import os
import re
import shutil
import signal
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from launch import SUPPORT, run_diloco
from launched import logs, status_of, training, until
from recovering import assert_equal
from safetensors.torch import load_file

from diloco._C_light import LearnerState
from diloco._checkpoint.run_directory import RunDirectory
from diloco._checkpoint.snapshot import read_index
from diloco._lab.testing import Process
from diloco._launcher.core import retention
from diloco._launcher.core.view import View
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.snapshots import Snapshots
from diloco._launcher.state.going_back import clear_untrained, go_back, wanted_snapshot
from diloco._model.state.serialise import unpack

SCRIPT = SUPPORT / "recovering_script.py"
LAUNCH = ("launch", "--preset", "auto", "--out", "run")
RELEASED = Path(__file__).parents[2] / "released"
pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("warm_starts")]


def noted(directory: Path, when: str, count: int) -> list[dict[str, Any]]:
    """By learner and rank. The notes are removed."""
    until(lambda: len(list(directory.glob(f"seen/{when}-?-?"))) == count, lambda: logs(directory / "run"))
    files = sorted(directory.glob(f"seen/{when}-?-?"))
    notes = [torch.load(file) for file in files]
    for file in files:
        file.unlink()
    return notes


def interrupt(launcher: Process) -> str:
    launcher.send_signal(signal.SIGINT)
    assert launcher.wait() == 130, launcher.tail()
    return "\n".join(launcher.stdout_lines)


def contents(folder: Path) -> dict[Path, bytes]:
    return {file.relative_to(folder): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def first_versions(folder: Path) -> dict[str, torch.Tensor]:
    """The weights and outer state in the oldest file of each fragment."""
    files = sorted(folder.rglob("fragment-*"), key=lambda file: file.stem.rpartition("-")[2], reverse=True)
    return {name: one for file in files for name, one in load_file(file).items() if name != "merged_to"}


@pytest.mark.parametrize(("learners", "ranks", "shards"), [(2, 1, 2), (1, 2, 1)])
def test_a_run_goes_back_once_and_then_continues(learners, ranks, shards, program, tmp_path: Path) -> None:
    run, names = RunDirectory(tmp_path / "run"), [f"learner-{index}" for index in range(learners)]
    command = [*LAUNCH, "--learners", learners, "--ranks", ranks, "--shards", shards, "--keep-snapshots", 2]

    def start(*words: object) -> tuple[Process, list[dict[str, Any]]]:
        launcher = program(*command, *words, SCRIPT, module="diloco", cwd=tmp_path)
        return launcher, noted(tmp_path, "start", learners * ranks)

    (tmp_path / "hold").touch()
    launcher, _ = start("--snapshot-every-s", 0.2)
    (tmp_path / "hold").unlink()
    launcher.wait_line("Took the snapshot run/snapshots/0003", stream="stdout")
    assert "A snapshot goes to" not in interrupt(launcher)  # They take too little of the disk to mention.
    assert sorted(run.snapshots.iterdir()) == run.taken()
    good, later = run.taken()
    abandoned, model = contents(run.path / "state"), (run.path / "model.safetensors").read_bytes()

    (tmp_path / "hold").touch()
    (run.learners / "learner-0/later.pt").touch()
    command += ["--from-snapshot", good.relative_to(tmp_path)]
    launcher, began = start("--setting", "keep_versions=1000")
    parts = [unpack(good / f"learner-{index}-part-0.safetensors") for index in range(learners)]
    for at, seen in enumerate(began):
        steps, moments = parts[at // ranks]["account"]["steps"], parts[at // ranks]["moments"]["0.weight"]
        assert_equal(seen, moments | {"loop": steps, "schedule": steps, "own": seen["counted"], "counted": seen["own"]})
        merged = read_index(good)["learners"][f"learner-{at // ranks}"]["merged_to"]
        assert min(merged) <= seen["own"] <= max(merged) + ranks  # The unmerged work is dropped, and read again.
    tokens = status_of(run.path)["run_tokens"] - sum(one["loop"] for one in began)
    assert any(name.startswith("outer0.") and one.any() for name, one in first_versions(good).items())
    (tmp_path / "hold").unlink()
    assert contents(run.path / "abandoned-1/state") == abandoned
    assert list(run.path.rglob("later.pt")) == [run.path / "abandoned-1/learners/learner-0/later.pt"]
    assert (run.path / "abandoned-1/model.safetensors").read_bytes() == model
    assert (run.taken(), [one.name for one in run.abandoned()]) == ([good], [later.name])
    for name in names:
        training(run.path, name, incarnation=2)
    said = interrupt(launcher)
    cleared = {name: torch.zeros_like(one) for name, one in first_versions(good).items() if name.startswith("outer0.")}
    assert_equal(first_versions(run.path / "state"), first_versions(good) | cleared)
    ended = noted(tmp_path, "end", learners * ranks)
    unit = "steps" if ranks == 1 else "samples"  # Each rank counts its one sample.
    assert f"has trained on {tokens + sum(seen['loop'] for seen in ended):,} {unit}" in said

    launcher, began = start("--snapshot-every-s", 0.2, "--keep-snapshots", 1)
    for seen, before in zip(began, ended, strict=True):
        assert_equal(seen, before | {"schedule": before["loop"], "counted": before["own"]})
    launcher.wait_line("Took the snapshot", stream="stdout")
    said = interrupt(launcher)
    assert "already, so it continues" in said and "is not used" not in said
    assert not (run.path / "abandoned-2").exists() and run.taken()[0] == good


STEADY = """
import sys, time, torch, diloco
model = torch.nn.Sequential(torch.nn.Linear(64, 64), torch.nn.Linear(64, 64))
optimizer = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), float(sys.argv[1])), model)
optimizer.recover()
while True:
    sum(one.sum() for one in model.parameters()).backward()
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.01)
"""


def test_the_old_rate_moves_the_weights_no_further_after_going_back_unless_the_momentum_is_kept(program, tmp_path):
    (tmp_path / "train.py").write_text(STEADY)
    launch = ["launch", "--preset", "auto", "--learners", 1, "--setting", "keep_versions=1000"]
    launcher = program(*launch, "--out", "run", "train.py", 0.1, module="diloco", cwd=tmp_path)
    training(tmp_path / "run", "learner-0")
    assert run_diloco("snapshot", "run", "kept", cwd=tmp_path).returncode == 0
    interrupt(launcher)
    assert run_diloco("export", "kept", "kept.safetensors", cwd=tmp_path).returncode == 0
    before, moved = load_file(tmp_path / "kept.safetensors"), {}
    (tmp_path / "train.py").write_text(STEADY.replace("while True", "for _ in range(100)"))
    for out, *keep in (["run"], ["other"], ["new", "--keep-momentum"]):
        done = run_diloco(*launch, "--from-snapshot", "kept", *keep, "--out", out, "train.py", 1e-6, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
        after = load_file(tmp_path / out / "model.safetensors")
        moved[out] = max((after[name] - before[name]).abs().max() for name in before)
    assert max(moved["run"], moved["other"]) < moved["new"] / 10
    assert_equal(first_versions(tmp_path / "new/state"), first_versions(tmp_path / "kept"))
    RunDirectory(tmp_path / "run").origin_file.unlink()
    done = run_diloco(
        *launch, "--from-snapshot", "kept", "--keep-momentum", "--out", "run", "train.py", 1e-6, cwd=tmp_path
    )
    assert done.returncode == 0, done.stderr
    assert_equal(first_versions(tmp_path / "run/state"), first_versions(tmp_path / "kept"))


def test_a_larger_budget_continues_with_the_state_that_fits(tmp_path: Path) -> None:
    def launch(budget: int, ranks: int, *arguments: str) -> tuple[str, list[Any], list[Any]]:
        words = ["--learners", 1, "--ranks", ranks, "--max-tokens", budget, SCRIPT, *arguments]
        done = run_diloco(*LAUNCH, *words, cwd=tmp_path)
        assert done.returncode == 0, done.stderr + logs(tmp_path / "run")
        return done.stdout, noted(tmp_path, "start", ranks), noted(tmp_path, "end", ranks)

    _, _, halves = launch(40, 2, "fsdp")
    said, (whole,), _ = launch(80, 1, "slow")
    assert_equal(whole["exp_avg"], torch.cat([half["exp_avg"] for half in halves]))
    assert whole["loop"] == whole["schedule"] == whole["step"] == halves[0]["loop"]
    assert whole["own"] == 2 * whole["loop"] and "is not restored" not in said
    assert "learning rate from 0.01 to 0.001" in said

    said, (fresh,), _ = launch(120, 1, "sgd")
    assert fresh["loop"] == 0 and re.search("learner-0 warning: .* it trains with AdamW, this learner with SGD", said)


def test_a_learner_without_a_donor_takes_the_newest_snapshot_and_a_plain_script_its_data_position(program, tmp_path):
    command, run = [*LAUNCH, "--learners", 1], RunDirectory(tmp_path / "run")
    launcher = program(*command, "--snapshot-every-s", 0.2, SCRIPT, module="diloco", cwd=tmp_path)
    noted(tmp_path, "start", 1)
    launcher.wait_line("Took the snapshot run/snapshots/0002", stream="stdout")
    (tmp_path / "hold").touch()
    os.kill(training(run.path, "learner-0")["pid"], signal.SIGKILL)
    (seen,) = noted(tmp_path, "start", 1)
    newest, in_summary = map(Path, re.findall(r"in snapshot '(.*)', and may be outdated", interrupt(launcher)))
    assert newest == in_summary
    assert not newest.name.startswith("0001")
    assert min(seen["own"], seen["loop"]) >= unpack(newest / "learner-0-part-0.safetensors")["account"]["steps"]

    launcher = program(*command, "--from-snapshot", newest.name, SCRIPT, "plain", module="diloco", cwd=tmp_path)
    (seen,) = noted(tmp_path, "start", 1)
    merged = read_index(newest)["learners"]["learner-0"]["merged_to"]
    assert seen["counted"] == status_of(run.path)["run_tokens"] == min(merged)
    assert newest.name.endswith(f"-at-{max(merged)}-tokens")
    assert "and where the script calls recover()" in interrupt(launcher)


@pytest.mark.parametrize("linked", [False, True])
def test_a_snapshot_that_cannot_be_used_changes_nothing(linked: bool, tmp_path: Path) -> None:
    out = shutil.copytree(RELEASED / "d5b3c54/run", tmp_path / "run")
    if linked:
        (out / "state").symlink_to((out / "state").rename(tmp_path / "disk"))
    for name, pattern in (("other", "none"), ("weights", "fragment-0000*"), ("moments", "learner-0-part*")):
        for file in shutil.copytree(RELEASED / "521c019/snapshot", tmp_path / name).glob(pattern):
            file.write_bytes(file.read_bytes()[:-1])
    before = contents(out / "state"), (out / "model.safetensors").read_bytes()
    for name, why in {"typo": "no snapshot", "other": "a run with", "weights": "whole", "moments": "damaged"}.items():
        done = run_diloco(*LAUNCH, "--from-snapshot", name, SCRIPT, cwd=tmp_path)
        assert done.returncode != 0 and why in done.stderr, done.stderr
        assert "start-refused" in (out / "result.json").read_text()
        assert (contents(out / "state"), (out / "model.safetensors").read_bytes()) == before
        assert not list(tmp_path.rglob("abandoned-*"))


def test_snapshots_leave_room_for_the_run_and_a_failed_one_leaves_nothing(monkeypatch, tmp_path: Path) -> None:
    options = LaunchOptions([], str(tmp_path), 1, 1, 1, None, 0, 1.0, snapshot_every_s=1e-9)
    options.make_directory()
    view = View({"learner-0": LearnerState(connected=True)}, size=4000)
    for tokens in range(3):
        (folder := options.directory.next_snapshot(tokens)).mkdir(parents=True)
        (folder / "file").write_bytes(bytes(10_000))
    taken, said, disk = options.directory.taken(), [], SimpleNamespace(free=23_000)  # it needs 24,000 and spares 20,000
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    snapshots = Snapshots(options, ["no address"], said.append)
    snapshots.announce(view)
    assert "too little" in said.pop()
    with monkeypatch.context() as roomy:
        roomy.setattr(disk, "free", 10**9)
        snapshots.announce(view)
    assert not said
    with pytest.raises(OSError, match=r"it needs 23\.4 KiB"):
        next(snapshots.take(lambda: view, str))
    assert options.directory.taken() == taken

    disk.free = 40_000
    task = snapshots.take(lambda: view, str)
    with pytest.raises(OSError, match="no address"):
        until(lambda: next(task))
    assert "removed early" in said[0]
    assert sorted(options.directory.snapshots.iterdir()) == taken[::2]


def test_a_renamed_snapshot_is_found_by_its_name(tmp_path):
    index = next((Path(__file__).parents[2] / "released" / "521c019").rglob("snapshot.json"))
    kept = shutil.copytree(index.parent, tmp_path / "snapshots" / "keep")
    options = SimpleNamespace(directory=RunDirectory(tmp_path), from_snapshot="keep")
    assert wanted_snapshot(options).folder == kept.resolve()


@pytest.mark.parametrize("every_h", [0.25, 1, 1.1, 4])
def test_by_default_one_snapshot_is_about_a_day_old(every_h):
    times = []
    for number in range(1000):
        times.append(now := 3600 * every_h * number)
        last, times = times[-3:], [times[index] for index in sorted(retention.kept(times, None))]
        assert times[-3:] == last and len(times) <= retention.MOST_KEPT
        assert min(now, 20 * 3600) <= now - times[0] < 29 * 3600
    assert retention.kept(times, 2) == {len(times) - 2, len(times) - 1}


class CrashError(BaseException):
    pass


def test_going_back_is_completed_by_the_same_command_wherever_a_crash_has_left_it(monkeypatch, tmp_path):
    def prepare(moves_until_crash):
        out = shutil.copytree(RELEASED / "7e497f7/a", tmp_path / str(moves_until_crash))
        shutil.copytree(out / "snapshots/kept", out / "snapshots/0007-at-6000-tokens")
        options, moves = LaunchOptions([], str(out), 1, 1, 1, None, 0, 1.0, from_snapshot="kept"), []

        def rename(source, target, really=Path.rename):
            if len(moves) == moves_until_crash:
                raise CrashError
            moves.append(source)
            return really(source, target)

        with monkeypatch.context() as patch, suppress(CrashError):
            patch.setattr(Path, "rename", rename)
            list(go_back(options, wanted_snapshot(options), ExitStack()))
        if wanted := wanted_snapshot(options):
            list(go_back(options, wanted, ExitStack()))
        files = contents(out)
        return len(moves), [file for file in sorted(files) if "abandoned" not in str(file)], sorted(files.values())

    count, *undisturbed = prepare(-1)
    assert count > 10 and all(list(prepare(moves)[1:]) == undisturbed for moves in range(count))


@pytest.mark.parametrize("sample", ["7e497f7/a", "d5b3c54/run"])
@pytest.mark.parametrize("pattern", ["manifest.json", "manifest*", "fragment-*"])
@pytest.mark.parametrize("harm", [Path.unlink, lambda file: file.write_text("{")], ids=["lost", "damaged"])
def test_a_damaged_state_is_not_taken_for_an_untrained_one(sample, pattern, harm, tmp_path):
    out = shutil.copytree(RELEASED / sample, tmp_path / "run")
    for file in list((out / "state").rglob(pattern)):
        harm(file)
    before = contents(out)
    list(clear_untrained(LaunchOptions([], str(out), 1, 1, 1, None, 0, 1.0), ExitStack()))
    assert contents(out) == before
