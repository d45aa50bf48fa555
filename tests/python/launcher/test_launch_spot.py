"""Spot machines: every process gets SIGTERM at once, and --out is a mounted bucket or a bare copy."""

import os
import shutil
import signal
from contextlib import suppress
from pathlib import Path

import pytest
from launch import SUPPORT, output_of, run_diloco, run_python
from launched import logs, until
from safetensors.torch import load_file

from diloco._checkpoint.export.folder import is_free
from diloco._checkpoint.run_directory import RunDirectory
from diloco._checkpoint.snapshot import taken_at
from diloco._launcher.node.processes import parents
from diloco._launcher.sites.private import secrets_of

pytestmark = pytest.mark.timeout(600)
MARKS, SAMPLES = SUPPORT / "marking_script.py", 4000
RUN = ("--learners", 1, "--gpus", 0, "--preset", "finetune")
LISTEN = ("--listen", "127.0.0.1:0")


def numbers(file):
    return [int(line) for line in file.read_text().split()] if file.exists() else []


def trains(launcher, home, steps=20):
    wanted = len(numbers(home / "steps")) + steps
    until(lambda: len(numbers(home / "steps")) >= wanted or not launcher.running, launcher.tail, 200)
    assert launcher.running, said(launcher)


def said(process):
    return "\n".join(process.stdout_lines + process.stderr_lines)


def opens(launcher):
    launcher.wait_line("lets another site join", stream="stdout")
    return launcher


def preempt(launcher):
    parent_of, family = parents(), [launcher.pid]
    for pid in family:
        family += [child for child, parent in parent_of.items() if parent == pid]
    for pid in family:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)


def assert_each_sample_once(out, samples=SAMPLES):
    assert load_file(out / "model.safetensors")["marks"].round().tolist() == [1] * samples, logs(out)


def bucket(home, *flags):
    """Returns the variables of a machine on which `home/bucket` is a mounted bucket."""
    (home / "bucket").mkdir()
    output_of("cc", "-shared", "-fPIC", *flags, SUPPORT / "bucket.c", "-o", home / "bucket.so")
    return {"LD_PRELOAD": str(home / "bucket.so"), "XDG_STATE_HOME": str(home / "home")}


def bare_copy(source, target):
    """Keeps only the names and contents of files, as a way through a bucket does."""
    for age, file in enumerate(sorted(filter(Path.is_file, source.rglob("*")), reverse=True)):
        (copy := target / file.relative_to(source)).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, copy).chmod(0o666)
        os.utime(copy, (0, copy.stat().st_mtime - age))
    return target


def readable_secrets(folder):
    files = [one for one in folder.rglob("*") if one.is_file() and one.stat().st_mode & 0o077]
    return [one for one in files if b"\nsecret " in one.read_bytes() or b"BEGIN DILOCO" in one.read_bytes()]


@pytest.mark.parametrize(("ranks", "start"), [(1, "fork"), (2, "fork"), (2, "spawn")])
def test_a_preemption_loses_no_sample_and_no_optimizer_state(program, tmp_path, ranks, start):
    words, out = ("launch", *RUN, "--ranks", ranks, "--out", "run", MARKS, 640, 2 // ranks, start), tmp_path / "run"
    trains(first := program(*words, module="diloco", cwd=tmp_path), tmp_path)
    preempt(first)
    assert first.wait(30) == 128 + signal.SIGTERM and "Warning" not in said(first), said(first) + logs(out)
    assert "restart " not in said(first) and "Traceback" not in logs(out)
    made = len(numbers(tmp_path / "steps"))
    (tmp_path / "hurry").touch()
    assert run_diloco(*words, cwd=tmp_path, timeout_s=300).returncode == 0, logs(out)
    assert numbers(tmp_path / "starts") in ([0, made], [0, made + 1])  # The last step may end before its note.
    assert_each_sample_once(out, 640)


def test_a_preempted_site_that_cannot_deliver_stores_its_state_in_time(program, tap, tmp_path):
    opens(program("launch", *LISTEN, *RUN, "--learners", 0, "--out", "run", MARKS, module="diloco", cwd=tmp_path))
    run_diloco("invite", "run", "lyon", cwd=tmp_path)
    way = tap((tmp_path / "run/address").read_text().strip())
    words = "--join", "lyon.invite", "--syncer", way.endpoint, "--learners", 1, "--out", "lyon", MARKS, SAMPLES, 1
    trains(lyon := program("launch", *words, module="diloco", cwd=tmp_path), tmp_path)
    way.close()
    preempt(lyon)
    until(lambda: '"how": ""' not in (tmp_path / "lyon/endings/lyon.learner-0.0.json").read_text(), lyon.tail, 30)
    assert any(tmp_path.glob("lyon/timeline-*/state/learners/*/*/manifest-0.json"))
    assert "stop-cut-short" not in logs(tmp_path / "lyon")


def test_a_loader_worker_obeys_only_its_own_loader():
    code = """
import subprocess, torch, diloco
diloco.leave_on_sigterm()
batches = iter(torch.utils.data.DataLoader(range(99), num_workers=1))
next(batches)
(worker,) = batches._workers
subprocess.run(f"kill {worker.pid}", shell=True, check=True)
assert [int(next(batches)) for _ in range(50)] == list(range(1, 51))
worker.terminate()
worker.join(30)
assert worker.exitcode == 0
"""
    assert (done := run_python("-c", code)).returncode == 0, done.stderr


def test_a_run_on_a_bucket_stops_continues_and_goes_back(program, tmp_path):
    machine, out = {"env": bucket(tmp_path), "cwd": tmp_path}, tmp_path / "bucket/run"

    def launch(*more):
        words = "launch", *LISTEN, *RUN, "--snapshot-every-s", 2, "--keep-snapshots", 1, "--out", out, *more
        return program(*words, MARKS, SAMPLES, 0, module="diloco", forks=None, **machine)

    first = launch()
    first.wait_line("snapshots/0002", stream="stdout", timeout_s=200)
    assert (twin := launch()).wait() == 1 and "launch-running" in said(twin)
    assert run_diloco("stop", out, cold=True, **machine).returncode == first.wait() == 0, said(first) + logs(out)
    assert "Back that folder up" in said(first) and "Warning" not in said(first), said(first)
    assert not RunDirectory(out).received.exists() and not readable_secrets(tmp_path)
    (snapshot,) = RunDirectory(out).taken()
    kept, made = shutil.copytree(snapshot, tmp_path / "kept"), len(numbers(tmp_path / "steps"))

    shutil.rmtree(tmp_path / "home")  # The next machine has only the bucket.
    (tmp_path / "hurry").touch()
    assert (second := launch()).wait(200) == 0 and "has new ones" in said(second), said(second)
    assert numbers(tmp_path / "starts") in ([0, made], [0, made + 1])
    assert_each_sample_once(out)
    assert launch("--from-snapshot", kept).wait(200) == 0 and any(out.glob("abandoned-1/state/learners/learner-0/*"))
    assert 0 < numbers(tmp_path / "starts")[2] <= made + 1


def test_a_site_on_a_bucket_takes_the_run_over_from_another_machine(program, tmp_path):
    machine = {"env": bucket(tmp_path), "cwd": tmp_path}

    def launch(out, *more):
        words = "launch", "--learners", 1, "--gpus", 0, *more, "--out", f"bucket/{out}", MARKS, SAMPLES, 0
        return program(*words, module="diloco", forks=None, **machine)

    first = opens(launch("run", *LISTEN, *RUN, "--learners", 0))
    run_diloco("invite", "bucket/run", "lyon", cold=True, **machine)
    trains(lyon := launch("lyon", "--join", "lyon.invite"), tmp_path)
    assert run_diloco("stop", "bucket/run", cold=True, **machine).returncode == first.wait() == lyon.wait() == 0
    shutil.rmtree(tmp_path / "home")
    (tmp_path / "hurry").touch()
    assert (heir := launch("lyon", "--take-over", *LISTEN)).wait(200) == 0, said(heir)
    assert numbers(tmp_path / "starts")[1] >= 20 and not readable_secrets(tmp_path)
    assert_each_sample_once(tmp_path / "bucket/lyon")


def test_invitations_outlive_the_machine_only_with_a_backup_of_the_keys(program, tmp_path):
    machine, keys = {"env": bucket(tmp_path), "cwd": tmp_path / "bucket"}, tmp_path / "bucket/run/keys"

    def launch(*more):
        words = "launch", *LISTEN, "--learners", 0, "--out", "run", *more, MARKS
        return program(*words, module="diloco", forks=None, **machine)

    def doctor():
        return run_diloco("doctor", "--join", tmp_path / "lyon.invite").stdout

    def end(launcher):
        launcher.terminate()
        launcher.wait()

    first = opens(launch())
    backup = bare_copy(secrets_of(keys), tmp_path / "backup")
    run_diloco("invite", "run", "lyon", cold=True, **machine)
    (secrets_of(keys) / "lyon.invite").rename(tmp_path / "lyon.invite")
    assert "\nready" in doctor() and not readable_secrets(tmp_path / "bucket")
    end(first)
    shutil.rmtree(tmp_path / "home")
    assert (refused := launch()).wait() == 1 and "[keys-missing]" in said(refused)

    second = opens(launch("--key-dir", backup))
    assert "\nready" in doctor() and not readable_secrets(tmp_path)
    run_diloco("invite", "--revoke", "run", "lyon", cold=True, **machine)
    until(lambda: "revoked" in doctor())
    end(second)


def test_the_place_of_the_keys_follows_from_out_itself_and_not_from_its_parent(tmp_path):
    machine = {"env": bucket(tmp_path), "cwd": tmp_path}
    (tmp_path / "bucket").rmdir()
    code = "from diloco._launcher.sites.private import *; print(choose_key_dir(Path('bucket/run/keys')))"
    done = run_python("-c", f"import diloco_commands; {code}", cold=True, **machine)
    assert done.stdout == f"{tmp_path}/home/diloco/keys\n" and not (tmp_path / "bucket/run").exists(), done.stderr


@pytest.mark.parametrize(
    ("flags", "words", "message"),
    [(["-DNO_RENAME"], [], "replace a file by renaming"), ([], ["--key-dir", "bucket/keys"], "lets others read")],
)
def test_a_start_that_cannot_succeed_says_why(tmp_path, flags, words, message):
    words = "launch", *LISTEN, *RUN, *words, "--out", "bucket/run", MARKS
    done = run_diloco(*words, cold=True, env=bucket(tmp_path, *flags), cwd=tmp_path)
    assert done.returncode and message in done.stderr, done.stderr
    assert not readable_secrets(tmp_path) and not any(tmp_path.glob("bucket/run/logs/*"))


def test_rescued_weights_are_found_without_symbolic_links(tmp_path):
    code = "from diloco._checkpoint.links import *; make_link(link := Path('bucket/rescued'), Path.cwd())"
    done = run_python(
        "-c", f"import diloco_commands; {code}; print(target_of(link))", cold=True, env=bucket(tmp_path), cwd=tmp_path
    )
    assert done.stdout == f"{tmp_path}\n" and not (tmp_path / "bucket/rescued").is_symlink(), done.stderr


@pytest.mark.usefixtures("warm_starts")
def test_bare_copies_of_two_sites_continue_also_with_replaced_keys(program, tmp_path):
    def launch(*words):
        return program("launch", *words, MARKS, SAMPLES, 0, module="diloco", cwd=tmp_path)

    def stop(*launchers):
        assert run_diloco("stop", "run", cwd=tmp_path).returncode == 0
        assert [one.wait() for one in launchers] == [0, 0]

    listen = *LISTEN, *RUN, "--learners", 0, "--max-tokens", SAMPLES, "--snapshot-every-s", 2, "--out", "run"
    join, out = ("--join", "lyon.invite", "--learners", 1, "--out", "lyon"), tmp_path / "run"
    first = opens(launch(*listen))
    run_diloco("invite", "run", "lyon", cwd=tmp_path)
    trains(lyon := launch(*join), tmp_path)
    until(RunDirectory(out).taken)
    stop(first, lyon)
    times = list(map(taken_at, RunDirectory(out).taken()))
    for site in (out, tmp_path / "lyon"):
        bare_copy(site.rename(site.with_suffix(".old")), site)
    assert list(map(taken_at, RunDirectory(out).taken())) == times
    assert run_diloco("export", "run", "exported.safetensors", cwd=tmp_path).returncode == 0

    first = opens(launch(*listen))
    assert "[secret-exposed]" in said(first)
    trains(lyon := launch(*join), tmp_path)
    stop(first, lyon)
    assert not readable_secrets(tmp_path)

    run_diloco("invite", "--revoke", "run", "lyon", cwd=tmp_path)
    for file in [*out.glob("keys/*.secret"), tmp_path / "lyon.invite"]:
        file.unlink()
    first = opens(launch(*listen))
    run_diloco("invite", "run", "lyon", cwd=tmp_path)
    (tmp_path / "hurry").touch()
    assert launch(*join).wait(200) == first.wait() == 0 and numbers(tmp_path / "starts")[2] >= 40
    assert_each_sample_once(tmp_path / "lyon")


def test_only_real_edits_of_a_copied_model_folder_count(tmp_path):
    run = shutil.copytree(Path(__file__).parents[2] / "released/c6fbc99/t", tmp_path / "run")
    assert run_diloco("export", run, f"{tmp_path}/model/").returncode == 0
    copy = bare_copy(tmp_path / "model", tmp_path / "copy")
    assert is_free(copy)
    (copy / "config.json").write_text("mine")
    os.utime(copy / "config.json", (0, 0))
    assert not is_free(copy)
