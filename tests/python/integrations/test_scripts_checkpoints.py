"""Under --trainer, a script's own checkpoint counts, and the script may train more than once."""

import json
import re
import shutil
import signal
import sys
from collections import Counter

import pytest
from launch import SUPPORT, run_diloco, run_program
from launched import logs, until

pytestmark = [pytest.mark.timeout(600), pytest.mark.frameworks]
SCRIPT = SUPPORT / "unchanged/regression.py"
CHECKPOINTS = {"trainer": "out0/checkpoint-40", "lightning": "out0/step=40.ckpt", "accelerate": "out0/step_40"}


@pytest.fixture
def train(warm_starts, tmp_path):
    """Runs the script, alone unless it gets learners. Returns the notes of its steps, and what was said."""

    def train(*arguments, learners=0, options=""):
        (tmp_path / "notes").write_text("")
        if learners:
            words = f"launch --trainer --learners {learners} --out run {options}".split()
            done = run_diloco(*words, SCRIPT, *arguments, cwd=tmp_path, timeout_s=150)
        else:
            done = run_program("env", sys.executable, SCRIPT, *arguments, cwd=tmp_path, timeout_s=150)
        assert done.returncode == 0, done.stdout + done.stderr + logs(tmp_path / "run")
        return notes_in(tmp_path), done.stdout

    return train


def notes_in(folder):
    return [json.loads(line) for line in (folder / "notes").read_text().splitlines()]


def last_of_trainer(folder):
    for step in (60, 80, 96):
        shutil.rmtree(folder / f"out0/checkpoint-{step}")
    return "last"


def contents(folder):
    return {str(file.relative_to(folder)): file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def samples(notes):
    return Counter(sample for row in notes for sample in row["samples"])


def rates(notes):
    return [row["lr"] for row in notes]


@pytest.mark.parametrize("learners", [1, 2])
@pytest.mark.parametrize("kind", CHECKPOINTS)
def test_a_new_run_begins_where_the_checkpoint_stands(train, tmp_path, kind, learners):
    rest, how = train(kind, 1)[0][40:], CHECKPOINTS[kind]
    if (kind, learners) == ("trainer", 2):
        how, _ = "glob", last_of_trainer(tmp_path)
    earlier = contents(tmp_path / "out0")
    notes, said = train(kind, 1, how, learners=learners)
    if how == "glob":
        assert earlier.items() < contents(tmp_path / "out0").items()
    assert len(notes) == len(rest) and notes[0]["adam_step"] == rest[0]["adam_step"]
    assert max(rates(notes)) == pytest.approx(rest[0]["lr"])
    assert learners > 1 or rates(notes) == pytest.approx(rates(rest))
    assert samples(notes) == samples(rest) or kind == "lightning"  # It draws a new order.
    assert len({value for row in notes for value in row["noise"]}) == 3 * len(notes)
    if kind != "accelerate":
        assert [1 - row["annealed"] for row in notes] == pytest.approx([100 * one for one in rates(notes)], abs=0.02)
    false_warnings = "schedule-restarts", "epochs-missed", "data-position", "work-dropped"
    assert not any(f"[{code}]" in said for code in false_warnings)
    if (kind, learners) == ("accelerate", 1):  # After its scheduler's step, the script reads the next rate.
        assert [row["read"] for row in notes[1:]] == rates(notes[1:])


@pytest.mark.parametrize(("data", "folder"), [("", "out0"), ("no dirpath", "checkpoints")])
def test_lightning_finds_its_last_checkpoint_and_replaces_only_that(train, tmp_path, monkeypatch, data, folder):
    monkeypatch.setenv("DATA", data)
    with monkeypatch.context() as first:
        first.setenv("MAX_STEPS", "40")
        train("lightning", 1)
    (tmp_path / folder / "step=60.ckpt").write_text("of another training")
    earlier = contents(tmp_path / folder)
    notes, _ = train("lightning", 1, "last", learners=2)
    assert len(notes) == 56 and min(row["adam_step"] for row in notes) == 40
    later = contents(tmp_path / folder)
    assert [name for name in earlier if later[name] != earlier[name]] == ["last.ckpt"]
    assert later.keys() - earlier.keys() <= {"step=60-v1.ckpt", "step=80.ckpt"} and "step=60-v1.ckpt" in later


@pytest.mark.parametrize(("kind", "data"), [("trainer", "uneven"), ("trainer", "stream"), ("accelerate", "stateful")])
def test_a_new_run_reads_what_the_checkpoint_has_left_of_other_data(train, monkeypatch, kind, data):
    monkeypatch.setenv("DATA", data)
    rest = train(kind, 1)[0][40:]
    notes, said = train(kind, 1, CHECKPOINTS[kind], learners=1)
    assert samples(rest) <= samples(notes) and len(notes) <= len(rest)
    assert (samples(notes) - samples(rest)).total() < 4  # The run fills its last batch.
    assert notes[0]["lr"] == pytest.approx(rest[0]["lr"], abs=0.01 / 96) and "[schedule-restarts]" not in said


@pytest.mark.parametrize(("kind", "data"), [("trainer", ""), ("trainer", "stream"), ("accelerate", "")])
def test_a_second_site_begins_at_the_checkpoint_too(train, program, tmp_path, monkeypatch, kind, data):
    monkeypatch.setenv("DATA", data)
    alone = train(kind, 1)[0]
    read, rest = alone[:40], alone[40:]
    (tmp_path / "notes").write_text("")
    monkeypatch.setenv("LEARNERS", "2")

    def launch(options):
        words = f"launch --trainer --learners 1 {options}".split()
        return program(*words, str(SCRIPT), kind, "1", CHECKPOINTS[kind], module="diloco", cwd=tmp_path)

    first = launch("--out run --listen 127.0.0.1:0")
    until(lambda: "lets another site join" in first.tail(), first.tail)
    assert run_diloco("invite", "run", "lyon", cwd=tmp_path).returncode == 0
    second = launch("--out lyon --join lyon.invite")
    assert (second.wait(300), first.wait(300)) == (0, 0), first.tail() + second.tail() + logs(tmp_path / "lyon")
    notes = notes_in(tmp_path)
    for name in ("learner-0", "lyon.learner-0"):
        start = next(row for row in notes if row["name"] == name)
        assert (start["adam_step"], start["lr"]) == (40, pytest.approx(rest[0]["lr"]))
    if data:  # The tokens tell the end of a stream, and the learners hear of each other's a little late.
        assert max(samples(notes).values()) == 1 and len(rest) <= len(notes) < len(rest) + 8
        assert samples(rest[:16]) <= samples(notes) and not samples(notes) & samples(read)
    else:
        assert samples(notes) == samples(rest)


@pytest.mark.parametrize("kind", CHECKPOINTS)
def test_a_moving_average_outlasts_a_stop(program, train, tmp_path, kind):
    (tmp_path / "notes").write_text("")
    words = "launch", "--trainer", "--learners", "1", "--out", "run", str(SCRIPT), kind, "1"
    launcher = program(*words, module="diloco", cwd=tmp_path)
    until(lambda: (tmp_path / "notes").read_text().count("\n") > 36, launcher.tail, timeout_s=150)
    launcher.send_signal(signal.SIGINT)
    assert launcher.wait(150) == 130
    stopped_at, notes = notes_in(tmp_path)[-1]["averaged"], train(kind, 1, learners=1)[0]
    assert 36 < stopped_at < 96 and notes[-1]["averaged"] == pytest.approx(96, abs=2)


@pytest.mark.parametrize("kind", CHECKPOINTS)
def test_a_budget_is_spent_on_the_rest_of_the_schedule_also_after_a_kill(train, monkeypatch, kind):
    first = train(kind, 1)[0][40]["lr"]
    monkeypatch.setenv("KILL_AT", "30")
    tokens = 112 * (16 if kind == "trainer" else 4)
    notes, said = train(kind, 1, CHECKPOINTS[kind], learners=1, options=f"--max-tokens {tokens}")
    assert rates(notes[:30]) == pytest.approx([first * (1 - step / 112) for step in range(30)], abs=0.01 / 96)
    assert rates(notes[-60:]) == pytest.approx([first * step / 112 for step in range(60, 0, -1)], abs=0.01 / 96)
    assert "with 1 learner restart" in said and "[schedule-restarts]" not in said


def test_a_checkpoint_at_the_end_is_refused_and_leaves_no_trace_in_the_run(train, tmp_path):
    train("trainer", 1)
    words = "launch", "--trainer", "--learners", 1, "--out", "run"
    done = run_diloco(*words, SCRIPT, "trainer", 1, "out0/checkpoint-96", cwd=tmp_path, timeout_s=150)
    assert done.returncode == 1 and "has nothing to do" in done.stdout + done.stderr
    assert len(train("trainer", 1, CHECKPOINTS["trainer"], learners=1)[0]) == 56


@pytest.mark.parametrize("kind", CHECKPOINTS)
def test_a_run_that_has_begun_from_a_checkpoint_keeps_its_own_position_after_a_kill(train, tmp_path, monkeypatch, kind):
    """The Trainer looks for the last checkpoint, and its learner has none of its own yet."""
    train(kind, 1)
    monkeypatch.setenv("KILL_AT", "6")
    notes, _ = train(kind, 1, last_of_trainer(tmp_path) if kind == "trainer" else CHECKPOINTS[kind], learners=2)
    assert 56 <= len(notes) < 56 + 16 + 1 and max(rates(notes)) == pytest.approx(0.01 * 56 / 96)
    assert min(rates(notes)) < 0.01 * 4 / 96
    restarted = [row["adam_step"] for row in notes if row["name"] == "learner-0"][6:]
    assert min(restarted) > 40  # The checkpoint has 40.


@pytest.mark.parametrize("kind", ["trainer", "lightning"])
def test_the_script_alone_resumes_at_the_runs_place(train, tmp_path, kind):
    """The first learner has saved after 20 steps of its own, when the run had made more."""
    notes, _ = train(kind, 1, learners=2)
    own = [row for row in notes if row["name"] == "learner-0"]
    rest, _ = train(kind, 1, CHECKPOINTS[kind].replace("40", "20"))
    assert rest[0]["adam_step"] == 20 and rest[0]["lr"] == pytest.approx(own[20]["lr"], abs=0.01 / 96)
    # A learner may be a quarter of an epoch ahead of the run's estimate.
    assert len(rest) == pytest.approx(96 * own[20]["lr"] / 0.01, abs=8) and len(rest) < 96 - 20


def test_a_loop_names_its_checkpoints_after_the_runs_steps(train, tmp_path):
    train("accelerate", 1, learners=2)
    assert {one.name for one in (tmp_path / "out0").iterdir()} == {f"step_{step}" for step in (20, 40, 60, 80)}
    assert re.findall(r"mean (\S+)", (tmp_path / "run/logs/learner-0.log").read_text()) == ["1.500"] * 3
    rest, _ = train("accelerate", 1, "out0/step_60")
    assert len(rest) == 36 and rest[0]["lr"] == pytest.approx(0.01 * 36 / 96, abs=0.01 * 8 / 96)


@pytest.mark.parametrize("kind", CHECKPOINTS)
def test_later_trainings_run_in_the_first_learner_as_they_do_alone(train, tmp_path, kind):
    notes, said = train(kind, 3, learners=2)
    assert (
        said.count("[trains-alone]") >= 1
        and sum(log.read_text().count("[trains-alone]") for log in tmp_path.glob("run/logs/*")) == 1
    )
    assert (tmp_path / CHECKPOINTS[kind].replace("out0", "out2")).exists()
    later, alone = ([row for row in one if row["training"]] for one in (notes, train(kind, 3)[0]))
    assert {row["name"] for row in later} == {"learner-0"} and rates(later) == pytest.approx(rates(alone))
    assert len(notes) - len(later) == 96
