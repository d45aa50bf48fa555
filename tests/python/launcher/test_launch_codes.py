"""The codes with which the launcher names what has gone wrong."""

import pytest
from described import describe_launch
from launch import run_diloco
from simulated_run.world import Event, Plan, World

from diloco._base.config import argument
from diloco._C_light import LearnerState
from diloco._launcher.core.context import Phase
from diloco._launcher.core.events import Exit, Observation, Say
from diloco._launcher.core.machine import Machine
from diloco._launcher.core.view import View
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.waits import short_deadline


def codes_of(actions):
    said = [one for action in actions for one in (action.failures if isinstance(action, Exit) else [action])]
    return {one.code for one in said if isinstance(one, Say)}


def codes_after(fault, size=3, **changes):
    """Returns what all sites say in a simulated scenario in which the first site meets one fault."""
    plan = Plan(0, 1, 1, "asks", 0, False, None, True)._replace(**changes)
    world = World(plan, [Event(0, Phase.TRAINING, 4, fault, size)])
    world.run()
    return codes_of(line[3] for line in world.story)


def codes_at_a_joining_site(seen):
    machine = Machine(LaunchOptions([], "", 1, 1, 1, 0, None, 1, join="a:1", site="lyon"), in_pod=False)
    return codes_of(action for now in range(12) for action in machine.handle(seen, now))


def test_a_learner_that_fails():
    assert "restarted" in codes_after("rank_dies")
    assert "keeps-failing" in codes_after("script_fails_before_training")
    assert codes_after("rank_dies", max_restarts=0) >= {"given-up", "too-few-learners"}
    assert "learner-unfinished" in codes_after("rank_dies", max_restarts=0, learners=2, script="counts")


def test_a_syncer_that_fails():
    assert "syncer-lost" in codes_after("shard_dies", max_restarts=0)
    assert codes_after("shard_answers_late", learners=2, script="counts") >= {"no-snapshot", "waiting-for-syncer"}
    assert "weights-lost" in codes_after("shards_cannot_start", learners=2, script="counts")
    assert "start-refused" in codes_after("shard_start_is_stuck", size=0)


def test_disks_that_fill():
    assert "model-not-saved" in codes_after("disk_fills")
    assert "no-room-for-weights" in codes_after("all_disks_fill")


def test_a_site_that_loses_the_first_one():
    assert "model-not-fetched" in codes_after("link_is_cut", sites=1)
    assert codes_after("first_site_loses_its_state", sites=1) >= {"awaiting-weights", "cannot-join"}


def test_a_site_whose_copy_is_ahead_of_the_syncer():
    behind = View(timeline="a", versions={0: (2, 1)}, max_learners=9)
    assert "copy-ahead" in codes_at_a_joining_site(Observation(answer=behind, kept={"a": {0: 9}}))


def test_a_deadline_that_is_shorter_than_a_step(tmp_path):
    view = View({"learner-0": LearnerState("1", 9, True, False, True, step_s=90)}, size=1000)
    assert "[short-stop]" in short_deadline(LaunchOptions([], str(tmp_path), 1, 1, 1, None, None, 60), view, False)


def test_a_launched_script_that_names_its_own_syncer(monkeypatch, caplog):
    describe_launch(monkeypatch, is_launched=True)
    monkeypatch.setenv("DILOCO_SYNCER", "the launcher's")
    assert argument("the script's", "syncer", "") == "the launcher's"
    assert "[argument-replaced]" in caplog.text


@pytest.fixture
def launch(tmp_path, warm_starts):
    def output(*options, script=""):
        (tmp_path / "train.py").write_text(script)
        done = run_diloco("launch", "--learners", 1, "--gpus", 0, *options, "--out", "run", "train.py", cwd=tmp_path)
        return done.stdout + done.stderr

    return output


def test_fewer_learners_than_the_quorum(launch):
    assert "[learner-count]" in launch("--setting", "min_quorum=2")


def test_a_run_without_a_place_for_ledgers_that_continues_with_other_settings_and_an_empty_script(launch, tmp_path):
    script = "import torch, diloco\none = diloco.Learner(torch.nn.Linear(2, 2))\none.step()\none.close(finish=True)"
    (tmp_path / "run").mkdir()
    (tmp_path / "run/ledgers").touch()
    assert "[files-not-kept]" in launch(script=script)
    said = launch("--setting", "outer_lr=0.5")
    assert "[settings-changed]" in said and "[nothing-merged]" in said


def test_pods_with_a_proxy_on_loopback(launch, nobody, tmp_path):
    first = "--kubernetes", "image:1", "--max-tokens", 1000, "--listen", nobody, "--out", "first", "train.py"
    assert run_diloco("launch", *first, cwd=tmp_path).returncode == 0
    assert run_diloco("invite", "first", "lyon", cwd=tmp_path).returncode == 0
    assert "[loopback-proxy]" in launch("--kubernetes", "image:1", "--join", "lyon.invite", "--proxy", nobody)
