"""The state directory of real syncers that are killed, and `diloco export`."""

from __future__ import annotations

import random
import shutil
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from launch import output_of
from launched import until
from light import end_light, events_of, start_light, wait_all_merged
from safetensors import safe_open
from safetensors.torch import load_file, load_model
from tiny_learner import fingerprint, make_model
from toys import QUICK, small_model

import diloco
from diloco._lab.testing import ProcessError
from diloco._model.native import _C
from diloco._tools.replay.replay import replay, write_safetensors
from diloco.audit import read_events
from diloco.cli.export import run_export

pytestmark = pytest.mark.timeout(300)


def stored(folder: Path) -> dict[str, torch.Tensor]:
    weights, _, damage = _C.read_stored_weights(str(folder))
    assert not damage
    return {name: tensor for name, tensor, _, _ in weights}


def stored_versions(folder: Path) -> list[tuple[int, int]]:
    return _C.read_stored_weights(str(folder))[1]


def wait_all_stored(syncer) -> None:
    """Rounds need not wait for the disk. Fragments are stored in turn, and one may be under way."""
    status = syncer.status()
    goal = status["storage"]["stored"] + len(status["fragments"]) + 1
    until(lambda: syncer.status()["storage"]["stored"] >= goal, syncer.tail)


def published(syncer) -> dict[int, int]:
    """Outer steps of every fragment that learners may have been sent, as far as the log shows."""
    newest: dict[int, int] = {}
    for event in syncer.events:
        if event["event"] in ("published", "init"):
            newest[event["fragment"]] = event["version"][1]
    return newest


def test_a_run_outlives_all_its_processes(run, tmp_path):
    """Also F129, F130: the next incarnation has the weights and the momentum; new learners take the weights up."""
    folder = tmp_path / "state"
    momentum = {"outer_optimizer": "nesterov", "outer_lr": 0.5, "outer_momentum": 0.3}
    old = run.syncer(options=["--state-dir", str(folder)], durability="merge", **momentum)
    learners = [run.learner(old, name, seed=i) for i, name in enumerate("ab")]
    first_loss = learners[0].wait_for("joined")["held_out"]
    for one in learners:
        old.wait_merges(one.learner_id, 100, start=0)  # steps would say nothing of the global weights
    assert old.kill() == -signal.SIGKILL
    for one in learners:
        one.kill()
    before, versions = stored(folder), stored_versions(folder)
    for fragment, n in published(old).items():
        assert versions[fragment][1] >= n

    new = run.restart(old)
    assert new.status()["storage"]["state_dir"] == str(folder)
    late = run.learner(new, "c", seed=5, init_seed=77)
    joined = late.wait_for("joined")
    assert [version[1] for version in joined["versions"]] == [n for _, n in versions]
    assert min(version[0] for version in joined["versions"]) > max(epoch for epoch, _ in versions)
    model = make_model(64, 2, 0)
    model.load_state_dict(before)
    assert joined["fingerprint"] == fingerprint(model)
    assert joined["held_out"] < 0.7 * first_loss
    new.wait_merges("c", 4)
    run.end(new, late)


def half_written(folder: Path) -> bool:
    """Whether there is a file that no manifest names."""
    named = "".join(file.read_text() for file in folder.glob("manifest*.json") if "next" not in file.name)
    return any(file.name not in named for file in folder.glob("fragment-*"))


def test_killed_at_random_moments_of_storing_nothing_published_is_lost(run, process, tmp_path, sized, record_property):
    """With durability = merge (F117). The learners come back by themselves, no token is merged twice (wire case 71),
    and the tape of all incarnations replays."""
    folder, capture = tmp_path / "state", str(tmp_path / "capture")
    settings = {"sync_every": 4, "outer_optimizer": "nesterov", "outer_momentum": 0.5, "heartbeat_timeout_s": 60}
    syncer = run.syncer(options=["--state-dir", str(folder), "--capture", capture], durability="merge", **settings)
    fleets = start_light(process, syncer.endpoint, 4, step_s=0.001, ledger_dir=run.ledgers)
    wait_all_merged(syncer, 4)
    dice, in_a_write = random.Random(7), 0
    for _ in range(sized("kills", 3, 100)):
        time.sleep(dice.uniform(0.0, 0.05))  # the random moment
        assert syncer.kill() == -signal.SIGKILL
        in_a_write += half_written(folder)
        stored(folder)  # nothing is damaged
        versions = stored_versions(folder)
        for fragment, n in published(syncer).items():
            assert versions[fragment][1] >= n, f"fragment {fragment}: {n} was published, {versions[fragment]} is stored"
        syncer = run.restart(syncer)
        syncer.wait_line("recovered from storage")
        wait_all_merged(syncer, 4)
        assert {event["from"] for event in events_of(syncer, "recover")} == {"storage"}  # no learner had anything newer
    end_light(fleets)
    rounds = run.end(syncer)["rounds"]
    assert not half_written(folder)
    report, _ = replay(read_events(run.logs)[0], capture)
    assert report["trouble"] is None and report["versions"] > rounds
    record_property("kills in the middle of a save", in_a_write)
    record_property("versions replayed", report["versions"])


def test_what_was_not_stored_comes_back_from_the_learners(run, tmp_path):
    """durability = async, and a directory that is older than what the learners hold."""
    folder, copy = tmp_path / "state", tmp_path / "copy"
    old = run.syncer(options=["--state-dir", str(folder)])
    learners = [run.learner(old, name, seed=i) for i, name in enumerate("ab")]
    for one in learners:
        old.wait_merges(one.learner_id, 4, start=0)
    wait_all_stored(old)
    assert old.status()["storage"]["error"] == ""
    old.kill()
    shutil.copytree(folder, copy)
    middle = run.restart(old)
    for one in learners:
        middle.wait_merges(one.learner_id, 12, start=0)
    middle.kill()
    newest = published(middle)
    shutil.rmtree(folder)
    copy.rename(folder)
    new = run.restart(middle)
    new.wait_line("newer than the stored")
    for fragment, n in newest.items():
        recovered = new.wait_for("recover", lambda event, fragment=fragment: event["fragment"] == fragment)
        assert recovered["from_version"][1] >= n - 1  # the last one may have been on its way
    for one in learners:
        new.wait_merges(one.learner_id, 2, start=0)
    run.end(new, *learners)


def test_a_second_syncer_on_the_same_directory_is_refused(syncer, tmp_path):
    first = syncer(options=["--state-dir", str(tmp_path)])
    with pytest.raises(ProcessError, match=f"in use by process {first.pid} on host"):
        syncer(options=["--state-dir", str(tmp_path)])
    with pytest.raises(OSError, match="in use by"):
        diloco.Syncer(preset="none", state_dir=tmp_path)


def test_another_run_is_refused(syncer, tmp_path):
    with (
        diloco.Syncer(**QUICK, state_dir=tmp_path, run_id="one", shutdown_s=0.5) as first,
        diloco.Learner(small_model(), first.endpoint, run_id="one"),
    ):
        pass
    with pytest.raises(ProcessError, match="holds a run with run_id = one, this syncer has two"):
        syncer(options=["--state-dir", str(tmp_path)], run_id="two")
    with pytest.raises(ValueError, match="holds a run with num_fragments"):
        diloco.Syncer(preset="none", state_dir=tmp_path, run_id="one", num_fragments=17)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    folder = tmp_path / "disk"
    folder.mkdir()
    output_of("mount", "-t", "tmpfs", "-o", "size=256k", "tmpfs", folder)
    yield folder
    output_of("umount", "-l", folder)


def fill(file: Path) -> None:
    with file.open("ab", buffering=0) as out, pytest.raises(OSError, match="No space"):
        while True:
            out.write(bytes(4096))


@pytest.mark.netns  # root, too
def test_a_disk_that_the_kept_versions_would_fill_is_named_at_the_start(syncer, small_disk):
    running = syncer(state_dir=small_disk / "state", keep_versions=1000)
    with diloco.Learner(torch.nn.Linear(128, 128), running.endpoint):
        assert "lower keep_versions" in running.wait_line("[storage-space]")


@pytest.mark.netns  # root, too
def test_a_full_disk_stops_no_training_and_is_said(run, small_disk):
    """F119."""
    filler = small_disk / "filler"
    syncer = run.syncer(options=["--state-dir", str(small_disk / "state")])
    learner = run.learner(syncer, "a")
    syncer.wait_merges("a", 4, start=0)
    wait_all_stored(syncer)
    while not syncer.status()["storage"]["error"]:  # what it removes itself is filled, too
        fill(filler)
        learner.steps(3)
    syncer.wait_line("No space left on device")
    syncer.wait_line("[storage-failed]")
    syncer.wait_merges("a", 4)
    stored(small_disk / "state")  # what was there is whole
    filler.unlink()
    assert "[storage-recovered]" in syncer.wait_line("versions are stored again")
    run.end(syncer, learner)


@pytest.mark.netns
def test_a_full_or_read_only_disk_is_refused_at_start(syncer, small_disk):
    fill(small_disk / "filler")
    with pytest.raises(ProcessError, match="No space left on device"):
        syncer(options=["--state-dir", str(small_disk)])
    output_of("mount", "-o", "remount,ro", small_disk)
    with pytest.raises(ProcessError, match="Read-only file system"):
        syncer(options=["--state-dir", str(small_disk)])


def test_the_public_library_reads_every_file(tmp_path: Path) -> None:
    with (
        diloco.Syncer(
            **QUICK, state_dir=tmp_path, outer_optimizer="nesterov", outer_momentum=0.5, shutdown_s=0.5
        ) as syncer,
        diloco.Learner(small_model(), syncer.endpoint) as learner,
    ):
        learner.close()
    newest = {f"{epoch}.{n}" for epoch, n in stored_versions(tmp_path)}
    found = {}
    for file in tmp_path.glob("*.safetensors"):
        with safe_open(file, "pt") as opened:
            assert opened.metadata()["format"] == "diloco.fragment.1"
            if opened.metadata()["version"] in newest:
                found |= {key: opened.get_tensor(key) for key in opened.keys()}  # noqa: SIM118
    assert found["merged_to"].shape[1] == 2
    for name, tensor in stored(tmp_path).items():
        assert torch.equal(found[f"theta.{name}"], tensor)
        assert found[f"outer0.{name}"].shape == tensor.shape


def test_export_is_the_model_from_a_live_syncer_and_from_a_directory(tmp_path: Path, capsys) -> None:
    model = small_model().to(torch.bfloat16)
    live, stored_file = tmp_path / "live.safetensors", tmp_path / "stored.safetensors"
    with diloco.Syncer(**QUICK, state_dir=tmp_path / "state", durability="merge", shutdown_s=0.5) as syncer:
        assert run_export(syncer.endpoint, live, 1.0) == 1  # no weights yet
        assert "no learner has joined" in capsys.readouterr().err
        with diloco.Learner(model, syncer.endpoint):
            assert run_export(syncer.endpoint, live, 30.0) == 0
            assert run_export(str(tmp_path / "state"), stored_file, 1.0) == 0  # while the syncer has it
    assert live.read_bytes() == stored_file.read_bytes()
    tensors = load_file(live)
    assert tensors.keys() == model.state_dict().keys()
    for name, tensor in model.state_dict().items():
        assert tensors[name].dtype == tensor.dtype
        assert torch.equal(tensors[name], tensor)
    assert run_export("nonsense", live, 1.0) == 2
    assert run_export(str(tmp_path), live, 1.0) == 1
    assert run_export(str(tmp_path / "state"), tmp_path / "no" / "file", 1.0) == 2


def test_tied_tensors_are_exported_once_and_the_tie_is_recorded(tmp_path: Path) -> None:
    """F122."""

    class Tied(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.embed = torch.nn.Embedding(50, 8)
            self.head = torch.nn.Linear(8, 50, bias=False)
            self.head.weight = self.embed.weight

    model, other, file = Tied(), Tied(), tmp_path / "model.safetensors"
    with diloco.Syncer(**QUICK, shutdown_s=0.5) as syncer, diloco.Learner(model, syncer.endpoint):
        assert run_export(syncer.endpoint, file, 30.0) == 0
    assert file.stat().st_size < 50 * 8 * 4 + 1000
    load_model(other, str(file))
    assert torch.equal(other.head.weight, model.head.weight)


def test_odd_tensors_are_written(tmp_path: Path) -> None:
    tensors = [("scalar", torch.tensor(2.0), [], "float64"), ("empty", torch.zeros(0, 3), [], "float16")]
    write_safetensors(tmp_path / "odd", tensors)
    back = load_file(tmp_path / "odd")
    assert back["scalar"].item() == 2.0
    assert back["scalar"].dtype == torch.float64
    assert back["empty"].shape == (0, 3)
