"""What `diloco launch` says when it continues a run with other options."""

import re

import pytest
import torch
from launch import run_diloco
from launched import logs

import diloco
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state.changes import changed_settings, settings_at_last

TRAINS = """
import torch, diloco
learner = diloco.Learner(torch.nn.Linear(2, 2))
learner.step(tokens=1)
learner.close(finish=True)
"""


@pytest.mark.usefixtures("warm_starts")
def test_options_are_compared_with_the_last_launch_that_trained(tmp_path):
    (tmp_path / "train.py").write_text(TRAINS)
    first = run_diloco(
        "launch", "--learners", 1, "--preset", "finetune", "--setting", "outer_lr=0.5", "train.py", cwd=tmp_path
    )
    assert first.returncode == 0 and "changes" not in first.stdout, first.stderr
    other = run_diloco("launch", "--preset", "none", "train.py", cwd=tmp_path)
    assert other.returncode == 2 and "started with preset = finetune" in other.stderr
    refused = run_diloco("launch", "--preset", "finetune", "--setting", "min_quorum=3", "train.py", cwd=tmp_path)
    assert refused.returncode == 2 and "min_quorum" in refused.stderr

    second = run_diloco("launch", "train.py", cwd=tmp_path)
    assert second.returncode == 0, second.stderr
    assert re.findall(r"(\w+) from '(.*?)' to", second.stdout) == [("outer_lr", "0.5")]
    assert "1 learner trained in this run so far, and --learners is 2" in second.stdout


READS = """
import sys, torch, diloco
learner = diloco.Learner(torch.nn.Linear(2, 2))
loader = diloco.data.ShareLoader(range(999), "lease" if sys.argv[1] == "True" else diloco.data.share())
learner.recover(data=loader)
for _ in zip(range(8), loader):
    learner.step(tokens=1)
learner.close(finish=True)
"""


@pytest.mark.usefixtures("warm_starts")
@pytest.mark.parametrize("leases", [False, True])
def test_the_number_of_learners_matters_only_with_fixed_shares(leases, tmp_path):
    (tmp_path / "train.py").write_text(READS)
    for learners in (1, 2):
        done = run_diloco(
            "launch", "--learners", learners, "--max-tokens", 8 * learners, "train.py", leases, cwd=tmp_path
        )
        assert done.returncode == 0, done.stdout + done.stderr
    assert ("[shares-overlap]" in done.stdout) != leases


@pytest.mark.usefixtures("warm_starts")
def test_learners_get_their_own_settings_from_every_source_of_the_launch(tmp_path):
    tells = "print(diloco._base.config.take_own_settings(diloco._base.config.environment_settings()))"
    (tmp_path / "train.py").write_text(TRAINS + tells)
    (tmp_path / "run.toml").write_text("staging_bytes = 1e6\nstaging_threads = 2\n")
    words = ["--learners", 1, "--config", "run.toml", "--setting", "device_buffer_bytes=3MB", "train.py"]
    run_diloco("launch", *words, cwd=tmp_path, env={"DILOCO_STAGING_THREADS": "5", "DILOCO_DEVICE_BUFFER_BYTES": "2MB"})
    expected = {"staging_bytes": 1000000, "staging_threads": 5, "device_buffer_bytes": 3000000}
    assert str(expected) in logs(tmp_path / "diloco-run")


NEWCOMER_FIRST = """
import os, sys, time, torch, diloco
while sys.argv[1] == "2" and os.environ["DILOCO_LEARNER_ID"] == "learner-0" and not os.path.exists("learner-1.pt"):
    time.sleep(0.05)
model = torch.nn.Linear(2, 2)
optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters()), model, join_timeout_s=100)
torch.save([optimizer.recover().step, optimizer.inner.state_dict()["state"]], f"{optimizer.learner.learner_id}.pt")
model(torch.ones(2)).sum().backward()
optimizer.step()
optimizer.close(finish=True)
"""


@pytest.mark.usefixtures("warm_starts")
def test_an_added_learner_gets_the_stored_state_of_one_that_is_still_starting(tmp_path):
    (tmp_path / "train.py").write_text(NEWCOMER_FIRST)
    for learners in (1, 2):
        done = run_diloco("launch", "--out", "run", "--learners", learners, "train.py", learners, cwd=tmp_path)
        assert done.returncode == 0, done.stdout + done.stderr
    old, new = (torch.load(tmp_path / f"learner-{index}.pt") for index in range(2))
    assert new[0] == 1 and new[1][0]["exp_avg"].all()
    torch.testing.assert_close(new, old)


@pytest.mark.parametrize("log", [b"", b'{"event":"merge"}\n', b'{"event":"start","sett\xff{"event":"merge"}\n'])
def test_a_damaged_event_log_does_not_prevent_a_launch(log, tmp_path):
    (tmp_path / "events.jsonl").write_bytes(log)
    assert settings_at_last("merge", LaunchOptions([], str(tmp_path), 1, 1, 1, None, 0, 1.0)) == {}


def test_a_forgotten_setting_is_named_even_if_it_had_the_presets_value(tmp_path):
    options = LaunchOptions([], str(tmp_path), 1, 1, 1, None, 0, 1.0)
    for given in ({"sync_every": 16}, {}):
        before = settings_at_last("start", options)
        with diloco.Syncer(preset="auto", event_log=tmp_path / "events.jsonl", **given) as syncer:
            syncer.status()
    (said,) = changed_settings(options, before)
    assert ": sync_every from '16' to 'chosen by the preset'. " in said
