"""A launched run on a disk that really fills up."""

from __future__ import annotations

import os
import re
import signal
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from launch import output_of, run_diloco
from launched import status_of, syncer_pids, training, until
from safetensors.torch import load_file

from diloco._base.light import light
from diloco._lab.testing import Process
from diloco._launcher.core.view import lacking

pytestmark = [pytest.mark.netns, pytest.mark.timeout(300), pytest.mark.usefixtures("warm_starts")]  # mount needs root

PRINTS = """
import os, sys, time, torch, diloco
from safetensors.torch import save_file
model = torch.nn.ParameterDict({f"w{i}": torch.nn.Parameter(torch.zeros(64, 64)) for i in range(4)})
learner = diloco.Learner(model)
while not learner.finished:
    for one in model.values():
        one.data += 0.01 * torch.randn(64, 64)
    learner.step(tokens=10**6 if os.path.exists(f"{sys.argv[1]}/hurry") else 1)
    print("a line of the log " * 20)
    time.sleep(0.01)
learner.close(flush_s=float(sys.argv[2]), finish=True)
save_file(model.state_dict(), f"{sys.argv[1]}/final.safetensors")
"""


class Run:
    def __init__(self, program: Callable[..., Process], home: Path) -> None:
        self._program, self.home, self.disk, self.out = program, home, home / "disk", home / "disk/run"

    def launch(self, *words: object, flush_s: float = 60, spare: Path | None = None) -> Process:
        """`spare` stands for all other directories that the launcher may write to."""
        command = ["launch", "--learners", 1, "--preset", "auto", "--setting", "downlink_dtype=f32", *words]
        command += ["--max-tokens", "1e6", "--out", self.out, self.home / "train.py", self.home, flush_s]
        env = dict.fromkeys(("HOME", "TMPDIR"), str(spare or self.home))
        return self._program(*command, module="diloco", cwd=spare or self.home, env=env)

    def fill_until(self, holds: Callable[[], object], launcher: Process) -> None:
        """The run's own processes free some space now and then."""

        def fill() -> object:
            with suppress(OSError), (self.disk / "ballast").open("ab", buffering=0) as file:
                while True:
                    file.write(bytes(1 << 16))
            return holds()

        until(fill, launcher.tail)

    def fill_until_said(self, text: str, launcher: Process) -> None:
        self.fill_until(lambda: any(text in line for line in launcher.stdout_lines), launcher)

    def fill_while_training(self, launcher: Process) -> None:
        training(self.out, "learner-0")
        self.fill_until_said("Error: the weights are not being stored", launcher)

    def merges(self) -> int:
        with suppress(ConnectionError):
            return status_of(self.out)["rounds_merged"]
        return 0

    def is_final(self, file: Path) -> bool:
        return all(load_file(file)[name].equal(one) for name, one in load_file(self.home / "final.safetensors").items())


@pytest.fixture
def small(program: Callable[..., Process], tmp_path: Path) -> Iterator[Run]:
    run = Run(program, tmp_path)
    (tmp_path / "train.py").write_text(PRINTS)
    run.disk.mkdir()
    output_of("mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", run.disk)
    yield run
    output_of("umount", "-l", run.disk)


@pytest.mark.parametrize(("shards", "killed"), [(2, False), (1, True)])
def test_the_newest_weights_are_rescued_and_the_same_command_takes_them_back(small: Run, shards, killed) -> None:
    launcher = small.launch("--shards", shards)
    small.fill_while_training(launcher)
    if killed:
        os.kill(syncer_pids(small.out)[0], signal.SIGKILL)
        small.fill_until_said("stores its weights in", launcher)
        launcher.wait_line("[state-moved]", stream="stdout")
    before = small.merges()
    small.fill_until(lambda: small.merges() > before + 8, launcher)
    (small.home / "hurry").touch()
    small.fill_until(lambda: not launcher.running, launcher)
    assert launcher.wait() == 1 and "with 0 learner restarts" in launcher.tail(), launcher.tail()
    (elsewhere,) = re.findall(r"the model is in (\S+)", launcher.tail())
    assert small.is_final(Path(elsewhere)) and not (small.out / "model.safetensors").exists()

    too_early = small.launch("--shards", shards)
    assert too_early.wait() == 1 and "cannot be copied back" in too_early.tail()
    (small.disk / "ballast").unlink()
    again = small.launch("--shards", shards)
    assert again.wait() == 0 and "has spent its budget already" in again.tail(), again.tail()
    assert small.is_final(small.out / "model.safetensors") and not (small.out / "rescued").is_symlink()


@pytest.mark.parametrize("room_is_made", [True, False])
def test_without_another_disk_the_syncer_waits_and_old_weights_are_no_result(small: Run, room_is_made: bool) -> None:
    launcher = small.launch(spare=small.disk)
    small.fill_while_training(launcher)
    (small.out / "model.safetensors").touch()  # of an earlier launch
    (small.home / "hurry").touch()
    small.fill_until_said("cannot be stored anywhere", launcher)
    if room_is_made:
        (small.disk / "ballast").unlink()
        assert launcher.wait() == 0 and small.is_final(small.out / "model.safetensors"), launcher.tail()
    else:
        os.kill(syncer_pids(small.out)[0], signal.SIGKILL)
        assert launcher.wait() == 1 and re.search(r"the state lacks \d+ merged rounds", launcher.tail())
        assert not (small.out / "model.safetensors").exists()


def test_rounds_that_wait_for_the_disk_leave_no_result(small: Run) -> None:
    launcher = small.launch("--setting", "durability=merge", flush_s=0.1)
    small.fill_while_training(launcher)
    (small.home / "hurry").touch()
    small.fill_until(lambda: not launcher.running, launcher)
    assert launcher.wait() == 1 and "no round could end" in launcher.tail(), launcher.tail()
    assert not (small.out / "model.safetensors").exists()


@pytest.mark.parametrize("shards", [1, 2])
def test_a_shard_that_has_left_the_disk_is_found_after_the_launcher_has_died(small: Run, shards: int) -> None:
    launcher = small.launch("--shards", shards)
    small.fill_while_training(launcher)
    os.kill(syncer_pids(small.out)[0], signal.SIGKILL)
    small.fill_until_said("stores its weights in", launcher)
    (moved,), old = small.home.glob("diloco-rescue-*/state"), light.stored_state(small.out / "state")[0]
    small.fill_until(lambda: min(light.stored_state(moved)[0].values()) > max(old.values()) + 2, launcher)
    launcher.send_signal(signal.SIGKILL)
    small.fill_until(lambda: not syncer_pids(small.out), launcher)
    assert "newer weights are in" in run_diloco("export", small.out, small.home / "old.safetensors").stderr
    (small.disk / "ballast").unlink()
    (small.home / "hurry").touch()
    again = small.launch("--shards", shards)
    assert again.wait(100) == 0 and "The rescued weights are back" in again.tail(80), again.tail()
    assert not lacking(light.stored_state(small.out / "state")[0], light.stored_state(moved)[0])
