"""Under --trainer, a script's own checkpoint counts, and the script may train more than once."""

import json
import shutil
import sys

import pytest
from launch import SUPPORT, run_diloco, run_program
from launched import logs

pytestmark = [pytest.mark.timeout(600), pytest.mark.frameworks]
SCRIPT = SUPPORT / "unchanged/regression.py"
CHECKPOINTS = {"trainer": "out0/checkpoint-40", "lightning": "out0/step=40.ckpt", "accelerate": "out0/step_40"}


@pytest.fixture
def train(warm_starts, tmp_path):
    """Runs the script, alone unless it gets learners. Returns the notes of its steps, and what was said."""

    def train(*arguments, learners=0):
        (tmp_path / "notes").write_text("")
        if learners:
            done = run_diloco(
                "launch",
                "--trainer",
                "--learners",
                learners,
                "--out",
                "run",
                SCRIPT,
                *arguments,
                cwd=tmp_path,
                timeout_s=300,
            )
        else:
            done = run_program("env", sys.executable, SCRIPT, *arguments, cwd=tmp_path, timeout_s=300)
        assert done.returncode == 0, done.stdout + done.stderr + logs(tmp_path / "run")
        return [json.loads(line) for line in (tmp_path / "notes").read_text().splitlines()], done.stdout

    return train


def rates(notes):
    return [row["lr"] for row in notes]


@pytest.mark.parametrize("learners", [1, 2])
@pytest.mark.parametrize("kind", CHECKPOINTS)
def test_a_new_run_begins_where_the_checkpoint_stands(train, tmp_path, kind, learners):
    rest, finds_it = train(kind, 1)[0][40:], (kind, learners) == ("trainer", 2)
    for step in (60, 80, 96) if finds_it else ():
        shutil.rmtree(tmp_path / f"out0/checkpoint-{step}")
    notes, said = train(kind, 1, "last" if finds_it else CHECKPOINTS[kind], learners=learners)
    assert len(notes) == len(rest) and notes[0]["adam_step"] == rest[0]["adam_step"]
    assert max(rates(notes)) == pytest.approx(rest[0]["lr"])
    assert learners > 1 or rates(notes) == pytest.approx(rates(rest))
    false_warnings = "schedule-restarts", "epochs-missed", "data-position", "work-dropped"
    assert not any(f"[{code}]" in said for code in false_warnings)
    if (kind, learners) == ("accelerate", 1):  # After its scheduler's step, the script reads the next rate.
        assert [row["read"] for row in notes[1:]] == rates(notes[1:])


@pytest.mark.parametrize("kind", CHECKPOINTS)
def test_a_run_that_has_begun_from_a_checkpoint_keeps_its_own_position_after_a_kill(train, monkeypatch, kind):
    train(kind, 1)
    monkeypatch.setenv("KILL_AT", "16")
    notes, _ = train(kind, 1, CHECKPOINTS[kind], learners=2)
    assert 56 <= len(notes) < 56 + 16 + 1 and max(rates(notes)) == pytest.approx(0.01 * 56 / 96)
    assert min(rates(notes)) < 0.01 * 4 / 96


@pytest.mark.parametrize("kind", ["trainer", "lightning"])
def test_the_script_alone_resumes_at_the_runs_place(train, tmp_path, kind):
    """The first learner has saved after 20 steps of its own, when the run had made more."""
    notes, _ = train(kind, 1, learners=2)
    own = [row for row in notes if row["name"] == "learner-0"]
    rest, _ = train(kind, 1, CHECKPOINTS[kind].replace("40", "20"))
    assert rest[0]["adam_step"] == 20 and rest[0]["lr"] == pytest.approx(own[20]["lr"], abs=0.01 / 96)
    # A learner may be a quarter of an epoch ahead of the run's estimate.
    assert len(rest) == pytest.approx(96 * own[20]["lr"] / 0.01, abs=8) and len(rest) < 96 - 20


@pytest.mark.parametrize("kind", CHECKPOINTS)
def test_later_trainings_run_in_the_first_learner_as_they_do_alone(train, tmp_path, kind):
    notes, said = train(kind, 3, learners=2)
    assert said.count("[trains-alone]") >= 1 and logs(tmp_path / "run").count("[trains-alone]") == 1
    assert (tmp_path / CHECKPOINTS[kind].replace("out0", "out2")).exists()
    later, alone = ([row for row in one if row["training"]] for one in (notes, train(kind, 3)[0]))
    assert {row["name"] for row in later} == {"learner-0"} and rates(later) == pytest.approx(rates(alone))
    assert len(notes) - len(later) == 96
