"""A new run has the preset auto however it is started, and a stored run keeps its own."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from toys import small_model

import diloco
from diloco._base.display.command import CommandError
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state.changes import settings_at_last
from diloco._launcher.state.roles import with_run_settings
from diloco.sim import LearnerSpec, VirtualCluster

RELEASED = Path(__file__).parents[2] / "released"


def options_for(out, **options):
    return LaunchOptions(["train.py"], str(out), 2, 1, 1, 0, 0, 60, **options)


def launched_with(out, **options):
    return with_run_settings(options_for(out, **options)).given_settings


def test_every_kind_of_new_run_has_auto(syncer, tmp_path):
    with diloco.Syncer(shutdown_s=0.1) as in_python:
        assert in_python.status()["settings"]["preset"] == "auto"
    assert syncer(preset=None).status()["settings"]["preset"] == "auto"
    assert VirtualCluster([LearnerSpec("a")], layout={"w": (4, 4)}).status()["settings"]["preset"] == "auto"
    assert launched_with(tmp_path)["preset"] == launched_with(tmp_path, trainer=True)["preset"] == "auto"
    model = torch.nn.Linear(256, 256)
    assert diloco.explain(model) == diloco.explain(model, preset="auto") != diloco.explain(model, preset="none")


def test_a_setting_that_contradicts_auto_is_refused_with_advice_that_works():
    with pytest.raises(ValueError, match="preset = none"):
        diloco.Syncer(outer_optimizer="sgd")
    with diloco.Syncer(outer_optimizer="sgd", preset="none", shutdown_s=0.1) as syncer:
        assert syncer.status()["settings"]["merge"] == "rda"


@pytest.mark.parametrize("source", ["state_dir", "from_snapshot"])
@pytest.mark.parametrize("preset", ["none", "finetune"])
def test_a_syncer_continues_a_stored_run_under_its_preset(tmp_path, preset, source):
    state, snapshot = tmp_path / "state_dir", tmp_path / "from_snapshot"
    with diloco.Syncer(preset=preset, state_dir=state, shutdown_s=1) as first:
        diloco.Learner(small_model(), first.endpoint).close()
        diloco.snapshot(first.endpoint, snapshot)
        before = first.status()["settings"]
    with diloco.Syncer(shutdown_s=0.1, **{source: tmp_path / source}) as second:
        assert second.status()["settings"] == before


def test_a_launch_continues_a_stored_run_under_its_preset_and_under_todays_name(tmp_path):
    out = shutil.copytree(RELEASED / "c6fbc99" / "t", tmp_path / "run")
    assert '"preset":"pretrain"' in (out / "events.jsonl").read_text()
    assert launched_with(out)["preset"] == settings_at_last("merge", options_for(out))["preset"] == "auto"
    shutil.rmtree(out / "state")
    shutil.copytree(RELEASED / "521c019" / "state", out / "state")
    assert launched_with(out)["preset"] == "none"
    assert launched_with(tmp_path / "new", from_snapshot=str(out / "state"))["preset"] == "none"
    assert launched_with(out, settings={"preset": "finetune"})["preset"] == "finetune"


def test_the_event_log_has_the_preset_of_a_run_whose_state_is_lost(tmp_path):
    shutil.copy(RELEASED / "521c019" / "events.jsonl", tmp_path)
    assert launched_with(tmp_path)["preset"] == "none"


def test_a_run_that_was_taken_over_under_the_old_name_of_auto_keeps_the_whole_rule(tmp_path):
    options_for(tmp_path).directory.inherited_file.write_text(json.dumps({"preset": "pretrain", "sync_every": "8"}))
    assert launched_with(tmp_path) == {"preset": "auto", "sync_every": "8"}


def test_the_launcher_reads_a_settings_file_as_the_syncer_does(tmp_path):
    (file := tmp_path / "run.toml").write_text('\ufeffchunk_bytes = 8MiB\r\npreset = "none"\r\nfit = false\r\n')
    assert launched_with(tmp_path, config=str(file)) == {"chunk_bytes": "8388608", "preset": "none", "fit": "false"}
    file.write_text("sync_every = 4\nsync_evry = 8\n")
    with pytest.raises(CommandError, match=r"run\.toml:2: .*did you mean sync_every"):
        launched_with(tmp_path, config=str(file))
