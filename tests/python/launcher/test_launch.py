"""`diloco launch` on one machine."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from ended import gone
from launch import run_diloco
from launched import (
    SCRIPT,
    SMALL,
    assert_delivered,
    events,
    logs,
    saved_model,
    seen_by,
    status_of,
    syncer_pids,
    training,
    until,
)
from safetensors.torch import load_file
from watching import view_at

from diloco._base.display.command import CommandError
from diloco._base.display.status import Display, LearnerRow, Progress, headline, progress_of
from diloco._base.light import light
from diloco._checkpoint.run_directory import RunDirectory
from diloco._launcher.clusters import local
from diloco._launcher.options import LaunchOptions, checked_settings
from diloco._launcher.shell.display import rows_of
from diloco._launcher.shell.summary import Summary, of_first_site
from diloco._launcher.state import presence
from diloco.sim import LearnerSpec, VirtualCluster


@pytest.mark.timeout(300)
@pytest.mark.usefixtures("warm_starts")
def test_a_run_survives_kills_is_saved_at_ctrl_c_and_continues_to_its_budget(program, nobody, tmp_path) -> None:
    out = tmp_path / "run"
    command = ["launch", "--learners", 2, "--shards", 2, "--max-tokens", "2e7", "--out", out, *SMALL]
    command += [SCRIPT, nobody, tmp_path]
    first = program(*command, module="diloco")
    killed, other = training(out, "learner-0"), training(out, "learner-1")
    assert [seen_by(out, one)["share"] for one in (killed, other)] == [[0, 2], [1, 2]]
    assert "replaces the script's 'fixed' by DILOCO_LEARNER_ID=learner-0" in (out / "logs/learner-0.log").read_text()
    assert "another launch is running" in run_diloco(*command).stderr

    os.kill(killed["pid"], signal.SIGKILL)
    os.kill(syncer_pids(out)[0], signal.SIGKILL)
    first.wait_line("learner-0 died; restart 1;", stream="stdout")
    first.wait_line("was killed by signal 9 (Killed); restart 1;", stream="stdout")
    again = training(out, "learner-0", incarnation=2)
    assert [shard["error"] for shard in status_of(out)["shards"]] == ["", ""]
    (url,) = re.findall(r"Watch it at (http://127.0.0.1:\d+/) ", "\n".join(first.stdout_lines))
    until(lambda: view_at(url)["shards_answering"] == 2)  # also after the restart of one

    first.send_signal(signal.SIGINT)
    assert first.wait() == 130, logs(out)
    for one in (again, other):
        assert_delivered(out, one)
        assert gone(one["pid"], 0)
    assert re.search(
        r"(?m)^\[diloco] The launch was stopped\. .* with 1 learner restart\.$", "\n".join(first.stdout_lines)
    )
    stopped = saved_model(out)
    assert run_diloco("export", out / "state", tmp_path / "stored").returncode == 0
    torch.testing.assert_close(stopped, load_file(tmp_path / "stored"), rtol=0, atol=0)
    (tokens,) = re.findall(r"has trained on ([\d,]+) steps", "\n".join(first.stdout_lines))

    second = program(*command, module="diloco")
    last = training(out, "learner-0", incarnation=3), training(out, "learner-1", incarnation=2)
    (tmp_path / "hurry").touch()  # only now, or one learner may spend the budget while the other starts
    assert second.wait() == 0, second.tail() + logs(out)
    said = "\n".join(second.stdout_lines)
    total, added = (int(one.replace(",", "")) for one in re.search(r"on ([\d,]+) .* added ([\d,]+)", said).groups())
    assert "Continuing the run" in said and f"{total - added:,}" == tokens
    assert "changes the settings" not in said and "--learners is" not in said
    assert "of 20,000,000 tokens (100.0%)" in said and ", 0 learners" not in said
    assert re.findall(r"learner-0 (finished|done)", said) == ["finished"]
    of_shard = (out / "logs/syncer-0.log").read_text()
    assert "the launcher ends the syncer" in of_shard and "SIGINT" not in of_shard
    for join in last:
        assert_delivered(out, join)
    final = saved_model(out)
    assert not torch.equal(final["0.weight"], stopped["0.weight"])

    joins = len(events(out, "join"))
    third = run_diloco(*command)
    assert third.returncode == 0 and "has spent its budget already" in third.stdout, third.stderr
    assert len(events(out, "join")) == joins
    torch.testing.assert_close(saved_model(out), final, rtol=0, atol=0)


FAILS = """
import os, subprocess, sys, torch, diloco
stray = subprocess.Popen(["sleep", "600"], start_new_session=True)
open(sys.argv[1], "w").write(f"{os.getpid()} {stray.pid}")
learner = diloco.Learner(torch.nn.Linear(2, 2))
raise KeyError(sys.argv[2:])
"""


def test_a_script_that_fails_at_once_is_reported_with_its_error_and_leaves_nothing(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(FAILS)
    as_typed = ["--n", "--out", "$$ ${local_rank}", "[/x]"]
    done = run_diloco("launch", "--learners", 1, "train.py", "pids", *as_typed, cwd=tmp_path)
    assert done.returncode == 1
    assert done.stderr.splitlines()[-2:] == [f"KeyError: {as_typed}", "diloco launch: the script exited with status 1"]
    assert done.stderr.count("Traceback") == 1
    assert "restart" not in done.stdout
    assert all(gone(int(pid), 0) for pid in (tmp_path / "pids").read_text().split())
    assert not (tmp_path / "diloco-run/state").exists() and not (tmp_path / "diloco-run/model.safetensors").exists()


@pytest.mark.usefixtures("warm_starts")
def test_restarts_have_a_limit(tmp_path: Path) -> None:
    (tmp_path / "dies.py").write_text("import os; print('one life', flush=True); os.kill(os.getpid(), 9)")
    done = run_diloco("launch", "--learners", 1, "--max-restarts", 1, "--module", "dies", cwd=tmp_path)
    assert done.returncode == 1
    assert "learner-0 has no restart left" in done.stderr and "the script was killed by signal 9" in done.stderr
    assert (tmp_path / "diloco-run/logs/learner-0.log").read_text().count("one life") == 2


@pytest.mark.usefixtures("warm_starts")
def test_a_script_without_diloco_is_no_success(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text("")
    done = run_diloco("launch", "--learners", 1, "train.py", cwd=tmp_path)
    assert done.returncode == 1 and "none of its updates were merged" in done.stderr


HANGS = """
import time, torch, diloco
learner = diloco.Learner(torch.nn.Linear(2, 2))
while not learner.stats()["contributions_merged"]:
    learner.step(tokens=1)
    time.sleep(0.01)
time.sleep(600)
"""


def test_a_second_ctrl_c_saves_without_the_learner_that_does_not_leave(program, tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(HANGS)
    launcher = program("launch", "--learners", 1, "--stop-s", 600, *SMALL, "train.py", module="diloco", cwd=tmp_path)
    launcher.wait_line("learner-0 stalled", stream="stdout")
    launcher.send_signal(signal.SIGINT)
    launcher.wait_line("stopping: the learners deliver", stream="stdout")
    launcher.send_signal(signal.SIGINT)
    assert launcher.wait() == 130, launcher.tail()
    assert "[diloco] Learners that did not finish: learner-0." in launcher.stdout_lines
    assert gone(events(tmp_path / "diloco-run", "join")[0]["pid"], 0)
    assert set(load_file(tmp_path / "diloco-run/model.safetensors")) == {"weight", "bias"}


def test_no_process_outlives_a_killed_launcher(program, tmp_path: Path) -> None:
    script = "import os, subprocess, time; stray = subprocess.Popen(['sleep', '600'], start_new_session=True)\n"
    (tmp_path / "train.py").write_text(f"{script}print('pids', os.getpid(), os.getppid(), stray.pid); time.sleep(600)")
    launcher = program("launch", "--learners", 1, "train.py", module="diloco", cwd=tmp_path)
    (found,) = until(lambda: re.findall(r"pids (\d+) (\d+) (\d+)\n", logs(tmp_path / "diloco-run")), launcher.tail)
    pids = [*map(int, found), *syncer_pids(tmp_path / "diloco-run")]
    launcher.kill()
    assert len(pids) == 4 and all(map(gone, pids))


SLOW_TO_LEAVE = """
import os, signal, time
from pathlib import Path

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
torchrun = int(Path(f"/proc/{os.getppid()}/stat").read_text().rpartition(")")[2].split()[1])
Path("ready").touch()
signal.sigwait([signal.SIGTERM])
for _ in range(5):
    os.kill(torchrun, signal.SIGTERM)
    time.sleep(0.3)
Path("state").touch()
"""


def test_the_ranks_of_a_killed_launcher_have_time_to_save_however_often_its_death_is_signalled(program, tmp_path):
    """Linux may signal it once for each of the launcher's threads."""
    (tmp_path / "train.py").write_text(SLOW_TO_LEAVE)
    launcher = program("launch", "--learners", 1, "train.py", module="diloco", cwd=tmp_path)
    until((tmp_path / "ready").exists, launcher.tail)
    launcher.kill()
    until((tmp_path / "state").exists, lambda: logs(tmp_path / "diloco-run"), 30)


def test_a_launch_outwaits_the_ranks_of_a_killed_one_for_as_long_as_they_may_take(tmp_path, monkeypatch):
    slept = []
    monkeypatch.setattr(presence, "time", SimpleNamespace(monotonic=lambda: sum(slept), sleep=slept.append))
    (tmp_path / "logs").mkdir()
    with (tmp_path / "logs/learner-0.log").open("w") as log:
        light.try_lock(log.fileno())
        with presence.alone_in(RunDirectory(tmp_path), stop_s=240):
            assert 240 < sum(slept) < 300


TELLS_ITS_LIMITS = """
import signal, diloco
from diloco._base.launch import this_launch

leave = signal.getsignal(signal.SIGTERM)
print("limits:", this_launch().grace_s, leave._meet_s, leave._flush_s)
"""


@pytest.mark.usefixtures("warm_starts")
@pytest.mark.parametrize(("stop_s", "limits"), [(5, "30 10.0 15.0"), (240, "240 40.0 60.0")])
def test_the_time_after_sigterm_follows_the_time_that_a_stop_may_take(tmp_path, stop_s, limits):
    (tmp_path / "train.py").write_text(TELLS_ITS_LIMITS)
    run_diloco("launch", "--learners", 1, "--stop-s", stop_s, "train.py", cwd=tmp_path)
    assert f"limits: {limits}" in logs(tmp_path / "diloco-run")


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["absent.py"], "there is no file 'absent.py'"),
        (["python3", SCRIPT], "leave out 'python3'"),
        (["--max-tokens", "1.5", SCRIPT], "expected a whole number of tokens"),
        (["--max-tokens", "1e19", SCRIPT], "expected a whole number of tokens"),
        (["--max-tokens", "nan", SCRIPT], "expected a whole number of tokens"),
        (["--setting", "sync_evry=3", SCRIPT], "did you mean sync_every?"),
        (["--setting", "sync_every", SCRIPT], "expected NAME=VALUE"),
        (["--preset", "auto", "--setting", "preset=finetune", SCRIPT], "preset is given twice"),
        (["--setting", "sync_every=2", SCRIPT], "the syncer did not start: overlap_steps"),
        (["--setting", "min_quorum=3", SCRIPT], "expected from min_quorum = 3"),
        (["--gpus", "1", "--ranks", "2", SCRIPT], "at least one for each of 2 ranks"),
        (["--sbatch", "--time=1", SCRIPT], "no effect without --slurm"),
        (["--kubernetes", "image", SCRIPT], "expected --max-tokens"),
        (["--kubernetes", "image", "--request", "storage=100", SCRIPT], "as in storage=64Gi"),
        (["--kubernetes", "image", "--request", "memory=1Gi", SCRIPT], "expected one of learner_cpu"),
        (["--claim", "mine", SCRIPT], "no effect without --kubernetes"),
        (["--http", "0.0.0.0:9400", SCRIPT], "HTTP has no keys"),
        (["--http", "9400", SCRIPT], "expected HOST:PORT"),
        (["--snapshot-every-s", "inf", SCRIPT], "a finite number of seconds"),
        (["--out", SCRIPT, SCRIPT], "cannot make --out"),
    ],
)
def test_what_cannot_work_is_refused_before_a_learner_starts(words: list[str], said: str, tmp_path: Path) -> None:
    done = run_diloco("launch", *words, cwd=tmp_path)
    assert done.returncode == 2 and said in done.stderr, done.stderr
    assert not list(tmp_path.glob("*/logs/learner*"))


@pytest.mark.parametrize("text", ["1e9", "1_000_000_000", " 1000000000", "0.1E10"])
def test_spellings_of_a_budget(text: str) -> None:
    assert checked_settings([], None, text) == {"max_tokens": "1000000000"}


def test_each_learner_gets_its_share_of_the_gpus(monkeypatch: pytest.MonkeyPatch) -> None:
    def shares(visible: str, learners: int, ranks: int, gpus: int | None = None) -> list[str]:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
        options = LaunchOptions([], "", learners, ranks, shards=1, gpus=gpus, max_restarts=0, stop_s=1)
        return [slot.variables["CUDA_VISIBLE_DEVICES"] for slot in local.placement(options).slots]

    assert shares("4,5, 6,7,GPU-a", 2, 2) == ["4,5", "6,7"]
    assert shares("0,1,2,3", 2, 1) == ["0,1", "2,3"]
    assert shares("0,1,2,3", 2, 1, gpus=1) == ["0", "1"]
    assert shares("0,0", 2, 1) == ["0", "0"]
    assert shares("0,1", 2, 4, gpus=0) == shares("", 2, 4) == shares("-1", 2, 4) == ["", ""]
    with pytest.raises(CommandError, match="expected 4 GPUs, 2 for each learner, and 3 are visible"):
        shares("0,1,2", 2, 2)


def test_a_terminal_shows_tokens_rate_time_left_and_every_learner(monkeypatch, capsys) -> None:
    for name, value in {"FORCE_COLOR": "1", "TERM": "xterm", "COLUMNS": "120"}.items():
        monkeypatch.setenv(name, value)
    display, rows = (
        Display(),
        [LearnerRow("learner-0", "training", 1200, 50.0, 0), LearnerRow("learner-1", "restarting", 7, 0, 2)],
    )
    for now, tokens in ((0.0, 0), (50.0, 100), (60.0, 1100)):  # the first 50 s are the start of the learners
        with monkeypatch.context() as patch:
            patch.setattr("time.monotonic", lambda now=now: now)
            display.show(Progress(tokens, 4400), rows, "waiting: for a[/x]")
    display.close()
    shown = re.sub(r"\x1b\[[0-9;?]*[a-zA-Z]", "", capsys.readouterr().out)
    assert "1,100 of 4,400 tokens (25.0%), 100 tokens/s, 33.0 s left" in shown
    assert re.search(r"learner-0 +training +1,200 +50 +0 *\nlearner-1 +restarting +7 +0 +2", shown)
    assert "waiting: for a[/x]" in shown


@pytest.mark.parametrize("step_s", [1, 20, 100])
def test_the_first_estimate_of_the_time_left_is_right(step_s: int, monkeypatch, capsys) -> None:
    display, said = Display(line_every_s=0), ""
    for poll in range(1000):
        steps = poll // (4 * step_s)
        with monkeypatch.context() as patch:
            patch.setattr("time.monotonic", lambda poll=poll: poll / 4)
            display.show(Progress(64 * step_s * steps, 64 * (2 * step_s + 1000)), [])
        if "left" in (said := capsys.readouterr().out):
            break
    assert poll / 4 == 2 * step_s + (4 if step_s == 1 else 0) and "64 tokens/s, 17 min left" in said


def test_a_log_gets_short_lines_and_each_change_of_a_learner_once(monkeypatch, capsys) -> None:
    display = Display()
    for now in range(70):
        states = ["training"] * 7 + ["restarting" if 40 <= now < 43 else "training"]
        rows = [LearnerRow(f"learner-{index}", state, now, 1, 0) for index, state in enumerate(states)]
        with monkeypatch.context() as patch:
            patch.setattr("time.monotonic", lambda now=now: now)
            display.show(Progress(1000 * (now + 1), of_plan=(now + 1) / 100, loss=2.5, metrics="eval_loss 3"), rows)
    assert [line[9:] for line in capsys.readouterr().out.splitlines()] == [
        *(f"learner-{index} training" for index in range(8)),
        "eval_loss 3",
        "1,000 tokens (1.0%), loss 2.5, 8 learners",
        "31,000 tokens (31.0%), loss 2.5, 1,000 tokens/s, 69.0 s left, 8 learners",
        "learner-7 training",
        "61,000 tokens (61.0%), loss 2.5, 1,000 tokens/s, 39.0 s left, 8 learners",
    ]


def test_a_run_that_continues_shows_its_count_while_its_learners_start():
    assert headline(Progress(1, unit="steps"), [LearnerRow("learner-0", "starting", 0, 0, 0)]) == "1 step, starting"


def attention(status):
    return of_first_site({"run_tokens": 0}, status, [], 12).attention


def test_the_summary_names_all_learners_whose_last_steps_are_not_merged():
    learners = [LearnerSpec("gone"), LearnerSpec("live"), LearnerSpec("stalled", pauses=((50, 999),))]
    cluster = VirtualCluster(learners, preset="none", layout={"w": (4, 4)})
    cluster.run_until(50.5)
    cluster.kill_learner(0)
    cluster.run_until(200)
    last = cluster.status()
    assert all(row["id"] == row["state"] for row in last["learners"])
    assert attention(last)[:2] == [
        "That includes the last steps of live, stalled, which have not reached the weights.",
        "The last steps of gone were not delivered, so the weights lack them.",
    ]
    epoch = {"leased": True, "size": 100}
    planner = {"id": "done", "finished": True, "script": {"planned samples": "160"}}
    planned = {"learners": [*last["learners"], last["learners"][0] | planner]}
    for facts, is_named in [
        ({"data": [epoch | {"read": [0, 200]}]}, False),
        ({"data": [epoch | {"read": [0, 40, 48, 200]}]}, True),
        ({"data": [epoch | {"read": [0, 192]}]}, True),
        (planned | {"data": [epoch | {"read": [0, 152, 156, 164]}]}, False),
        (planned | {"data": [epoch | {"read": [0, 120]}]}, True),
        ({"settings": {"max_tokens": last["run_tokens"]}}, False),
    ]:
        assert ("of gone" in "".join(attention(last | facts))) == is_named
    all_merged = dict.fromkeys(("counted_tokens", "merged_tokens"), last["trained"])
    assert "last steps" not in "".join(attention(last | all_merged))


def test_the_first_site_does_not_claim_to_count_the_restarts_of_other_sites():
    last = {"run_tokens": 3000, "rounds_merged": 7, "settings": {"max_tokens": "0"}}
    last["ledger"] = {"processed": 8000, "merged": 7999}
    rows = [LearnerRow("learner-0", "finished", 9, 0, 2), LearnerRow("lyon.learner-0", "finished", 9, 0, None)]
    assert "with 2 learner restarts at this site." in repr(of_first_site({"run_tokens": 0}, last, rows, 12))


def test_the_share_of_merged_tokens_needs_attention_only_if_it_is_low() -> None:
    last = {"run_tokens": 3000, "rounds_merged": 7, "settings": {"max_tokens": "0"}}
    last["ledger"] = {"processed": 8000, "merged": 7999}
    assert of_first_site({"run_tokens": 0}, last, [], 12) == Summary(
        "The run has trained on 3,000 tokens. This launch took 12.0 s, with 0 learner restarts.",
        details=["The syncer merged 99.9% of the new tokens into the weights, in 7 rounds."],
    )
    logs = [SimpleNamespace(rounds=10, merged_tokens=3000)] * 2
    assert of_first_site({"run_tokens": 1000}, last | {"fragments": [{}] * 4}, [], 12, logs) == Summary(
        "The run has trained on 3,000 tokens. This launch added 2,000 tokens and took 12.0 s, with 0 learner restarts.",
        attention=["The syncer merged 75% of the new tokens into the weights, in 20 rounds."],
    )


def test_a_lost_syncer_is_quoted_from_the_incarnation_that_failed(program, nobody, tmp_path) -> None:
    words = ["--learners", 1, "--max-restarts", 0, "--preset", "auto", *SMALL, "--out", "run", SCRIPT]
    launcher = program("launch", *words, nobody, tmp_path, module="diloco", cwd=tmp_path)
    training(tmp_path / "run", "learner-0")
    os.kill(*syncer_pids(tmp_path / "run"), signal.SIGKILL)
    assert launcher.wait() == 1
    quoted = "\n".join(launcher.stderr_lines).partition("[syncer-lost]")[2]
    assert "weights are initialised" in quoted and "the launcher ends the syncer" not in quoted


def test_a_joined_site_shows_the_epochs_the_loss_and_the_learners_of_the_whole_run(capsys) -> None:
    data = [{"name": "", "kind": "indexed", "size": 600, "read": [0, 900]}]
    known = [("a", "gone", 5, 9), ("b", "live", 5, 2), ("lyon.c", "live", 5, 3), ("d", "live", 0, None)]
    learners = [dict(zip(("id", "state", "step", "loss"), row, strict=True)) for row in known]
    status = {"data": data, "learners": learners, "run_tokens": 7, "settings": {"max_tokens": 0}}
    Display().show(progress_of(status), [LearnerRow("lyon.c", "training", 5, 1, 0)])
    assert "7 tokens (1.50 epochs), loss 2.5, 2 learners" in capsys.readouterr().out


def test_a_site_knows_only_the_restarts_of_its_own_learners() -> None:
    row = {"state": "live", "step": 5, "tokens_per_s": 1, "incarnation": "i", "finished": False, "suspect": False}
    status = {"learners": [row | {"id": name} for name in ("learner-0", "lyon.learner-0")]}
    processes = {"learner-0": SimpleNamespace(running=True, restarts=2)}
    learners = SimpleNamespace(member=bool, processes=processes, finished=(), drained_at=())
    rows = rows_of(SimpleNamespace(names=["learner-0"], listen="a:1"), status, learners)
    assert [(row.name, row.restarts) for row in rows] == [("learner-0", 2), ("lyon.learner-0", None)]
