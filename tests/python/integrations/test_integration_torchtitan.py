"""The real torchtitan under diloco launch. Only forks import it, after the work-arounds of torchtitan_on_cpu.py."""

import json
import os
import pickle
import re
import shutil
import signal
import sys
from functools import partial
from importlib import import_module, metadata
from pathlib import Path
from unittest import mock

import pytest
import torch
from described import describe_launch
from launch import forks, run_diloco
from launched import events, logs, status_of, until
from safetensors.torch import load_file
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from tokenizers import Tokenizer, models, pre_tokenizers
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from warm_starts import relayed_to

from diloco.integrations._frameworks.library import release_of
from diloco.integrations._titan.data import data_ranks
from diloco.integrations._titan.position import Position, refuse_run_of_other_version

MODULE, ON_CPU, LENGTH = "diloco.integrations.torchtitan", "torchtitan_on_cpu", 16
PRETRAIN = ("--preset", "auto", "--setting", "sync_every=4", "--setting", "num_fragments=2")
OF_0_3 = Path(__file__).parents[2] / "released/torchtitan-0.3"
WITHOUT_MODEL = shutil.ignore_patterns("model*")
pytestmark = pytest.mark.timeout(600)


class Run:
    def __init__(self, program, folder):
        self.program, self.folder, self.out = program, folder, folder / "run"
        tokenizer = Tokenizer(models.WordLevel({str(word): word for word in range(2000)}, "0"))
        tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
        tokenizer.add_special_tokens(["<s>", "</s>"])
        tokenizer.save(str(folder / "tokenizer.json"))
        (folder / "tokenizer_config.json").write_text(json.dumps({"bos_token": "<s>", "eos_token": "</s>"}))

    def arguments(self, config):
        return ["--module", ON_CPU, "--config", ",".join(config.split())]

    def launch(self, options, config):
        words = [*PRETRAIN, *options.split(), "--out", self.out, "--module", MODULE, *self.arguments(config)]
        self.launcher = self.program("launch", *words, module="diloco", cwd=self.folder)

    def fork(self, *words, **options):
        return self.program(*words, forks=forks(ON_CPU), cwd=self.folder, **options)

    def until(self, holds):
        until(lambda: holds() or not self.launcher.running, lambda: logs(self.out), 300)
        assert holds(), logs(self.out)

    def end(self):
        assert self.launcher.wait(300) == 0, self.launcher.tail() + logs(self.out)

    def status(self):
        return status_of(self.out)

    def own(self, learner):
        return self.out / "learners" / f"learner-{learner}"

    def steps(self, learner, rank=0):
        file = self.own(learner) / f"steps-{rank}"
        return [json.loads(line) for line in file.read_text().split("\n")[:-1]] if file.exists() else []

    def hold(self, learner, step):
        (file := self.folder / f"hold-learner-{learner}-{step}").touch()
        return file

    def assert_last_checkpoint_is_global(self, learner, config):
        last = self.own(learner) / "checkpoint" / "exports" / f"step-{self.steps(learner)[-1]['step']}"
        return self.assert_global(last, config)

    def assert_global(self, last, config):
        config += f" checkpointer.initial_load_path={last} dump_folder={self.folder}"
        plain = self.fork(*self.arguments(config), code=f"import sys, {ON_CPU}; {ON_CPU}.load(*sys.argv[1:])")
        assert plain.wait() == 0, plain.tail()
        loaded, merged = torch.load(self.folder / "loaded.pt"), load_file(self.out / "model.safetensors")
        torch.testing.assert_close({name: loaded[name] for name in merged}, merged, rtol=0, atol=0)
        return merged


@pytest.fixture
def run(program, tmp_path, monkeypatch):
    if release_of("torch") < (2, 16) or not release_of("torchtitan"):
        pytest.skip("needs torchtitan on torch 2.16, as in tools/check_torch.sh 2.16.0")
    with relayed_to(forks(ON_CPU)) as variables:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        yield Run(program, tmp_path)


@pytest.mark.parametrize(("model", "parallel"), [("llama3", ""), ("experts", "expert_parallel_degree=2")])
def test_two_sharded_learners_survive_a_kill(run, model, parallel):
    steps, holds = 44, [run.hold(0, 1), run.hold(1, 1), run.hold(0, 13), run.hold(1, 10)]
    config = f"{model} {parallel} training.steps=1000 optim.lr_scheduler.warmup_steps=200 tensorboard"
    run.launch(f"--ranks 2 --max-tokens {steps * 2 * LENGTH}", f"{config} checkpointer.interval=6")
    run.until(lambda: run.steps(0) and run.steps(1))
    holds[0].unlink(), holds[1].unlink()
    run.until(lambda: (len(run.steps(0)), len(run.steps(1)), len(run.steps(1, 1))) == (13, 10, 10))
    run.until(lambda: run.status()["trained"]["learner-1"] >= 8 * 2 * LENGTH and run.status()["rounds_merged"])
    os.kill(run.steps(1)[-1]["pid"], signal.SIGKILL)
    holds[3].unlink()
    run.until(lambda: len(run.steps(1)) > 10)
    holds[2].unlink()
    run.end()

    again = run.steps(1)[10]
    assert again["step"] in (9, 10), "an island reports its tokens a step late"
    assert again["adam_step"] >= 13, "the donor's moments are newer than those of the checkpoint"
    for learner in range(2):
        for rank in range(2):
            rows = run.steps(learner, rank)
            assert [row["document"] for row in rows] == [[2 * learner + rank, row["step"] - 1] for row in rows]
            for row in rows:
                factor = min(row["progress"] / 0.2, (1 - row["progress"]) / 0.8)
                assert row["lr"] / 8e-4 == pytest.approx(factor, abs=0.006)
        merged = run.assert_last_checkpoint_is_global(learner, model)
    assert sum(run.steps(learner)[-1]["step"] for learner in range(2)) >= steps
    assert model == "llama3" or merged["layers.0.feed_forward.expert_bias_E"].any()
    board = EventAccumulator(str(next(run.own(0).glob("tb/*")))).Reload()
    losses = [event.value for event in board.Scalars("loss_metrics/global_avg_loss")]
    assert losses[-1] < 0.7 * losses[0]
    assert board.Scalars("sync/contributions_merged")[-1].value > 0


@pytest.mark.parametrize(("model", "experts"), [("llama3", 1), ("experts", 2)])
def test_tensor_parallel_ranks_count_their_batch_once(run, model, experts):
    """With FSDP2 and gradient accumulation, and with neither a budget nor checkpoints."""
    parallel = f"tensor_parallel_degree=2 expert_parallel_degree={experts}"
    run.launch("--learners 1 --ranks 4", f"{model} {parallel} training.steps=4 training.num_tokens_per_train_step=64")
    run.end()
    steps = run.steps(0)[-1]["step"]
    assert steps in (4, 5), "an island reports its tokens a step late"
    assert max(one["to"] for merge in events(run.out, "merge") for one in merge["members"]) == steps * 4 * LENGTH
    assert [run.steps(0, rank)[0]["document"] for rank in range(4)] == [[0, 0], [0, 0], [1, 0], [1, 0]]
    assert f"pass --max-tokens {4 * 4 * LENGTH}" in (run.out / "logs" / "learner-0.log").read_text()
    run.assert_last_checkpoint_is_global(0, model)
    run.assert_global(run.out / "model", model)


def test_validation_sees_the_global_weights_and_a_stop_leaves_them_at_every_site(run):
    """No round is merged before the stop, so until then the global weights are the initial ones."""
    script = ["--ranks", 2, "--module", MODULE, *run.arguments("llama3 validator.freq=2")]
    first = ["--listen", "127.0.0.1:0", "--setting", "sync_every=10000", "--setting", "num_fragments=1", "--out", "run"]
    start = partial(run.program, "launch", "--learners", 1, module="diloco", cwd=run.folder)
    run.launcher = start(*first, "--max-tokens", "1e9", *script)
    run.until(lambda: "lets another site join" in run.launcher.tail())
    assert run_diloco("invite", "run", "lyon", cwd=run.folder).returncode == 0
    lyon = start("--join", "lyon.invite", "--out", "lyon", *script)
    joined = run.folder / "lyon/logs/lyon.learner-0.log"
    run.until(lambda: len(run.steps(0)) > 4 and joined.exists() and "validate step:  2" in joined.read_text())
    assert run_diloco("stop", run.out).returncode == 0 and lyon.wait(300) == 0
    run.end()
    losses = [loss for _, loss in json.loads((run.out / "history.json").read_text())["curves"]["figures"]["eval_loss"]]
    assert len(losses) > 1 and losses[0] == losses[1]
    for site in ("run", "lyon"):
        run.assert_global(run.folder / site / "model", "llama3")


def test_a_lone_learner_continues_from_its_checkpoint_and_from_a_stop(run):
    hold, config = run.hold(0, 6), "llama3 checkpointer.interval=3 validator.freq=100"
    run.launch(f"--learners 1 --max-tokens {8 * LENGTH}", config)
    run.until(lambda: len(run.steps(0)) == 6)
    run.until(lambda: run.status()["trained"]["learner-0"] == 5 * LENGTH and run.status()["rounds_merged"])
    os.kill(run.steps(0)[-1]["pid"], signal.SIGKILL)
    hold.unlink()
    run.end()
    run.launch(f"--learners 1 --max-tokens {12 * LENGTH}", config)
    run.end()
    log = (run.out / "logs" / "learner-0.log").read_text()
    assert "is not restored" not in log and "the export will not match" not in log
    first, *_, last = json.loads((run.out / "history.json").read_text())["curves"]["figures"]["eval_loss"]
    assert last[0] >= 12 * LENGTH and last[1] < first[1], "the final weights are validated"
    rows = run.steps(0)[6:]
    assert len({row["pid"] for row in rows}) == 2
    found = [(row["step"], row["document"][1], row["adam_step"]) for row in rows]
    assert found == [(step, step - 1, step - 3) for step in range(6, 6 + len(rows))]


def killed_at(run, step, options, config):
    hold = run.hold(0, step)
    run.launch(options, config)
    run.until(lambda: len(run.steps(0)) == step)
    os.kill(run.steps(0)[-1]["pid"], signal.SIGKILL)
    hold.unlink()
    run.end()


def test_a_restart_without_checkpoints_reads_only_its_last_sync_again(run):
    killed_at(run, 31, f"--learners 1 --max-tokens {36 * LENGTH}", "llama3")
    assert all(row["document"][1] == row["step"] - 1 for row in run.steps(0)) and run.steps(0)[31]["step"] >= 29
    assert int(re.search(r"skips the data of (\d+) steps", (run.out / "logs/learner-0.log").read_text())[1]) <= 8


@pytest.mark.parametrize("config", ["leased", "mixture"])
def test_a_run_with_sites_leases_its_data(run, config):
    options = f"--listen 127.0.0.1:0 --learners 1 --ranks 2 --max-tokens {60 * LENGTH}"
    killed_at(run, 14, options, f"{config} checkpointer.interval=5")
    documents = [tuple(row["document"]) for rank in range(2) for row in run.steps(0, rank)]
    merges = [(merge["fragment"], member) for merge in events(run.out, "merge") for member in merge["members"]]
    killed = events(run.out, "join")[0]["incarnation"]
    merged_to = {0: 0, 1: 0} | {at: member["to"] for at, member in merges if member["incarnation"] == killed}
    kept = min(merged_to.values()) // (2 * LENGTH)  # steps before the kill that both fragments have
    lasting = [
        tuple(row["document"]) for rank in range(2) for row in run.steps(0, rank)[:kept] + run.steps(0, rank)[14:]
    ]
    assert len(set(lasting)) >= max(56, len(lasting) - 6) and "[data-position]" not in logs(run.out)
    assert all(line == 0 or (file, line - 1) in documents for file, line in documents)
    assert any(file >= 100 for file, _ in documents) == (config == "mixture")


CONFIGURATIONS = """
import os, pytest, torchtitan_on_cpu
from unittest import mock
from diloco.integrations._titan.configuration import refuse_unsupported, use_own_folders
from diloco.integrations.torchtitan import main

for words, text in [
    (",pipeline_parallel_degree=2", "with pipeline parallelism"),
    (",create_seed_checkpoint=1,checkpointer.interval=1", "with create_seed_checkpoint"),
    (",optim.ema=1", "with optim.ema"),
    (",dataloader.balancer=1", "with dataloader.balancer"),
    ("", "expected DILOCO_LEARNER_ID"),
]:
    with pytest.raises(ValueError, match=text):
        main(f"--module torchtitan_on_cpu --config llama3{words}".split())
config = torchtitan_on_cpu.llama3()
with mock.patch.object(type(config), "_owner", type("Flux", (), {})), pytest.raises(ValueError, match="with Flux"):
    refuse_unsupported(config)
os.environ.update(DILOCO_LEARNER_ID="a", DILOCO_LEARNER_DIR="/run/a")
for given, expected in [
    (("./outputs", "saved"), ("/run/a", "saved")),
    (("/run/a/titan", "/big"), ("/run/a/titan", "/big/a")),
    (("/big", "saved"), ("/big/a", "saved")),
]:
    config = torchtitan_on_cpu.tiny("llama3", "checkpointer.interval=1")
    config.dump_folder, config.checkpointer.folder = given
    use_own_folders(config)
    assert (config.dump_folder, config.checkpointer.folder) == expected
os.makedirs("outputs/saved/step-0")
config.dump_folder, config.checkpointer.folder = "./outputs", "saved"
with pytest.raises(ValueError, match="would resume from ./outputs/saved"):
    use_own_folders(config)
config.dump_folder, config.checkpointer.initial_load_path = "./outputs", "outputs/saved/step-0"
use_own_folders(config)
"""


def test_refusals_and_folders(run):
    checks = run.fork(code=CONFIGURATIONS)
    assert checks.wait() == 0, checks.tail()


POSITIONS = """
import pickle, pytest, torchtitan_on_cpu
from unittest import mock
from diloco.integrations._titan.position import Position
from diloco._model.state.serialise import as_bytes, pack, unpack

config = torchtitan_on_cpu.llama3()
sizes = {"max_context_length": 16, "num_tokens_per_microbatch": 16, "dp_rank": 0, "dp_world_size": 2}

def position(step, rank="0 of 2", dataset=""):
    loader = config.dataloader.build(tokenizer=config.tokenizer.build(tokenizer_path="."), **sizes)
    engine = mock.Mock(num_completed_steps=step, state_dict=lambda: {"step": step})
    return Position(engine, loader, rank, dataset), lambda: next(iter(loader)).labels[1]

def continued(state, **options):
    one, line = position(0, **options)
    one.load_state_dict(state)
    return one, line

first, line = position(2)
assert [line(), line()] == [0, 1]
saved = unpack(as_bytes(pack(first.state_dict())))
assert continued(saved)[1]() == 2
with pytest.raises(ValueError, match="would unpickle"):
    continued(saved | {"place": {"hf": pickle.dumps(0)}})
with pytest.raises(ValueError, match="rank 0 of 2, and this is rank 1 of 2"):
    continued(saved, rank="1 of 2")
other, line = continued(saved, dataset="other")
assert line() == 0 and continued(other.state_dict())[1]() == 2
with pytest.raises(ValueError, match="reads the data again"):
    continued({})
"""


def test_a_stored_position_is_not_unpickled(run):
    checks = run.fork(code=POSITIONS)
    assert checks.wait() == 0, checks.tail()


def test_a_pickle_in_the_loaders_own_state_runs_no_code(tmp_path):
    class Touches:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "ran"),)

    def stored(value):
        loader = mock.Mock(state_dict=lambda: {"hf": pickle.dumps(value)})
        return Position(mock.Mock(state_dict=lambda: {"step": 1}), loader, "0 of 1").state_dict()

    assert stored([1, {"a": None}])["place"] == {"hf": {"#pickled": [1, {"a": None}]}}
    assert stored(Touches()) == {} and not (tmp_path / "ran").exists()


def test_a_stored_run_of_torchtitan_0_3_exports_its_model_and_names_its_version(tmp_path, monkeypatch):
    shutil.copytree(OF_0_3, tmp_path / "run", ignore=WITHOUT_MODEL)
    for target in ("model.safetensors", "model/"):
        assert (done := run_diloco("export", "run", target, cwd=tmp_path)).returncode == 0, done.stderr
    dcp_to_torch_save(tmp_path / "model", tmp_path / "folder.pt")
    exported = load_file(tmp_path / "model.safetensors"), torch.load(tmp_path / "folder.pt")
    stored = load_file(OF_0_3 / "model.safetensors"), load_file(OF_0_3 / "model-of-torchtitan.safetensors")
    torch.testing.assert_close(exported, stored, rtol=0, atol=0)
    describe_launch(monkeypatch, learner_id="learner-0", run_dir=str(tmp_path / "run"))
    with pytest.raises(ValueError, match=r"trained with torchtitan 0\.3\.0.*Finish it with"):
        refuse_run_of_other_version()


def test_a_launch_of_a_stored_run_of_torchtitan_0_3_is_refused_and_keeps_its_weights(run):
    shutil.copytree(OF_0_3, run.out, ignore=WITHOUT_MODEL)
    run.launch("--learners 1 --max-tokens 320", "llama3")
    assert run.launcher.wait(300) == 1, logs(run.out)
    assert "trained with torchtitan 0.3.0" in (said := "\n".join(run.launcher.stdout_lines)) and "restart" not in said
    now, then = (load_file(folder / "model.safetensors") for folder in (run.out, OF_0_3))
    torch.testing.assert_close(now, then, rtol=0, atol=0)


def test_sites_may_say_which_data_are_theirs(monkeypatch):
    monkeypatch.setenv("DILOCO_SHARE", "1/2")
    assert data_ranks(None, 4) == (4, 8)
    describe_launch(monkeypatch, site="lyon")
    assert data_ranks("6/14", 4) == (10, 14)
    for wrong in ("7/14", "6"):
        with pytest.raises(ValueError, match="--data-ranks"):
            data_ranks(wrong, 4)


@pytest.mark.parametrize("library", ["torchtitan", "deepspeed"])
def test_other_versions_are_refused(library, monkeypatch):
    monkeypatch.delitem(sys.modules, f"diloco.integrations.{library}", raising=False)
    monkeypatch.setattr(metadata, "version", lambda _: "0.30.0")
    with pytest.raises(ImportError, match=f"got {library} 0.30.0; run: pip install"):
        import_module(f"diloco.integrations.{library}")


@pytest.mark.parametrize("version", ["2.13.0+cpu", "2.9.1"])
def test_a_torch_with_which_torchtitan_cannot_train_is_refused(version, monkeypatch):
    versions = {"torchtitan": "0.5.0", "torch": version}
    monkeypatch.delitem(sys.modules, MODULE, raising=False)
    monkeypatch.setattr(metadata, "version", versions.get)
    with pytest.raises(ImportError, match=re.escape(f"got torch {version}; run: pip install 'torch")):
        import_module(MODULE)
