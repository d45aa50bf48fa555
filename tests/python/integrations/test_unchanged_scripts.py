"""Each kind of script runs alone and under `diloco launch --trainer`, and must leave the same results."""

import csv
import json
import os
import re
import signal
import sys
from collections import Counter
from itertools import groupby
from operator import itemgetter

import pytest
import torch
from launch import SUPPORT, run_diloco, run_program
from launched import logs, until
from safetensors.torch import load_file
from transformers import LlamaForCausalLM, TrainingArguments
from unchanged.counting_task import EPOCHS, SAMPLES, held_out_loss, make_model

from diloco.integrations._frameworks.accelerate import ACCELERATE
from diloco.integrations._frameworks.transformers import TRANSFORMERS

pytestmark = [pytest.mark.timeout(600), pytest.mark.frameworks]


class Place:
    """A working directory. The run and the notes of the batches lie beside it."""

    def __init__(self, root, name, program):
        self.folder, self.out, self.program = root / name, root / f"{name}-run", program
        self.notes = root / ("notes-alone" if name == "alone" else "notes")
        self.folder.mkdir(), self.notes.mkdir(exist_ok=True)

    def alone(self, kind, options, batch=4):
        python = [sys.executable]
        if options.get("fsdp2"):
            python += ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
            batch //= 2
        command = ["env", f"BATCH={batch}", f"NOTES={self.notes}", *python, *script(kind, options)]
        done = run_program(*command, cwd=self.folder, timeout_s=300)
        assert (self.folder / "result").exists(), done.stderr
        return done.returncode

    def launch(self, kind, options, words, **variables):
        env = {name: str(value) for name, value in (variables | {"NOTES": self.notes}).items()}
        words = ["--trainer", "--out", self.out, *words.split(), *script(kind, options)]
        self.launcher = self.program("launch", *words, module="diloco", cwd=self.folder, env=env)

    def end(self, status=0):
        assert self.launcher.wait(200) == status, self.launcher.tail() + logs(self.out)
        return "\n".join(self.launcher.stdout_lines + self.launcher.stderr_lines)

    def first_log(self):
        return (self.out / "logs/learner-0.log").read_text()

    def marks(self):
        return sorted(file.name.removeprefix("epoch-") for file in self.folder.glob("tuned/epoch-*"))

    def files(self):
        """Without the steps in their names, and without what ranks and learners add to a checkpoint."""
        names = [str(one.relative_to(self.folder)) for one in self.folder.rglob("*") if one.is_file()]
        return sorted(
            re.sub(r"(checkpoint-|step=)\d+", "N", name)
            for name in names
            if not re.search("rng_|random_|diloco_data|diloco_outer_state", name)
        )

    def losses(self):
        return {name: float(loss) for name, loss in map(str.split, (self.folder / "result").read_text().splitlines())}

    def batches(self):
        return [json.loads(line) for file in self.notes.glob("batches-*") for line in file.read_text().split("\n")[:-1]]

    def seen(self):
        return Counter(sample for row in self.batches() for sample in row["samples"])

    def exported(self):
        if not (file := self.out / "model/model.ckpt").exists():
            return LlamaForCausalLM.from_pretrained(self.out / "model")
        (module := torch.nn.ModuleDict({"model": make_model()})).load_state_dict(torch.load(file)["state_dict"])
        return module.model


def script(kind, options):
    return [str(SUPPORT / f"unchanged/with_{kind}.py"), json.dumps(options)]


@pytest.fixture
def place(program, warm_starts, tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "hub"))
    return lambda name: Place(tmp_path, name, program)


TABLE = {
    "trainer": ("trainer", {}, ""),
    "lightning": ("lightning", {"linear": True}, ""),
    "accelerate": ("accelerate", {}, ""),
    "own-sampler": ("trainer", {"sampler": True}, "--ranks 2"),
    "by-length": ("trainer", {"arguments": {"train_sampling_strategy": "group_by_length"}}, ""),
    "rebalanced": ("trainer", {"arguments": {"train_sampling_strategy": "batch_rebalance"}}, "--ranks 2"),
    "failing": ("trainer", {"status": 1}, ""),
    "lightning-ddp": ("lightning", {}, "--ranks 2"),
    "old-package": ("lightning", {"package": "pytorch_lightning", "by_epoch": True}, ""),
    "accelerate-ddp": ("accelerate", {}, "--ranks 2"),
    "trainer-fsdp2": ("trainer", {"fsdp2": True}, "--ranks 2"),
    "accelerate-fsdp2": ("accelerate", {"fsdp2": True}, "--ranks 2"),
    "one-cycle": ("lightning", {}, ""),
    "lightning-fp16": ("lightning", {"linear": True, "fp16": True}, ""),
    "accelerate-fp16": ("accelerate", {"fp16": True}, ""),
}


@pytest.mark.parametrize(("kind", "options", "words"), TABLE.values(), ids=TABLE)
def test_two_learners_leave_what_the_script_leaves_alone(place, kind, options, words, record_property):
    """Alone it has the batch of one learner, and so makes as many steps as both together."""
    alone, launched = place("alone"), place("launched")
    lacking = options.get("arguments", {}).keys() - vars(TrainingArguments).keys()
    if lacking and TRANSFORMERS.is_before(TRANSFORMERS.tested):
        pytest.skip("this version of transformers lacks the argument")
    if options.get("fsdp2") and ACCELERATE.is_before("1.7"):
        pytest.skip("this version of accelerate cannot save a whole model under FSDP2, even in the script alone")
    if kind == "trainer":  # an earlier try
        make_model().save_pretrained(launched.folder / "tuned")
    status = alone.alone(kind, options, batch := 8 if words else 4)
    launched.launch(kind, options, words, MEET=2)
    launched.end(status)
    told = json.loads((launched.out / "state/learners/learner-0.script.json").read_text())
    assert int(told["batch"].removesuffix(" samples")) * int(told.get("batches of a step", 1)) == batch
    losses, expected = launched.losses(), alone.losses()["alone"]
    record_property("losses", f"{expected:.4f} alone, {losses['learner-0']:.4f} launched")
    assert launched.files() == alone.files()
    assert list(losses) == (["learner-0"] if kind == "accelerate" else ["learner-1", "learner-0"])
    assert max(losses.values()) < 1.05 * expected
    assert expected < held_out_loss(make_model()) / 2
    assert held_out_loss(launched.exported()) == pytest.approx(losses["learner-0"], abs=1e-6)
    assert launched.seen() == alone.seen() == dict.fromkeys(range(SAMPLES), EPOCHS)
    assert all(row["awaits_donors"] for row in launched.batches())
    if kind == "trainer":
        log = json.loads((launched.folder / "tuned/trainer_state.json").read_text())["log_history"]
        assert [row["epoch"] for row in log if "eval_loss" in row] == [1, 2, 3, 4]
    if "sampler" in options:
        assert all(len({sample // 4 for sample in row["samples"]}) == 1 for row in launched.batches())


def test_a_script_for_one_gpu_has_its_learners_gpu_and_a_bare_model(place):
    """`use_cpu` takes accelerate's branch for a GPU. An epoch of this script ends with a short step."""
    options = {"one_gpu": True, "arguments": {"gradient_accumulation_steps": 7, "num_train_epochs": 2}}
    (launched := place("launched")).launch("trainer", options, "--learners 1", CUDA_VISIBLE_DEVICES="90")
    assert "[gpus-unused]" in launched.end() and "[argument-replaced]" in launched.first_log()
    assert json.loads((launched.folder / "tuned/trainer_state.json").read_text())["global_step"] == 2 * 9
    assert launched.seen() == dict.fromkeys(range(SAMPLES), 2)


SCHEDULES = {
    "lightning-steps": ("lightning", {"arguments": {"max_steps": 40, "accumulate_grad_batches": 2}}),
    "lightning-limit": (
        "lightning",
        {"by_epoch": True, "arguments": {"limit_train_batches": 10, "val_check_interval": 0.5}},
    ),
    "lightning-stream": ("lightning", {"stream": True, "arguments": {"max_steps": 70}}),
    "accelerate-steps": ("accelerate", {"max_steps": 40, "accumulated": 2}),
    "accelerate-epochs": ("accelerate", {"by_epoch": True}),
    "accelerate-stream": ("accelerate", {"stream": True, "max_steps": 70}),
}


@pytest.mark.parametrize(("kind", "options"), SCHEDULES.values(), ids=SCHEDULES)
def test_one_learner_has_the_rates_of_the_script(place, kind, options):
    alone, launched = place("alone"), place("launched")
    launched.launch(kind, options, "--learners 1")
    launched.end(alone.alone(kind, options))
    assert [row["lr"] for row in launched.batches()] == pytest.approx([row["lr"] for row in alone.batches()])
    if kind == "lightning":
        ours, theirs = (next(one.folder.rglob("metrics.csv")).read_text().splitlines() for one in (launched, alone))
        validated = [[row["step"] for row in csv.DictReader(one) if row["val_loss"]] for one in (ours, theirs)]
        assert validated[0][: len(validated[1])] == validated[1]


@pytest.mark.parametrize("kind", ["lightning", "accelerate"])
def test_a_learner_continues_its_epoch_and_schedule_after_a_stop_and_after_a_kill(place, kind):
    launched, words = place("launched"), "--learners 1 --preset finetune --setting sync_every=8"
    launched.launch(kind, {}, words, SLOW_FROM=80)
    until(lambda: len(launched.batches()) > 80)
    launched.launcher.send_signal(signal.SIGINT)
    launched.end(130)
    launched.launch(kind, {}, words, KILL_AT=170)
    assert "with 1 learner restart" in launched.end() and "[no-donor]" in launched.first_log()
    rows = launched.batches()
    first, second, third = ([*incarnation] for _, incarnation in groupby(rows, itemgetter("pid")))
    if kind == "accelerate":  # Each repeated epoch has one batch, on which no step is made.
        second, third = second[1:], third[2:]
        rows = first + second + third
    assert second[0]["adam_step"] == len(first) and second[0]["lr"] == pytest.approx(first[-1]["lr"], rel=0.02)
    assert 0.9 * second[-1]["lr"] < third[0]["lr"] < second[-3 * 8]["lr"] and len(rows) <= 240 + 3 * 8
    assert min(launched.seen().values()) == EPOCHS and launched.losses()["learner-0"] < 0.75


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        ("lightning", {"arguments": {"max_epochs": 1}}),
        ("lightning", {"arguments": {"max_epochs": -1, "max_steps": 60, "enable_progress_bar": True}}),
        ("accelerate", {"epochs": 1}),
    ],
    ids=["lightning", "lightning in steps", "accelerate"],
)
def test_a_budget_outlasts_the_scripts_epochs_and_stretches_its_schedule(place, kind, options):
    (launched := place("launched")).launch(kind, options, f"--learners 1 --max-tokens {150 * 64}")
    launched.end()
    rates = [row["lr"] for row in launched.batches()]
    assert len(rates) == 150 and rates[70] > 0.005 and rates[-1] < 0.0005
    assert not re.search(r"(?<!Epoch) \d+/-\d", launched.first_log())  # No progress bar has a negative total.


def test_a_dataset_that_the_script_has_divided_by_rank_is_refused(place):
    (launched := place("launched")).launch("accelerate", {"by_rank": True}, "--learners 1 --ranks 2")
    assert "expected the same dataset on all ranks" in launched.end(1) and not launched.batches()


def test_a_loop_takes_zero_from_a_configuration(place):
    """Without a GPU, accelerate lets DeepSpeed have only one rank."""
    words = "--learners 1 --accelerate-config zero2"
    (launched := place("launched")).launch("accelerate", {"cpu": False, "epochs": 2}, words)
    launched.end()
    assert launched.seen() == dict.fromkeys(range(SAMPLES), 2) and launched.batches()[-1]["lr"] < 0.001
    saved = LlamaForCausalLM.from_pretrained(launched.folder / "tuned")
    assert saved.lm_head.weight.equal(launched.exported().lm_head.weight.bfloat16())


BY_HAND = """
import time, torch, accelerate
accelerator, model = accelerate.Accelerator(cpu=True), torch.nn.Linear(2, 2)
loader = torch.utils.data.DataLoader(torch.randn(160, 2), 4)
model, optimizer, loader = accelerator.prepare(model, torch.optim.Adam(model.parameters()), loader)
for epoch in range(2):
    for number, batch in enumerate(loader):
        accelerator.backward(model(batch).sum())
        time.sleep(0.05)
        if number % 2:
            optimizer.step(), optimizer.zero_grad()
"""


def test_a_loop_may_accumulate_by_hand(warm_starts, tmp_path):
    (tmp_path / "loop.py").write_text(BY_HAND)
    done = run_diloco("launch", "--trainer", "--learners", 1, "loop.py", cwd=tmp_path, timeout_s=300)
    assert done.returncode == 0 and "takes 8 samples" in done.stdout, done.stdout + done.stderr


WITH_BUFFERS = """
import time, torch, accelerate
accelerator = accelerate.Accelerator(cpu=True)
model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
loader = torch.utils.data.DataLoader(torch.randn(160, 2), 4)
model, optimizer, loader = accelerator.prepare(model, torch.optim.Adam(model.parameters()), loader)
for epoch in range(4):
    for batch in loader:
        accelerator.backward(model(batch).square().mean())
        time.sleep(0.05)
        optimizer.step(), optimizer.zero_grad()
        if epoch == 3:
            break
torch.save(model.state_dict(), "final.pt")
"""


def test_epochs_after_the_end_leave_the_buffers_of_the_final_model(warm_starts, tmp_path):
    """The budget ends in the first epoch. Two more make their pass to its end, and the last leaves it by `break`."""
    (tmp_path / "loop.py").write_text(WITH_BUFFERS)
    words = ["--trainer", "--learners=1", "--max-tokens=100", "--out=run", "loop.py"]
    done = run_diloco("launch", *words, cwd=tmp_path, timeout_s=300)
    assert done.returncode == 0, done.stdout + done.stderr
    exported = load_file(tmp_path / "run/model.safetensors")
    assert exported["1.num_batches_tracked"] > 0
    torch.testing.assert_close(dict(torch.load(tmp_path / "final.pt")), exported, rtol=0, atol=0)


def test_shards_damp_the_overshoot_of_fsdp2_islands(place):
    launched, words = place("launched"), ["--trainer", "--learners", 2, "--ranks", 2, "--shards", 2]
    narrow = [SUPPORT / "unchanged/narrow_network.py", json.dumps({"fsdp2": True})]
    done = run_diloco("launch", *words, "--out", launched.out, *narrow, cwd=launched.folder, timeout_s=300)
    assert done.returncode == 0, done.stdout + done.stderr
    assert float(re.search(r"held-out loss: (\S+)", launched.first_log())[1]) < 0.05  # It is over 1 without damping.


@pytest.mark.parametrize("kind", ["trainer", "lightning", "accelerate"])
def test_a_second_learners_patience_does_not_end_the_run(place, kind):
    best = {"load_best_model_at_end": True, "save_strategy": "epoch"} if kind == "trainer" else {}
    (launched := place("launched")).launch(kind, {"stops": "learner-1", "arguments": best}, "", MEET=2)
    assert "stopped the run early" not in launched.end() and min(launched.seen().values()) == EPOCHS


@pytest.mark.parametrize("kind", ["trainer", "lightning", "accelerate"])
def test_a_second_learner_ends_the_run_once_the_first_is_given_up(place, kind):
    best = {"load_best_model_at_end": True, "save_strategy": "epoch"} if kind == "trainer" else {}
    options, launched = {"stops": "learner-1", "arguments": best}, place("launched")
    launched.launch(kind, options, "--max-restarts 0", MEET=2, KILLED="learner-0", KILL_AT=12)
    said = launched.end()
    assert "[given-up]" in said and "stopped the run early" in said, said
    assert launched.seen().total() < (EPOCHS - 1) * SAMPLES
    assert "files-not-kept" not in said and list(launched.losses()) == ["learner-1"]


@pytest.mark.parametrize("kind", ["trainer", "lightning"])
def test_a_budget_that_is_spent_without_the_first_learner_leaves_the_last_files(place, kind):
    launched, words = place("launched"), f"--max-restarts 0 --max-tokens {100 * 64}"
    launched.launch(kind, {}, words, MEET=2, KILLED="learner-0", KILL_AT=12)
    assert "[given-up]" in launched.end() and any(name.startswith("tuned/") for name in launched.files())
    assert launched.losses() == {"learner-1": pytest.approx(held_out_loss(launched.exported()), abs=1e-6)}


@pytest.mark.parametrize("kind", ["trainer", "lightning"])
def test_evaluations_within_one_sync_use_up_no_patience(place, kind):
    best = {"load_best_model_at_end": True, "save_strategy": "epoch"} if kind == "trainer" else {}
    options, launched = {"stops": "learner-0", "arguments": best}, place("launched")
    launched.launch(kind, options, "--learners 1 --setting sync_every=200")
    assert "stopped the run early" not in launched.end() and min(launched.seen().values()) == EPOCHS


@pytest.mark.parametrize(
    ("kind", "words"), [("trainer", "--max-tokens 7680"), ("trainer", "--max-tokens 11520"), ("lightning", "--ranks 2")]
)
@pytest.mark.parametrize("stops", ["nobody", "learner-0"])
def test_a_repeat_of_the_script_keeps_its_best_checkpoint(place, kind, words, stops):
    """A higher loss counts as better, so the first evaluation stays the best."""

    def saved():
        """Without the flags that told the Trainer what to do next."""
        return {file: re.sub(rb'"should_.*', b"", file.read_bytes()) for file in launched.folder.glob("tuned/**/*.*")}

    best = {"load_best_model_at_end": True, "save_strategy": "epoch", "greater_is_better": True, "save_total_limit": 1}
    options, launched = {"arguments": best} if kind == "trainer" else {"mode": "max"}, place("launched")
    options["stops"] = stops
    launched.launch(kind, options | {"status": 1}, f"--learners 1 {words}")
    first, before, batches = launched.end(1), saved(), launched.batches()
    launched.launch(kind, options, f"--learners 1 {words}")
    assert re.search("The best model is in tuned.*", first)[0] in launched.end()
    assert saved() == before and launched.batches() == batches


@pytest.mark.parametrize("kind", ["trainer", "lightning"])
def test_a_first_learner_that_has_never_trained_numbers_its_checkpoint_by_the_run(place, kind):
    (launched := place("launched")).launch(kind, {"marks": True}, "", KILLED="learner-0", KILL_AT=1, LATE="learner-0")
    assert "[epochs-missed]" in launched.end() and launched.marks() == list(map(str, range(EPOCHS)))
    assert launched.first_log().count("[epochs-missed]") == 1 and "[no-donor]" not in launched.first_log()
    assert re.findall(r"(?:step=|checkpoint-)(\d+)", str([one.name for one in launched.folder.rglob("*")])) == ["120"]
    if kind == "trainer":
        assert 0.7 < json.loads((launched.folder / "tuned/train_results.json").read_text())["train_loss"] < 2


@pytest.mark.parametrize("kind", ["trainer", "lightning"])
def test_a_kill_right_after_the_best_checkpoint_does_not_forget_it(place, kind):
    """A higher loss counts as better, so the first evaluation stays the best. It comes between two syncs."""
    best = {"load_best_model_at_end": True, "greater_is_better": True, "save_total_limit": 1}
    best |= {"eval_strategy": "steps", "eval_steps": 19, "save_steps": 19}
    options = {"arguments": best} if kind == "trainer" else {"mode": "max", "arguments": {"val_check_interval": 19}}
    (launched := place("launched")).launch(kind, options, "--learners 1", KILL_AT=20)
    assert "with 1 learner restart" in launched.end()
    if kind == "trainer":
        assert json.loads((launched.folder / "tuned/trainer_state.json").read_text())["best_global_step"] == 19
    else:
        assert [torch.load(one)["global_step"] for one in launched.folder.glob("tuned/*.ckpt")] == [19]


@pytest.mark.parametrize("kind", ["trainer", "lightning"])
def test_more_epochs_keep_the_best_checkpoint_even_if_their_first_step_is_killed(place, kind):
    """A higher loss counts as better, so the first evaluation stays the best."""
    best = {"load_best_model_at_end": True, "save_strategy": "epoch", "greater_is_better": True, "save_total_limit": 1}
    launched, lines = place("launched"), []
    for epochs in (1, 2):
        arguments = best | {"num_train_epochs": epochs} if kind == "trainer" else {"max_epochs": epochs}
        launched.launch(kind, {"arguments": arguments, "mode": "max", "linear": True}, "--learners 1", KILL_AT=61)
        lines += re.findall("The best model is in tuned.*", said := launched.end())
    assert lines[0] == lines[1] and "with 1 learner restart" in said and "has trained on 7,680 tokens" in said
    if kind == "trainer":
        assert json.loads((launched.folder / "tuned/trainer_state.json").read_text())["num_input_tokens_seen"] == 7680


def test_the_launcher_names_older_checkpoints_that_look_newer(place):
    launched = place("launched")
    for name in ("5", "900", "best"):
        (launched.folder / f"tuned/checkpoint-{name}").mkdir(parents=True)
    launched.launch("trainer", {"arguments": {"num_train_epochs": 1}}, "", MEET=2)
    assert "Move these away: tuned/checkpoint-900.\n" in launched.end()
    assert (launched.folder / "tuned/checkpoint-900").exists()


def test_a_trainer_that_returns_some_epochs_later_says_so(place):
    launched = place("launched")
    launched.launch("trainer", {}, "", MEET=2, KILLED="learner-0", KILL_AT=12, LATE="learner-0", SLOW_FROM=170)
    until(lambda: len(launched.batches()) > 180, timeout_s=200)
    (launched.folder / "result").touch()
    assert "epochs have ended without this learner" in launched.end()


@pytest.mark.parametrize("kind", ["trainer", "lightning"])
def test_an_epoch_that_ends_during_a_restart_is_evaluated_and_saved(place, kind):
    """A higher loss counts as better, so the first evaluation stays the best."""
    best = {"load_best_model_at_end": True, "save_strategy": "epoch", "greater_is_better": True, "bf16": True}
    options = {"arguments": best} if kind == "trainer" else {"mode": "max", "arguments": {"precision": "bf16-mixed"}}
    launched = place("launched")
    launched.launch(
        kind, options | {"marks": True}, "--shards 2", MEET=2, KILLED="learner-0", KILL_AT=3, LATE="learner-0"
    )
    until(lambda: len(launched.batches()) > 72, timeout_s=200)
    (launched.folder / "result").touch()
    assert int(re.search(r"the run is (\d+)% into the next", launched.end())[1]) < 50
    assert launched.marks() == ["0", "1", "2", "3"]
    if kind == "trainer":
        log = json.loads((launched.folder / "tuned/trainer_state.json").read_text())["log_history"]
        assert sum("eval_loss" in row for row in log) == len(list(launched.folder.glob("tuned/checkpoint-*"))) == EPOCHS
    else:
        assert torch.load(launched.folder / "tuned/best.ckpt")["epoch"] == 0


@pytest.mark.parametrize("fsdp2", [False, True])
def test_an_island_that_pauses_gives_its_optimizer_state_without_training_on(place, fsdp2):
    launched, options = place("launched"), {"fsdp2": fsdp2, "arguments": {"per_device_train_batch_size": 2}}
    launched.launch("trainer", options, "--ranks 2", MEET=2, KILLED="learner-0", KILL_AT=3, LATE="learner-0")
    until(lambda: len(launched.batches()) > 2 * 65, timeout_s=200)
    (launched.folder / "result").touch()
    assert int(re.search(r"the run is (\d+)% into the next", launched.end())[1]) < 40
    assert json.loads((launched.notes / "batches-learner-0-0").read_text().splitlines()[3])["adam_step"] > 60


@pytest.mark.parametrize("kind", ["trainer", "lightning"])
def test_a_first_learner_that_is_overtaken_while_it_hangs_says_so(place, kind):
    (launched := place("launched")).launch(kind, {}, "", MEET=2, SLOW_FROM=185)
    until(lambda: (file := launched.notes / "batches-learner-0-0").exists() and file.read_text(), timeout_s=200)
    os.kill(
        pid := json.loads((launched.notes / "batches-learner-0-0").read_text().split("\n")[0])["pid"], signal.SIGSTOP
    )
    try:
        until(lambda: len(launched.batches()) > 185, timeout_s=200)
    finally:
        os.kill(pid, signal.SIGCONT)
    assert "epochs have ended without this learner" in launched.end()


@pytest.mark.parametrize("monitor", ["val_loss", "rate"])
def test_a_first_learner_that_returns_after_the_end_leaves_no_stale_checkpoint(place, monitor):
    (launched := place("launched")).launch(
        "lightning", {"monitor": monitor}, "", MEET=2, KILLED="learner-0", KILL_AT=50, LATE="learner-0"
    )
    assert "with 1 learner restart" in launched.end() and list(launched.losses()) == ["learner-1", "learner-0"]
    for file in (launched.folder / "tuned/best.ckpt", *launched.folder.rglob("epoch=*.ckpt")):
        assert torch.load(file)["epoch"] == EPOCHS - 1
        assert torch.load(file)["state_dict"]["model.lm_head.weight"].equal(launched.exported().lm_head.weight), file


def test_a_launch_fails_if_the_files_cannot_be_copied_to_the_scripts_folder(place):
    launched = place("launched")
    make_model().save_pretrained(launched.folder / "tuned")  # The script loads this older model, and succeeds.
    (launched.folder / "tuned/checkpoint-20").touch()
    launched.launch(
        *(command := ("trainer", {"arguments": {"max_steps": 20, "save_strategy": "steps"}}, "--learners 1"))
    )
    assert f"What it has saved is below {launched.out / 'learners/learner-0'}" in launched.end(1)
    (launched.folder / "tuned/checkpoint-20").unlink()
    launched.launch(*command)
    launched.end()
    assert len(launched.batches()) == 20
    assert launched.losses() == {"learner-0": pytest.approx(held_out_loss(launched.exported()), abs=1e-6)}


@pytest.mark.parametrize("kind", ["trainer", "lightning", "accelerate"])
def test_early_stopping_at_a_joined_site_ends_the_run(place, kind):
    best = {"load_best_model_at_end": True, "save_strategy": "epoch"} if kind == "trainer" else {}
    options, first, lyon = {"stops": "lyon.learner-0", "arguments": best}, place("first"), place("lyon")
    first.launch(kind, options, "--learners 1 --listen 127.0.0.1:0 --max-tokens 1e9", MEET=2)
    until(lambda: "lets another site join" in first.launcher.tail())
    assert run_diloco("invite", first.out, "lyon", cwd=lyon.folder).returncode == 0
    lyon.launch(kind, options, "--learners 1 --join lyon.invite", MEET=2)
    assert "The final weights are" in lyon.end()
    said = first.end()
    assert held_out_loss(first.exported()) == held_out_loss(lyon.exported())
    opening = re.search(r'<section id="ending">(.*?)</section>', (first.out / "report.html").read_text(), re.S)[1]
    assert re.search(r"stopped the run early.*lyon</td><td>\d+%.*took.*Load the model with", opening, re.S)
    if kind != "accelerate":
        assert re.search(r"The best model is in tuned/\S+, with e?val_loss", said)
