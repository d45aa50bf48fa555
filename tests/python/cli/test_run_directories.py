"""`diloco status`, `ctl`, `snapshot` and `export` find a run by the --out of its launch."""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
from pathlib import Path

import pytest
from launch import SUPPORT, run_diloco
from launched import events, training, until

from diloco._checkpoint.run_directory import Origin, RunDirectory
from diloco.cli.target import find

RELEASED = Path(__file__).parents[2] / "released"
NO_PROCESS = 2**22 + 1


def succeeds(*words: object, **options: object) -> str:
    done = run_diloco(*words, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def exported(source: Path, tmp_path: Path) -> bytes:
    succeeds("export", source, tmp_path / "exported")
    return (tmp_path / "exported").read_bytes()


def record_launch(run: Path, syncer: str, **other: object) -> None:
    record = {"host": socket.gethostname(), "pid": os.getpid(), "syncer": syncer, "key_file": "", "syncer_key_file": ""}
    (run / "launch.json").write_text(json.dumps(record | other))


@pytest.fixture
def released(tmp_path: Path, nobody: str):
    """A copy of a directory that a release wrote, with an address at which nothing else can answer."""

    def copy(name: str) -> Path:
        run = shutil.copytree(RELEASED / name, tmp_path / name)
        for secret in run.glob("keys/*.secret"):
            secret.chmod(0o600)
        (run / "address").write_text(f"{nobody}\n")
        return run

    return copy


@pytest.mark.timeout(400)
@pytest.mark.usefixtures("warm_starts")
def test_two_sites_are_operated_by_their_directories_and_audited_after_going_back(program, tmp_path: Path) -> None:
    run, here = tmp_path / "run", tmp_path / "here"

    def launch(*words: object):
        script = SUPPORT / "recovering_script.py", "1/2" if "--join" in words else "0/2"
        return program("launch", "--learners", 1, *words, *script, module="diloco", cwd=tmp_path)

    def stop(launcher) -> None:
        launcher.send_signal(signal.SIGINT)
        assert launcher.wait() == 130, launcher.tail()

    def snapshot(name: str, incarnation: int) -> None:
        """Returns when both sites have been merged beyond it."""
        names = {training(run, learner, incarnation)["learner"] for learner in ("learner-0", "lyon.learner-0")}
        succeeds("snapshot", run, tmp_path / name)
        before = {merge["crc"] for merge in events(run, "merge")}

        def merged_since() -> set[str]:
            return {one["learner"] for e in events(run, "merge") if e["crc"] not in before for one in e["members"]}

        until(lambda: merged_since() == names)

    listen = ["--listen", "127.0.0.1:0", "--shards", 2, "--preset", "auto", "--out", run]
    first = launch(*listen)
    until((run / "address").exists, first.tail)
    succeeds("invite", run, "lyon", cwd=tmp_path)
    lyon = launch("--join", "lyon.invite", "--out", here)
    snapshot("early", 1)
    snapshot("late", 1)
    succeeds("ctl", run, "set", "outer_lr=0.25")
    succeeds("ctl", run, "pause")
    for site in (run, here):
        status = json.loads(succeeds("status", site, "--json", "-", env={"DILOCO_KEY_FILE": "of-another-run"}))
        assert status["paused"] and status["settings"]["outer_lr"] == "0.25" and len(status["shards"]) == 2
    until(lambda: not json.loads(succeeds("status", run, "--json", "-"))["rounds"])
    assert exported(here, tmp_path) == exported(run, tmp_path)
    program("status", here, "--watch", module="diloco").wait_line("lyon.learner-0", stream="stdout")
    succeeds("ctl", run, "resume")

    for incarnation, name in enumerate(("early", "late"), 2):  # The first return has abandoned the second snapshot.
        stop(first)
        first = launch(*listen, "--from-snapshot", name)
        snapshot(f"after-{name}", incarnation)
    stop(lyon)
    stop(first)
    assert exported(run, tmp_path) == (run / "model.safetensors").read_bytes()
    report, merges = json.loads(succeeds("audit", run, here, "--json", "-")), events(run, "merge")
    assert report["rounds"] == sum({merge["fragment"]: merge["version"][1] for merge in merges}.values())
    assert report["abandoned_merges"] == len(merges) - report["rounds"]
    for learner in report["learners"].values():
        partly, wholly, kept = learner["incarnations"]
        assert partly["merged"] and partly["discarded"]["abandoned"] and not partly["outstanding"]
        assert wholly["discarded"] == {"abandoned": wholly["processed"]}
        assert "abandoned" not in kept["discarded"]


@pytest.mark.parametrize("name", ["d5b3c54/run", "7e497f7/a", "7e497f7/b"])
def test_a_stopped_run_of_a_release_is_exported_and_otherwise_not_running(name: str, released, tmp_path: Path) -> None:
    run = released(name)
    assert exported(run, tmp_path) == (run / "model.safetensors").read_bytes()
    done = run_diloco("status", run, "--timeout-s", 0.2)
    assert done.returncode == 1 and "is not running" in done.stderr


def test_the_status_of_an_ended_launch_points_to_its_report(tmp_path: Path) -> None:
    for name in ("result.json", "report.html"):
        (tmp_path / name).write_text("{}")
    with pytest.raises(ConnectionError, match=r"because its launch has ended\. .*report\.html shows how it went$"):
        find(str(tmp_path), None, None)


def test_the_address_and_keys_of_a_release_are_found_also_behind_a_router(released, syncer) -> None:
    first, joined = released("7e497f7/a"), released("7e497f7/b")
    running = syncer(options=["--key-file", f"{first}/keys/syncer.secret", "--allow-list", f"{first}/keys/allowed"])
    address = running.endpoint.removeprefix("tcp://")
    (joined / "address").write_text(address)
    (first / "address").write_text(address.replace("127.0.0.1", "127.0.0.2"))
    assert find(str(first), None, None)[:2] == (address, f"{first}/keys/operator.secret")
    record_launch(joined, "a tunnel there", host="a-compute-node")
    assert find(str(joined), None, None)[:2] == (address, f"{joined}/keys/learner.secret")
    assert find(str(joined), f"{first}/keys/operator.secret", None).key_file == f"{first}/keys/operator.secret"


def test_the_record_of_a_launch_counts_only_on_its_host_while_it_lives(syncer, nobody: str, tmp_path: Path) -> None:
    address = syncer().endpoint
    (tmp_path / "address").write_text(nobody)
    record_launch(tmp_path, address)
    assert find(str(tmp_path), None, None).address == address
    (tmp_path / "address").write_text(address)
    for other, said in (({"pid": NO_PROCESS}, "is not running"), ({"host": "n7"}, "Give this command on n7")):
        record_launch(tmp_path, address, **other)
        with pytest.raises(ConnectionError, match=said):
            find(str(tmp_path), None, None)
    record_launch(tmp_path, nobody)
    with pytest.raises(ConnectionError, match="is running, but the syncer does not answer"):
        find(str(tmp_path), None, None, 0.2)


@pytest.mark.parametrize("line", ["status .", "status . --watch", "ctl . pause", "snapshot . new", "export . new"])
def test_another_run_that_has_taken_the_port_is_left_alone(line: str, syncer, tmp_path: Path) -> None:
    (tmp_path / "address").write_text(syncer().endpoint)
    (tmp_path / "result.json").write_text("{}")
    done = run_diloco(*line.split(), cwd=tmp_path)
    assert done.returncode == 1 and "the run in . is not running" in done.stderr


def test_a_stopped_run_exports_rescued_weights_or_the_snapshot_it_went_back_to(released, tmp_path: Path) -> None:
    run = RunDirectory(released("d5b3c54/run"))
    other = released("7e497f7/a") / "snapshots/kept"
    (run.path / "result.json").write_text("{}")
    run.rescued.symlink_to(other)
    wanted = exported(other, tmp_path)
    assert exported(run.path, tmp_path) == wanted
    run.rescued.unlink()
    run.record_origin(Origin("kept", other))
    assert exported(run.path, tmp_path) != wanted
    for shard in run.path.glob("state/shard-*"):
        shutil.rmtree(shard)
    assert exported(run.path, tmp_path) == wanted


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("status .", "no launch has used that directory"),
        ("ctl rum1 pause", "there is no such directory"),
        ("ctl pause .", "a directory goes before it"),
        ("ctl .", "expected set, pause"),
        ("ctl . pause --syncer {}", "leave out one of them"),
    ],
)
def test_a_mistaken_directory_is_explained(line: str, said: str, nobody: str, tmp_path: Path) -> None:
    done = run_diloco(*line.format(nobody).split(), cwd=tmp_path)
    assert done.returncode == 2 and said in done.stderr
