"""`diloco launch --trainer`: scripts that never name diloco, and TRL's own."""

import json
import os
import signal
from collections import Counter

import pytest
import torch
from deepspeed_on_cpu import zero_config
from described import describe_launch
from launch import SUPPORT, forks, run_diloco
from launched import events, logs, report_of, status_of, until
from mock_hub import mock_hub
from peft import AutoPeftModelForCausalLM
from safetensors.torch import load, load_file
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast
from unchanged_script import SAMPLES, make
from wandb_files import wandb_rows
from warm_starts import relayed_to

from diloco._base.errors import THREE_LINES
from diloco._model.state.serialise import unpack
from diloco.integrations._frameworks.transformers import TRL
from diloco.integrations._hugging_face.state import PROGRESS, TrainerProgress

SCRIPT = SUPPORT / "unchanged_script.py"
SMALL = "--preset finetune --setting sync_every=4 --setting num_fragments=2"
BOTH = ("learner-0", "learner-1")
pytestmark = pytest.mark.timeout(600)


class Run:
    def __init__(self, program, folder):
        self.program, self.folder, self.out = program, folder, folder / "run"
        words = Tokenizer(models.WordLevel({str(word): word for word in range(254)} | {"<p>": 254, "<e>": 255}, "0"))
        words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
        special = {"pad_token": "<p>", "eos_token": "<e>", "chat_template": "0"}  # An older TRL would add its own.
        special |= {"model_input_names": ["input_ids", "attention_mask"]}
        PreTrainedTokenizerFast(tokenizer_object=words, **special).save_pretrained("base")
        sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
        torch.manual_seed(0)
        LlamaForCausalLM(LlamaConfig(vocab_size=256, **sizes)).save_pretrained("base")

    def launch(self, options, *script, **arguments):
        words = ["--trainer", *options.split(), *(script or [SCRIPT, json.dumps(arguments)])]
        if "--join" in words:
            return self.program("launch", *words, module="diloco", cwd=self.folder)
        self.launcher = self.program("launch", *SMALL.split(), "--out", "run", *words, module="diloco", cwd=self.folder)
        return self.launcher

    def launch_trl(self, options, name, sample, **config):
        os.mkdir("data")
        for split, size in (("train", SAMPLES), ("test", 4)):
            (self.folder / f"data/{split}.jsonl").write_text("\n".join(json.dumps(sample(n)) for n in range(size)))
        usual = {"model_name_or_path": "base", "dataset_name": "data", "output_dir": "tuned", "learning_rate": 0.01}
        usual |= {"use_cpu": True, "bf16": False, "per_device_train_batch_size": 4, "eval_strategy": "epoch"}
        usual |= {"report_to": "none"}
        (self.folder / "trl.yaml").write_text(json.dumps(usual | config))
        self.launch(options, "-m", f"trl.scripts.{name}", "--config", "trl.yaml")

    def until(self, holds):
        until(lambda: holds() or not self.launcher.running, lambda: logs(self.out), 300)
        assert holds(), logs(self.out)

    def end(self, status=0):
        assert self.launcher.wait(300) == status, self.launcher.tail() + logs(self.out)
        return "\n".join(self.launcher.stdout_lines + self.launcher.stderr_lines)

    def hold(self, steps, *names):
        for name in names:
            (self.folder / f"hold-{name}-{steps}").touch()

    def release(self, steps, *names):
        self.until(lambda: all(len(self.batches(name)) > steps for name in names))
        for name in names:
            os.remove(f"hold-{name}-{steps}")

    def batches(self, name="learner-0", rank=0):
        file = self.folder / f"batches-{name}-{rank}"
        return [json.loads(line) for line in file.read_text().split("\n")[:-1]] if file.exists() else []

    def seen(self, *names, ranks=1):
        rows = [row for name in names for rank in range(ranks) for row in self.batches(name, rank)]
        return Counter(sample for row in rows for sample in set(row["samples"]))

    def own(self, name="learner-0"):
        return self.out / "learners" / name / "tuned"

    def logged(self, key):
        history = json.loads((self.own() / "trainer_state.json").read_text())["log_history"]
        return [row for row in history if key in row]

    def figures(self):
        return json.loads((self.out / "history.json").read_text())["curves"]["figures"]

    def assert_global(self, saved):
        merged = {key.replace(".default", ""): one for key, one in load_file(self.out / "model.safetensors").items()}
        torch.testing.assert_close(saved, {name: merged[name] for name in saved}, rtol=0, atol=0)


@pytest.fixture
def preloaded():
    return ["watched_trainers"]


@pytest.fixture
def run(program, tmp_path, monkeypatch, preloaded):
    with relayed_to(forks(*preloaded)) as variables:
        for name, value in (variables | {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}).items():
            monkeypatch.setenv(name, value)
        monkeypatch.chdir(tmp_path)
        yield Run(program, tmp_path)


@pytest.mark.parametrize(
    "arguments",
    [
        {"num_train_epochs": 2, "gradient_accumulation_steps": 4, "warmup_steps": 5, "eval_strategy": "epoch"},
        {"num_train_epochs": 0.25, "lr_scheduler_type": "cosine", "train_sampling_strategy": "group_by_length"},
        {"max_steps": 16, "one_cycle": True, "eval_strategy": "steps", "eval_steps": 0.25},
    ],
)
def test_a_lone_learner_has_the_steps_rates_and_evaluations_of_the_plain_script(run, arguments):
    run.launch("--learners 1", logging_steps=1, **arguments)
    run.end()
    run.assert_global(load_file("results/tuned/model.safetensors"))
    (plain := make(logging_steps=1, **arguments)).train()
    for key, compared in (("loss", "learning_rate"), ("loss", "epoch"), ("eval_loss", "step")):
        expected = [row[compared] for row in plain.state.log_history if key in row]
        assert [row[compared] for row in run.logged(key)] == pytest.approx(expected)
    assert plain.state.load_from_json(run.own() / "trainer_state.json").num_train_epochs == plain.state.num_train_epochs


def test_by_default_every_shard_extrapolates_a_bf16_script_through_its_warm_up(run):
    LlamaForCausalLM.from_pretrained("base", dtype=torch.bfloat16).save_pretrained("base")
    arguments = json.dumps({"learning_rate": 2e-4, "warmup_steps": 0.9})
    run.hold(0, *BOTH)
    words = ["--trainer", "--shards", "2", "--out", "run", SCRIPT, arguments]
    run.launcher = run.program("launch", *words, module="diloco", cwd=run.folder)
    run.release(0, *BOTH)
    run.end()
    merges = events(run.out, "merge")
    assert merges and all("extrapolation" in merge for merge in merges)
    assert {fit["settings"]["wire_bits"] for fit in events(run.out, "fit")} == {"4"}
    assert {one.dtype for one in load_file(run.out / "model/model.safetensors").values()} == {torch.bfloat16}


def test_a_budget_stretches_the_schedule_of_an_island_and_a_larger_one_continues(run):
    arguments = {"max_steps": 5, "warmup_steps": 1, "eval_strategy": "steps"}
    for budget in (1000, 1400):
        run.launch(f"--learners 1 --ranks 2 --max-tokens {budget}", **arguments)
        run.end()
    rows = run.batches()
    assert len(rows) > 20 and [row["adam_step"] for row in rows] == list(range(len(rows)))
    assert [row["lr"] for row in rows] == [row["lr"] for row in run.batches(rank=1)]
    for row in rows:
        assert row["lr"] / 0.01 == pytest.approx(min(row["progress"] / 0.2, (1 - row["progress"]) / 0.8), abs=1e-5)
    assert set(run.seen("learner-0", ranks=2).values()) == {1}
    run.assert_global(load_file(run.own() / "model.safetensors"))
    run.assert_global(LlamaForCausalLM.from_pretrained(run.out / "model").state_dict())
    assert run.figures()["eval_loss"][-1][1] == pytest.approx(run.logged("eval_loss")[-1]["eval_loss"])


@pytest.mark.parametrize("whose", ["script", "deepspeed"])
def test_another_scheduler_is_stretched_anew_over_a_larger_budget(run, whose):
    zero = zero_config(2, bf16={"enabled": False}, train_micro_batch_size_per_gpu="auto")
    zero["optimizer"] = {"type": "AdamW", "params": {"lr": "auto", "torch_adam": True}}
    auto = dict.fromkeys(("warmup_max_lr", "warmup_num_steps", "total_num_steps"), "auto")
    zero["scheduler"] = {"type": "WarmupDecayLR", "params": auto}
    arguments = {"max_steps": 10, "warmup_steps": 2} | (
        {"one_cycle": True} if whose == "script" else {"deepspeed": zero}
    )
    for budget in (500, 1500):
        run_text(run, f"unchanged_script.make(**{arguments}).train({budget > 500})", 0, f"--max-tokens {budget}")
    rates = {(int(10 * row["progress"]), row["lr"]) for row in run.batches()}
    assert len(rates) == 10 and max(rate for _, rate in rates) == pytest.approx(0.01), "one rate for each tenth"


@pytest.mark.parametrize("stream", [False, True])
def test_the_scripts_steps_are_those_of_the_whole_run(run, stream):
    """The learners take turns, so what the run has done is certain."""
    run.hold(0, *BOTH), run.hold(20, "learner-0"), run.hold(1, "learner-1")
    run.launch("", max_steps=40, stream=stream)
    run.release(0, *BOTH)
    run.until(lambda: len(run.batches()) > 20)
    run.release(1, "learner-1")
    run.until(lambda: any(one["finished"] for one in status_of(run.out)["learners"]))
    run.release(20, "learner-0")
    run.end()
    assert sum(len(run.batches(name)) for name in BOTH) == 40
    assert set(run.seen(*BOTH).values()) == {1}


@pytest.mark.parametrize(
    ("name", "sample", "lora"),
    [
        ("sft", lambda n: {"text": f"{n} 1 2 3" + " 4" * (n % 5)}, True),
        ("dpo", lambda n: {"prompt": f"{n} 1", "chosen": " 2 3", "rejected": " 4 5 6"}, False),
    ],
)
def test_trls_scripts_survive_a_kill(run, name, sample, lora):
    run.hold(0, *BOTH), run.hold(10, *BOTH)
    run.launch_trl("", name, sample, num_train_epochs=1, use_peft=lora, per_device_train_batch_size=2)
    run.release(0, *BOTH)
    run.until(lambda: all(len(run.batches(name)) > 10 for name in BOTH) and events(run.out, "merge"))
    os.kill(killed := run.batches("learner-1")[-1]["pid"], signal.SIGKILL)
    run.until(lambda: run.batches("learner-1")[-1]["pid"] != killed)
    run.until(lambda: sum(row["pid"] != killed for row in run.batches("learner-1")) > 10)
    run.release(10, *BOTH)
    run.end()
    again = next(row for row in run.batches("learner-1") if row["pid"] != killed)
    assert again["adam_step"] >= 10 and again["lr"] < 0.0095
    seen = run.seen(*BOTH)
    assert len(seen) == SAMPLES and seen.total() <= SAMPLES + 16, "a kill repeats at most two syncs"
    assert min(run.batches(name)[-1]["lr"] for name in BOTH) < 0.002
    file = "adapter_model.safetensors" if lora else "model.safetensors"
    run.assert_global(load_file(run.own() / file))
    assert (run.own("learner-1") / file).exists() and "eval_loss" in run.figures()
    assert "eval_mean_token_accuracy" in run.figures() or TRL.is_before("0.18")  # Its evaluate() does not return that.


@pytest.mark.parametrize("streams", [False, True])
def test_grpo_keeps_the_copies_of_a_prompt_in_one_island(run, streams):
    """A generation has three prompts, so the copies of one lie on both ranks."""
    (run.folder / "rewards.py").write_text("def ones(completions, **_): return [c.count('1') for c in completions]")
    config = {"num_generations": 4, "per_device_train_batch_size": 3, "steps_per_generation": 2, "eval_strategy": "no"}
    config |= {"reward_funcs": ["rewards.ones"], "max_completion_length": 3, "dataset_streaming": streams}
    if TRL.is_before("0.18"):  # Its script needs a reward model, and it generates once for each step.
        config |= {"reward_model_name_or_path": "base", "gradient_accumulation_steps": 2}
    run.hold(0, *BOTH)
    run.launch_trl("--ranks 2", "grpo", lambda n: {"prompt": f"{n} 1"}, max_steps=16, **config)
    run.release(0, *BOTH)
    run.end()
    prompts = []
    for name in BOTH:
        steps = [a["samples"] + b["samples"] for a, b in zip(run.batches(name), run.batches(name, 1), strict=True)]
        assert steps == [[n for n in steps[at - at % 2][::4] for _ in range(4)] for at in range(len(steps))]
        prompts += [n for step in steps[::2] for n in step[::4]]
        members = [one for merge in events(run.out, "merge") for one in merge["members"] if one["learner"] == name]
        assert 6 * 3 <= max(one["to"] for one in members) / len(steps) <= 6 * 5, "a completion has 1 to 3 tokens"
    assert len(set(prompts)) == len(prompts) >= 21
    saved = load_file(run.own() / "model.safetensors")
    assert not saved["lm_head.weight"].equal(load_file("base/model.safetensors")["lm_head.weight"])


@pytest.mark.parametrize("preloaded", [[]])
def test_two_sites_share_an_epoch_and_a_wandb_run_and_only_one_pushes(run, monkeypatch, cleanup):
    """These scripts import transformers themselves, after the launcher has prepared them."""
    hub = cleanup.enter_context(mock_hub())
    variables = {"HF_HUB_DISABLE_XET": "1", "HF_HOME": str(run.folder)}
    variables |= {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "HF_ENDPOINT": hub.url, "PUSH": "1"}
    variables["HF_HUB_ETAG_TIMEOUT"] = "60"  # The client fails on a very large one in the environment.
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    (run.folder / "train.py").write_text(ONLINE)
    arguments = {"num_train_epochs": 1, "lora": True, "push_to_hub": True, "hub_strategy": "end"}
    script = "train.py", json.dumps(arguments | {"report_to": "wandb", "run_name": "try"})
    run.hold(0, *(names := ("learner-0", "lyon.learner-0")))
    run.launch("--learners 1 --listen 127.0.0.1:0", *script)
    run.until(lambda: "lets another site join" in run.launcher.tail())
    assert run_diloco("invite", "run", "lyon", cwd=run.folder).returncode == 0
    lyon = run.launch("--learners 1 --join lyon.invite --out lyon", *script)
    run.release(0, *names)
    assert lyon.wait(300) == 0, lyon.tail() + logs(run.folder / "lyon")
    run.end()
    assert run.seen(*names) == Counter(range(SAMPLES))
    run.assert_global(load_file("lyon/model/adapter_model.safetensors"))
    assert "The final weights are" in "".join(lyon.stdout_lines)
    assert [name for name, _ in hub.commits] == ["tuned", "tuned", "model", "tokenizer"]
    run.assert_global(load(dict(hub.commits)["tuned"]["adapter_model.safetensors"]))
    (file,) = run.folder.glob("wandb/offline-run-*/*.wandb")
    assert run.seen(names[0]).total() < SAMPLES and wandb_rows(file)[-1]["train/global_step"] == SAMPLES // 4


ONLINE = """
import os, runpy
os.environ["HF_HUB_OFFLINE"] = "0"
from huggingface_hub.constants import ENDPOINT
assert ENDPOINT.startswith("http://127.0.0.1:")
import wandb, watched_trainers
runpy.run_module("unchanged_script", run_name="__main__")
"""


STOPPED = """
import sys, transformers, unchanged_script
from deepspeed_on_cpu import zero_config
from framework_ranks import select_fsdp

how, another_tokenizer = sys.argv[1], transformers.AutoTokenizer.from_pretrained("base")
zero = zero_config(3, bf16={"enabled": False}, train_micro_batch_size_per_gpu="auto") if how == "zero" else None
trainer = unchanged_script.make(how == "lora", deepspeed=zero, max_steps=10**12, eval_strategy="steps", eval_steps=20)
trainer.args.save_steps = 20
trainer.model.get_input_embeddings().requires_grad_(False)
if how == "fsdp2":
    select_fsdp(trainer, "FULL_STATE_DICT")
trainer.train()
"""


@pytest.mark.parametrize("how", ["lora", "zero", "fsdp2"])
def test_a_stopped_island_leaves_its_model_with_frozen_weights_and_tokenizer(run, how):
    (run.folder / "train.py").write_text(STOPPED)
    run.launch("--learners 1 --ranks 2" + " --preset auto --shards 2" * (how == "fsdp2"), "train.py", how)
    run.until(lambda: len(run.batches()) > SAMPLES // 8)  # beyond the end of an epoch
    run.launcher.send_signal(signal.SIGINT)
    assert 'from_pretrained("run/model")' in run.end(130)
    loaded = (AutoPeftModelForCausalLM if how == "lora" else LlamaForCausalLM).from_pretrained("run/model")
    merged = load_file("run/model.safetensors")
    assert all(loaded.state_dict()[name].equal(merged[name]) for name in merged if "rotary" not in name)
    assert loaded.get_input_embeddings().weight.equal(load_file("base/model.safetensors")["model.embed_tokens.weight"])
    assert AutoTokenizer.from_pretrained("run/model").encode("7 9") == [7, 9] and run.figures()["eval_loss"]


WORSENS = """
import sys, transformers, unchanged_script
every = {"eval_strategy": "steps", "eval_steps": 4, "save_steps": 4, "save_total_limit": 1}
t = unchanged_script.make(**every, load_best_model_at_end=True, metric_for_best_model="loss", greater_is_better=True)
t.add_callback(transformers.EarlyStoppingCallback(6))
t.train(transformers.trainer_utils.get_last_checkpoint(t.args.output_dir) if sys.argv[1] == "resume" else None)
t.save_model()
t.save_state()
"""


@pytest.mark.parametrize("how", ["stop", "kill", "resume"])
def test_a_trainer_remembers_its_best_checkpoint_and_its_patience(run, how):
    """The loss falls and a higher one counts as better, so the first evaluation stays the best."""
    (run.folder / "train.py").write_text(WORSENS)
    run.hold(13, "learner-0")
    run.launch(options := "--learners 1 --setting mode=lockstep", "train.py", how)
    run.until(lambda: len(run.batches()) > 13)
    best = load((run.own() / "checkpoint-4/model.safetensors").read_bytes())
    if how != "kill":
        run.launcher.send_signal(signal.SIGINT)
        run.until(lambda: events(run.out, "ctl"))
        run.release(13, "learner-0")
        run.end(130)
        run.launch(options, "train.py", how)
    else:
        os.kill(run.batches()[-1]["pid"], signal.SIGKILL)
        run.release(13, "learner-0")
    run.end()
    torch.testing.assert_close(load_file(run.own() / "model.safetensors"), best, rtol=0, atol=0)
    assert (run.out / "logs/learner-0.log").read_text().count("{'eval_loss'") == 7
    assert len(run.logged("eval_loss")) == 7
    assert how == "kill" or (steps := [batch["adam_step"] for batch in run.batches()]) == sorted(steps)


def test_going_back_returns_the_best_checkpoint_of_that_time(run, monkeypatch):
    describe_launch(monkeypatch, run_dir=str(run.out))
    before, after = make(), make()
    after.args.output_dir = str(run.out / "learners/a/tuned")
    for number, metric in ((1, 3.0), (2, 2.0)):
        before.state.best_metric, before.state.best_model_checkpoint = metric, "checkpoint-4"
        (folder := run.out / f"abandoned-{number}/learners/a/tuned/checkpoint-4").mkdir(parents=True)
        before.state.save_to_json(folder / "trainer_state.json")
    TrainerProgress(after).restore(TrainerProgress(before).capture())
    assert after.state.best_model_checkpoint == f"{after.args.output_dir}/checkpoint-4"
    assert after.state.load_from_json(f"{after.state.best_model_checkpoint}/trainer_state.json").best_metric == 2.0


def test_a_stored_final_state_is_still_read(run):
    stored, trainer = unpack(SUPPORT.parents[1] / "released/final-1/learner-0.final"), make()
    trainer.args.metric_for_best_model, trainer.args.greater_is_better, trainer.eval_dataset = "loss", True, range(128)
    os.makedirs(best := f"{trainer.args.output_dir}/checkpoint-60")
    TrainerProgress(trainer).restore(stored["own"][PROGRESS])
    assert (trainer.state.best_model_checkpoint, stored["metrics"]["epoch"]) == (best, 2)


def run_text(run, text, status, options=""):
    (run.folder / "train.py").write_text(f"import torch, unchanged_script\n{text}")
    run.launch(f"--learners 1 {options}", "train.py")
    return run.end(status)


def test_more_epochs_continue_from_a_checkpoint_and_a_finished_run_trains_no_further(run):
    resumes = "from transformers.trainer_utils import get_last_checkpoint as last; t.train(last(t.args.output_dir))"
    for epochs in (1, 2, 2):
        run_text(run, f"t = unchanged_script.make(num_train_epochs={epochs})\n{resumes}", 0)
        assert f"has read {'100.0%' if epochs == 1 else '2.00 epochs'} of its dataset" in report_of(run.out)
        assert run.seen("learner-0") == dict.fromkeys(range(SAMPLES), epochs)
    assert (run.batches()[60]["lr"], run.batches()[60]["adam_step"]) == (0.005, 60)


@pytest.mark.parametrize("options", ["", "--ranks 2"], ids=["alone", "fsdp2"])
def test_a_large_trainer_resumes_from_a_checkpoint_without_copies_of_the_weights(run, options):
    large = "from diloco._base import footprint; footprint.LARGE = 1"
    fsdp = "from framework_ranks import select_fsdp; select_fsdp(t, 'FULL_STATE_DICT')"
    resumes = "from transformers.trainer_utils import get_last_checkpoint as last; t.train(last(t.args.output_dir))"
    for epochs in (1, 2):
        make = f"t = unchanged_script.make(num_train_epochs={epochs})\n{fsdp if options else ''}"
        run_text(run, f"{large}\n{make}\n{resumes}", 0, options)
        assert run.seen("learner-0", ranks=2) == dict.fromkeys(range(SAMPLES), epochs)
    assert run.batches()[-1]["adam_step"] == len(run.batches()) - 1
    saved = next(
        run.own().glob("checkpoint-*/diloco_outer_state/.metadata" if options else "checkpoint-*/optimizer.pt")
    )
    assert b"versions" in saved.read_bytes() and b"anchors" not in saved.read_bytes()


def test_a_stream_of_longer_samples_has_the_same_steps_unless_it_has_a_budget(run):
    def stage(length, options=""):
        (run.folder / "stage.py").write_text(
            "import unchanged_script, watched_trainers\n"
            "t = unchanged_script.make(stream=True, max_steps=10)\n"
            f"t.train_dataset = t.train_dataset.map(lambda _: dict(input_ids=[1] * {length}))\n"
            "t.train()"
        )
        run.launch(f"--learners 1 {options}", "stage.py")
        return run.end()

    stage(4)
    assert "has trained on 160 tokens" in stage(8)
    assert "has trained on 480 tokens" in stage(4, "--max-tokens 480")


def test_data_that_were_begun_at_random_are_not_read_again_by_length(run):
    """Earlier releases replaced that strategy, and their runs must continue."""
    for arguments in ({"max_steps": 20}, {"num_train_epochs": 1, "train_sampling_strategy": "group_by_length"}):
        run.launch("--learners 1", **arguments)
        run.end()
    assert run.seen("learner-0") == Counter(range(SAMPLES))


@pytest.mark.parametrize("name", ["zero2", "zero3"])
def test_trls_key_chooses_zero(run, name):
    config = {"accelerate_config": name, "bf16": True, "max_steps": 8}
    run.launch_trl("--learners 1 --ranks 2", "sft", lambda n: {"text": f"{n} 1 2 3"}, **config)
    said = run.end()
    assert f"{name}.yaml chooses DeepSpeed with bf16" in said and "What the script has saved is in tuned." in said
    assert len(list(run.folder.glob("tuned/checkpoint-8/global_step8/bf16_zero_pp_rank_*_optim_states.pt"))) == 2
    saved, merged = load_file("tuned/model.safetensors"), load_file("run/model.safetensors")
    assert saved and all(saved[key].equal(merged[key].bfloat16()) for key in saved)


@pytest.mark.parametrize(
    "setting",
    ["", "--setting error_feedback=true --setting wire_dtype=int4 --setting adopt=overwrite"],
    ids=["plain", "feedback"],
)
def test_a_large_ddp_island_shares_its_anchors_where_the_syncer_allows_it(run, setting):
    large = "from diloco._learner import connector; connector.SPLIT_FROM_BYTES = 1"
    trains = "(t := unchanged_script.make(max_steps=12)).train(); t.save_model()"
    run_text(run, f"{large}\n{trains}", 0, f"--ranks 2 {setting}")
    assert ("all 2 parts of its 2 ranks" in (run.out / "logs/syncer.log").read_text()) != bool(setting)
    run.assert_global(load_file("results/tuned/model.safetensors"))


def test_a_lone_rank_trains_a_model_that_is_spread_over_devices(run):
    spread = "t.model.hf_device_map = {'model': 'cpu', 'lm_head': 'cpu'}"
    run_text(run, f"t = unchanged_script.make(max_steps=4)\n{spread}\nt.train()", 0)


def test_learners_do_not_share_a_vllm_server(run):
    config = {"reward_funcs": ["think_format_reward"], "num_generations": 4, "use_vllm": True, "vllm_mode": "server"}
    run.launch_trl("--max-restarts 0", "grpo", lambda n: {"prompt": f"{n} 1"}, **config)
    assert "expected a vLLM server for each learner" in run.end(1)


def test_a_script_that_joins_is_not_joined_again(run):
    joins = "import diloco; diloco.integrations.transformers.join(t, share=(0, 2))"
    run_text(run, f"t = unchanged_script.make(num_train_epochs=1)\n{joins}\nt.train()", 0)
    assert len(events(run.out, "join")) == 1 and run.seen("learner-0").total() == SAMPLES // 2


PROBE = "torch.optim.SGD([torch.zeros(1)]).step()\nopen('went on', 'w')\n"


@pytest.mark.parametrize(
    ("script", "advice"),
    [
        (PROBE, THREE_LINES),
        (f"from transformers import AutoModel  # and no Trainer\n{PROBE}", THREE_LINES),
        (
            "import diloco\nmodel = torch.nn.Linear(1, 1)\n"
            "optimizer = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters()), model)\n"
            "for step in optimizer.steps(9):\n    optimizer.step()\n    open('went on', 'w')",
            "That needs no help",
        ),
    ],
    ids=["plain", "a model of transformers", "three lines"],
)
def test_a_script_without_a_trainer_fails_at_its_first_step(script, advice, tmp_path):
    (tmp_path / "train.py").write_text(f"import torch\n{script}")
    done = run_diloco("launch", "--trainer", "--learners", 1, "--out", "run", "train.py", cwd=tmp_path)
    said = (tmp_path / "run/logs/learner-0.log").read_text()
    assert done.returncode == 1 and advice in said and "leave out --trainer" in said, said
    assert not (tmp_path / "went on").exists()


@pytest.mark.parametrize("script", [f"{PROBE}if False:\n    from transformers import Trainer", f"import own\n{PROBE}"])
def test_a_script_whose_trainer_may_follow_fails_only_at_its_end(script, tmp_path):
    (tmp_path / "own.py").write_text("def train():\n    from accelerate import Accelerator")
    (tmp_path / "train.py").write_text(f"import torch\n{script}")
    done = run_diloco("launch", "--trainer", "--learners", 1, "--out", "run", "train.py", cwd=tmp_path)
    said = (tmp_path / "run/logs/learner-0.log").read_text()
    assert done.returncode == 1 and "it has ended without that" in said and "[never-joined]" in said, said
    assert (tmp_path / "went on").exists()


def test_a_launch_without_the_option_names_it(run):
    (run.folder / "train.py").write_text("import unchanged_script\nunchanged_script.make()")
    done = run_diloco("launch", "--learners", 1, "--out", "run", "train.py", cwd=run.folder)
    assert done.returncode == 1 and "a launch with --trainer. [never-joined]" in done.stdout


def test_ranks_that_would_train_on_the_same_batches_are_refused(run):
    run.launch("--learners 1 --ranks 2 --gpus 0", use_cpu=False)
    assert "set use_cpu=True" in run.end(1)


def test_trls_own_launcher_is_refused(tmp_path):
    done = run_diloco("launch", "--trainer", "trl", "sft", cwd=tmp_path)
    assert done.returncode == 2 and "-m trl.scripts.sft" in done.stderr
