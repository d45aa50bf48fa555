"""How a launch with --trainer uses its GPUs and accelerate's configuration. No process is started."""

import os
import shutil
from importlib import resources
from pathlib import Path
from unittest import mock

import pytest
import yaml
from accelerate.commands import launch as accelerate_launch
from typer.testing import CliRunner

from diloco._launcher.clusters.placement import variables_of_learner
from diloco._launcher.shell.texts import use_of_gpus
from diloco.cli import app

SHIPPED = resources.files("trl") / "accelerate_configs"


@pytest.fixture
def launch(tmp_path, monkeypatch):
    """Returns the options with which a command would run, or None, and what it would say."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HOME", str(tmp_path))

    def launch(words="", gpus=8, program="-m train"):
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(gpus))))
        with mock.patch("diloco._launcher.shell.run.run", return_value=0) as run:
            done = CliRunner().invoke(app, f"launch --trainer --out run {words} {program}", catch_exceptions=False)
        return (
            (run.call_args.args[0], done.output + use_of_gpus(*run.call_args.args))
            if run.called
            else (None, done.output)
        )

    return launch


@pytest.mark.parametrize(
    ("words", "gpus", "learners", "ranks", "text"),
    [
        ("", 8, 2, 4, "4 GPUs for 4 ranks."),
        ("", 3, 3, 1, "1 GPU for 1 rank."),
        ("", 1, 1, 1, "1 GPU for 1 rank."),
        ("", 0, 2, 1, "on the CPU"),
        ("--gpus 0", 8, 2, 1, "on the CPU"),
        ("--gpus 3", 8, 2, 3, "No learner has the other 2 GPUs"),
        ("--merge-device cuda", 5, 2, 2, "2 GPUs for 2 ranks."),
        ("--learners 2", 8, 2, 4, "4 GPUs for 4 ranks"),
        ("--learners 2 --ranks 1", 8, 2, 1, "--ranks 4 uses them all"),
        ("--ranks 2", 8, 2, 2, "--ranks 4 uses them all"),
        ("--accelerate-config fsdp2", 8, 1, 8, "chooses FSDP2 with bf16"),
        ("--accelerate-config zero3", 2, 1, 2, "chooses DeepSpeed"),
        ("--accelerate-config multi_gpu --learners 4", 8, 4, 2, "chooses DDP"),
        ("--accelerate-config single_gpu", 8, 8, 1, "chooses single processes"),
    ],
)
def test_the_gpus_of_a_new_run(launch, words, gpus, learners, ranks, text):
    options, said = launch(words, gpus)
    assert (options.learners, options.ranks) == (learners, ranks) and text in said


@pytest.mark.parametrize("name", ["single_gpu", "multi_gpu", "fsdp2", "zero1", "zero2", "zero3"])
def test_a_file_of_trl_sets_what_accelerate_launch_would(launch, name):
    def start(command, env=os.environ, quiet=False):
        theirs.update(env.items() - before.items())

    ours = variables_of_learner(launch(f"--accelerate-config {SHIPPED / name}.yaml")[0], 0, "", Path(), None)
    before, theirs = dict(os.environ), {}
    words = [f"--config_file={SHIPPED / name}.yaml", "--main_process_port=0", "train.py"]
    with mock.patch.multiple(accelerate_launch, _run_torchrun=start, _run_subprocess=start):
        accelerate_launch.launch_command(accelerate_launch.launch_command_parser().parse_args(words))
    wanted = {key: value for key, value in theirs.items() if key.startswith(("ACCELERATE", "FSDP"))}
    assert wanted["ACCELERATE_MIXED_PRECISION"] == "bf16" and wanted.items() <= ours.items()


def test_the_option_comes_before_trls_key_and_that_before_the_default_file(launch, tmp_path):
    os.mkdir("accelerate"), shutil.copy(SHIPPED / "zero1.yaml", "accelerate/default_config.yaml")
    (tmp_path / "sft.yaml").write_text("accelerate_config: zero2\nnum_processes: 2")
    sft, stage = "-m trl.scripts.sft --config sft.yaml", "ACCELERATE_DEEPSPEED_ZERO_STAGE"
    assert launch()[0].accelerate[stage] == "1" and not launch("--accelerate-config none")[0].accelerate
    options, _ = launch(program=sft)
    assert (options.accelerate[stage], options.learners, options.ranks) == ("2", 4, 2)
    options, _ = launch(program=f"{sft} --accelerate_config zero3")
    assert (options.accelerate[stage], options.program) == ("3", sft.split())
    assert launch("--accelerate-config zero3", program=sft)[0].accelerate[stage] == "3"


def test_a_stored_run_is_laid_out_like_a_new_one(launch, tmp_path):
    os.mkdir("accelerate"), shutil.copy(SHIPPED / "multi_gpu.yaml", "accelerate/default_config.yaml")
    shutil.copytree(Path(__file__).parents[2] / "released/c6fbc99/t", tmp_path / "run")
    options, _ = launch()
    assert options.ranks == 4 and options.accelerate


@pytest.mark.parametrize(("words", "patient"), [("", True), ("--stop-s 60", False)])
def test_a_stop_has_a_deadline_only_if_one_is_given(launch, words, patient):
    options, _ = launch(words)
    assert (options.stop_s, options.patient) == (60, patient)


@pytest.mark.parametrize(("name", "why"), [("fsdp1", "got FSDP1"), ("zero4", "one of TRL's"), ("bad", "Correct it")])
def test_a_file_that_cannot_be_used_is_refused(launch, tmp_path, name, why):
    (tmp_path / "bad").write_text("[")
    options, said = launch(f"--accelerate-config {name}")
    assert options is None and why in said and not os.path.exists("run")


def test_a_default_file_that_cannot_be_used_is_refused_too(launch):
    os.mkdir("accelerate"), shutil.copy(SHIPPED / "fsdp1.yaml", "accelerate/default_config.yaml")
    options, said = launch()
    assert options is None and "got FSDP1" in said and "--accelerate-config none" in said
    assert launch("--accelerate-config none")[0].ranks == 4


@pytest.mark.parametrize(
    ("mesh", "words", "fitted"),
    [
        ((2, 8, 1), "", (1, 8, 1)),
        ((2, 8, 1), "--learners 2", (1, 4, 1)),
        ((8, 2, 1), "", (4, 2, 1)),
        ((2, 4, 2), "", (1, 4, 2)),
        ((16, 1, 1), "", (8, 1, 1)),
        ((1, 2, 8), "--learners 2", None),
    ],
)
def test_the_mesh_of_two_nodes_is_fitted_to_a_learner(launch, tmp_path, mesh, words, fitted):
    kinds = ("dp_replicate", "dp_shard", "tp")
    config = yaml.safe_load((SHIPPED / "fsdp2.yaml").read_text()) | {"num_machines": 2, "num_processes": 16}
    config["parallelism_config"] = {
        f"parallelism_config_{kind}_size": size for kind, size in zip(kinds, mesh, strict=True)
    }
    (tmp_path / "nodes.yaml").write_text(yaml.safe_dump(config))
    options, said = launch(f"--accelerate-config nodes.yaml {words}")
    assert (
        options and tuple(int(options.accelerate[f"PARALLELISM_CONFIG_{kind.upper()}_SIZE"]) for kind in kinds)
    ) == fitted
    assert fitted or "--ranks 8" in said
