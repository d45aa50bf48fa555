"""What any release stored opens whole, and a program that follows the guides of the last one keeps working."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from launch import run_diloco, run_python
from safetensors.torch import load_file

import diloco
from diloco._base.light import light
from diloco._launcher.sites.invitation import read_invitation
from diloco._launcher.sites.keys import read_public
from diloco._model.native import _C

RELEASED = Path(__file__).parents[2] / "released"

# The program expects a merge within 40 steps of 10 ms. A starved syncer needs longer.
WITH_LONGER_STEPS = """
import runpy, sys, time
time.sleep = lambda seconds, sleep=time.sleep: sleep(6 * seconds)
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def run_program(*words):
    done = run_python("-c", WITH_LONGER_STEPS, RELEASED / "program.py", *words)
    assert done.returncode == 0, done.stdout + done.stderr


def test_what_released_pickles_of_models_and_optimizers_name_is_found_in_a_new_process():
    names = ["_optim.combined\nSeveral", "_several\nSeveral", "_late_load\nLateLoad", "_learner.late_load\nLateLoad"]
    names += ["_learner.first_inputs\n_note", "recovery.state\nRecovery", "parameters\nshard_seed"]
    pickles = [f"cdiloco.{name}\n.".encode() for name in names]
    done = run_python("-c", f"import pickle; print(*(pickle.loads(one).__name__ for one in {pickles}))")
    assert done.stdout.split() == [name.split()[1] for name in names], done.stderr


@pytest.mark.parametrize("sample", ["521c019", "row-ranges"])
@pytest.mark.usefixtures("warm_starts")
def test_what_a_release_stored_opens_whole_and_training_continues(sample):
    run_program("read", RELEASED / sample)


@pytest.mark.usefixtures("warm_starts")
def test_a_released_program_still_stores_a_whole_run(tmp_path):
    run_program("write", tmp_path / "run")
    stored = {path.name for path in (tmp_path / "run").iterdir()}
    assert stored == {path.name for path in (RELEASED / "521c019").iterdir()} - {"keys"}


@pytest.mark.usefixtures("warm_starts")
def test_a_released_launch_continues_and_its_isotropic_merges_replay_bit_for_bit():
    done = run_python(RELEASED / "launched.py", "read", RELEASED / "d5b3c54")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.timeout(400)
@pytest.mark.netns
@pytest.mark.usefixtures("warm_starts")
def test_a_released_run_over_two_sites_continues_and_goes_back():
    done = run_python(RELEASED / "sites.py", "read", RELEASED / "7e497f7")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.timeout(600)
@pytest.mark.netns
@pytest.mark.frameworks
@pytest.mark.usefixtures("warm_starts")
def test_a_released_site_takes_its_run_over_and_a_released_trainer_gets_a_second_epoch(host):
    """It opens a site's copy, learners' states, data positions and a model's form. The commands dial the stored ports,
    which any program may have by now, so they get a host of their own."""
    done = run_python(RELEASED / "folders.py", "read", RELEASED / "c6fbc99", place=host("lyon"), timeout_s=550)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.timeout(600)
@pytest.mark.netns
@pytest.mark.frameworks
@pytest.mark.usefixtures("warm_starts")
def test_released_runs_of_an_unchanged_loop_and_a_lightning_script_get_more_epochs(host):
    """It opens checkpoints and an export template of format 2, and the scripts' variables and files. The commands dial
    the stored ports, so they get a host of their own."""
    done = run_python(RELEASED / "unchanged.py", "read", RELEASED / "592b424", place=host("here"), timeout_s=550)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.timeout(400)
@pytest.mark.netns
@pytest.mark.usefixtures("warm_starts")
def test_a_stopped_run_of_the_lower_layer_continues_and_the_loop_of_its_guide_works(host):
    """It opens two shards with the state of the rule. The commands dial the stored ports, so they get a host."""
    done = run_python(RELEASED / "guide.py", "read", RELEASED / "480c00fa", place=host("here"), timeout_s=350)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.timeout(400)
@pytest.mark.netns
@pytest.mark.usefixtures("warm_starts")
def test_a_stopped_run_of_the_three_lines_continues_and_its_script_trains_alone(host):
    """It opens a loop's position and its kept objects. The commands dial the stored ports, so they get a host."""
    done = run_python(RELEASED / "three_lines.py", "read", RELEASED / "787ba360", place=host("here"), timeout_s=350)
    assert done.returncode == 0, done.stdout + done.stderr


def test_released_invitations_name_the_syncer_of_their_run_or_of_the_run_that_was_taken_over():
    first = read_invitation(RELEASED / "c6fbc99/lyon.invite")
    assert (first.site, first.syncer_key) == ("lyon", read_public(RELEASED / "c6fbc99/a/keys/syncer.public"))
    second = read_invitation(RELEASED / "invitation-2/paris.invite")
    assert (second.site, second.earlier) == ("paris", read_public(RELEASED / "site-copy-1/keys/syncer.public"))


@pytest.mark.parametrize("version", ["2", "3", "4", "4-experts", "5"])
def test_isotropic_merges_replay_and_a_later_version_is_refused(version):
    sample = RELEASED / f"iso-{version}"
    done = run_diloco("replay", sample / "iso.jsonl", "--capture", sample / "iso")
    assert done.returncode == 0, done.stdout + done.stderr
    start = json.loads((sample / "iso.jsonl").read_text().splitlines()[0])
    with pytest.raises(ValueError, match="expected an iso_version from 1 to 5, got 6"):
        _C.Replay("", 1).take(json.dumps(start | {"iso_version": 6}), False)


@pytest.mark.parametrize("sample", ["fitted", "iso-floor", "extrapolated", "lookahead"])
def test_fitted_narrow_and_floored_merges_replay(sample):
    done = run_diloco("replay", RELEASED / sample / "events.jsonl", "--capture", RELEASED / sample / "capture")
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.parametrize(("codec", "bits"), [("int2", "2"), ("sign1", "1"), ("e3m0", "4"), ("topk", "1")])
def test_a_run_in_a_removed_codec_replays_and_continues_in_int4(codec, bits, tmp_path):
    """The stored weights are the shadow, so they also show that the replay has encoded every delta as the run did."""
    run = shutil.copytree(RELEASED / "codecs" / codec, tmp_path / "run")
    wanted, out = load_file(run / "model.safetensors"), tmp_path / "replayed.safetensors"
    done = run_diloco("replay", run / "events.jsonl", "--capture", run / "capture", "--out", out)
    assert done.returncode == 0, done.stdout + done.stderr
    torch.testing.assert_close(load_file(out), wanted, rtol=0, atol=0)

    stored = light.stored_settings(str(run / "state"))
    codecs = {"wire_dtype": "int4", "wire_bits": bits, "downlink_dtype": "int4", "downlink_bits": bits}
    assert stored.items() >= codecs.items()
    model = torch.nn.Linear(130, 33, bias=False)
    with (
        diloco.Syncer(state_dir=run / "state", **light.chosen_settings(stored, set())) as syncer,
        diloco.Learner(model, syncer.endpoint),
    ):
        assert syncer.status()["settings"].items() >= codecs.items()
        assert torch.equal(model.weight, wanted["weight"])


def test_released_key_files_still_admit_a_learner(syncer, tmp_path):
    keys = shutil.copytree(RELEASED / "521c019" / "keys", tmp_path / "keys")
    for secret in keys.glob("*.secret"):
        secret.chmod(0o600)  # git does not store this mode
    running = syncer(options=["--key-file", str(keys / "syncer.secret"), "--allow-list", str(keys / "a.public")])
    files = {"key_file": str(keys / "a.secret"), "syncer_key_file": str(keys / "syncer.public")}
    with diloco.Learner(torch.nn.Linear(2, 2), running.endpoint, learner_id="a", **files):
        assert [learner["id"] for learner in diloco.status(running.endpoint, **files)["learners"]] == ["a"]
