"""The global weights in the form that their framework loads, from a loop of one's own."""

import os
import shutil
import signal
import zipfile
from pathlib import Path

import lightning
import peft
import pytest
import torch
import transformers
from described import describe_launch
from launch import run_diloco
from launched import logs, training, until
from safetensors.torch import load_file
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer
from walkthrough import blocks

import diloco

SIZE = {"vocab_size": 64, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
SIZE |= {"num_key_value_heads": 2, "bos_token_id": 0, "eos_token_id": 0}
TOKENS = torch.arange(16).view(2, 8)
RELEASED = Path(__file__).parents[2] / "released/form-1"


def language_model(kind="llama", **more):
    torch.manual_seed(0)
    return AutoModelForCausalLM.from_config(AutoConfig.for_model(kind, **SIZE | more))


def loaded(said, **names):
    """Does what the last line says."""
    call = said.splitlines()[-1].partition("Load the model with ")[2]
    return eval(call, {"transformers": transformers, "peft": peft, **names})


def assert_alike(one, other):
    torch.testing.assert_close(one.eval()(TOKENS).logits, other.eval()(TOKENS).logits)


@pytest.fixture
def train(syncer, tmp_path, monkeypatch):
    """Trains a model as under the launcher, and leaves the global weights in it."""
    run = syncer(options=["--state-dir", str(tmp_path / "state")], sync_every=4, mode="lockstep", downlink_dtype="f32")
    describe_launch(monkeypatch, run_dir=str(tmp_path))

    def train(model):
        with diloco.Learner(model, run.endpoint, learner_id="a", join_timeout_s=100) as learner:
            for _ in range(5):
                for one in model.parameters():
                    one.data += 0.05 * one.requires_grad * torch.randn_like(one)
                learner.step()
            learner.close(60, finish=True)
        until(lambda: run.status()["storage"]["waiting"] == 0)
        return run_diloco("export", tmp_path / "state", f"{tmp_path / 'model'}/")

    return train


@pytest.mark.parametrize("kind", ["gpt2", "llama", "gpt_neox", "mixtral"])
def test_a_whole_model_has_its_frozen_and_tied_weights(train, kind, tmp_path):
    model = language_model(kind)
    next(one for one in model.parameters() if one.dim() == 1).requires_grad_(False).mul_(3)
    done = train(torch.nn.ModuleDict({"inner": torch.compile(model)}) if kind == "llama" else model)
    assert_alike(loaded(done.stdout), model)
    again, trouble = AutoModelForCausalLM.from_pretrained(tmp_path / "model", output_loading_info=True)
    assert not any(trouble.values()) and again.num_parameters() == model.num_parameters()


@pytest.mark.parametrize("is_frozen", [True, False])
def test_the_scales_of_a_frozen_quantised_weight_draw_no_warning(train, caplog, is_frozen):
    model = language_model()
    model.lm_head.requires_grad_(not is_frozen)
    scales = dict.fromkeys(["lm_head.weight.absmax", "lm_head.SCB"], torch.ones(1))  # as bitsandbytes names them
    model.register_state_dict_post_hook(lambda _, state, *__: state.update(scales))
    train(model)
    assert ("[export-names]" in caplog.text) != is_frozen


def test_the_guide_gives_a_folder_the_names_of_the_hub(train, tmp_path, monkeypatch):
    train(model := language_model("mixtral"))
    monkeypatch.chdir(tmp_path)
    model.save_pretrained("plain")
    (recipe,) = blocks(Path(__file__).parents[3] / "docs/reference/launcher.md", "python")
    exec(recipe.replace("run1/", ""))
    expected = load_file("plain/model.safetensors")
    assert expected.keys() != load_file("model/model.safetensors").keys()
    torch.testing.assert_close(load_file("for-the-hub/model.safetensors"), expected)


@pytest.mark.filterwarnings("ignore:Setting `save_embedding_layers`")
@pytest.mark.parametrize("how", ["plain", "dora", "head", "table", "norm", "named", "added", "unnamed base"])
def test_an_adapter_loads_onto_its_base(train, how, tmp_path):
    language_model().save_pretrained(tmp_path / "base")
    model = language_model() if how == "unnamed base" else AutoModelForCausalLM.from_pretrained(tmp_path / "base")
    options = {
        "dora": {"use_dora": True},
        "head": {"modules_to_save": ["lm_head"]},
        "table": {"target_modules": ["embed_tokens"]},
    }
    config, norm = peft.LoraConfig(task_type="CAUSAL_LM", **options.get(how, {})), model.model.norm
    if how == "added":
        model.add_adapter(config)
    else:
        model = peft.get_peft_model(model, config, "mine" if how == "named" else "default")
    norm.requires_grad_(how == "norm")
    assert_alike(loaded(train(model).stdout, base_model=language_model()), model)
    assert not any("mlp" in name for name in load_file(tmp_path / "model/adapter_model.safetensors"))


class Module(lightning.LightningModule):
    def __init__(self, width, activation):
        super().__init__()
        self.save_hyperparameters()
        self.layer, self.norm = torch.compile(torch.nn.Linear(width, 2)), torch.nn.BatchNorm1d(2).requires_grad_(False)


def test_lightning_loads_its_checkpoint_and_is_told_which_arguments_it_lacks(train):
    done = train(model := Module(3, torch.relu))
    assert "activation=..." in done.stdout
    torch.testing.assert_close(loaded(done.stdout, Module=Module).state_dict(), model.state_dict())


def test_a_model_that_has_no_form_trains_with_a_warning(train, caplog, tmp_path):
    prompt = peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)
    done = train(peft.get_peft_model(language_model(), prompt))
    assert "[no-model-folder]" in caplog.text
    assert done.returncode == 2 and "Name a FILE.safetensors" in done.stderr and not (tmp_path / "model").exists()


def test_a_script_with_two_tokenizers_is_told_that_the_folder_has_none(train, caplog, tmp_path):
    tokenizers = [transformers.GPT2Tokenizer(vocab={letter: 0}, merges=[]) for letter in "ab"]
    assert train(language_model()).returncode == 0
    tokenizers.clear()
    assert "gets no tokenizer" in caplog.text and not list(tmp_path.glob("model/tokenizer*"))


def test_a_restart_keeps_the_frozen_file_and_an_export_keeps_the_users_files(train, tmp_path):
    model, folder = language_model(), tmp_path / "model"
    model.lm_head.requires_grad_(False)
    folder.mkdir()
    (folder / "config.json").write_text("mine")
    assert "has other contents" in train(model).stderr and (folder / "config.json").read_text() == "mine"
    (frozen,) = tmp_path.glob("state/learners/form-*")
    written = frozen.stat().st_mtime_ns
    (folder / "config.json").unlink()
    train(model)
    (folder / "README.md").write_text("mine")
    model.config.max_position_embeddings = 77
    assert_alike(again := loaded(said := train(model).stdout), model)
    assert again.config.max_position_embeddings == 77 and (folder / "README.md").exists()
    assert frozen.stat().st_mtime_ns == written
    for damaged in (frozen, frozen.with_name("form.zip")):
        os.truncate(damaged, 200)
        done = run_diloco("export", tmp_path / "state", folder)
        assert done.returncode == 2 and f"{damaged} is damaged" in done.stderr.replace("'", "")
        assert_alike(loaded(said), model)


def test_a_form_that_cannot_be_written_again_leaves_the_earlier_one_in_use_only_after_a_disk_error(
    train, caplog, monkeypatch
):
    model = language_model()
    assert train(model).returncode == 0
    with monkeypatch.context() as full_disk:
        full_disk.setattr(
            "diloco._learner.template.writer.write_template", lambda *_: Path("/dev/full").write_text("form")
        )
        assert train(model).returncode == 0 and "of an earlier start" in caplog.text
    model.config.not_for_json = object()
    assert "has none" in train(model).stderr and "[no-model-folder]" in caplog.text


def test_a_buffer_that_the_run_lacks_is_in_the_folder(syncer, tmp_path, monkeypatch):
    run = syncer(options=["--state-dir", str(tmp_path / "state")], sync_every=4)
    describe_launch(monkeypatch, run_dir=str(tmp_path))
    (model := language_model()).register_buffer("level", torch.rand(3))
    for local in (True, False):
        learner = diloco.Learner(model, run.endpoint, learner_id="a", local_buffers=local, join_timeout_s=100)
        learner.step()
        learner.close(finish=True)
    run.stop()
    assert run_diloco("export", tmp_path / "state", f"{tmp_path}/model/").returncode == 0
    assert load_file(tmp_path / "model/model.safetensors")["level"].equal(model.level)


def test_a_parameter_that_is_added_later_is_in_the_folder(syncer, tmp_path, monkeypatch):
    run = syncer(options=["--state-dir", str(tmp_path / "state")], sync_every=4, num_fragments=1)
    describe_launch(monkeypatch, run_dir=str(tmp_path))
    with diloco.Learner(model := language_model(), run.endpoint, join_timeout_s=100) as learner:
        learner.step()
        model.gate = torch.nn.Parameter(torch.ones(3))
        learner.add_parameters(model)
        until(lambda: learner.step() and any(steps for _, steps in learner.stats()["versions"][1:]))
    run.stop()
    assert run_diloco("export", tmp_path / "state", f"{tmp_path}/model/").returncode == 0
    assert load_file(tmp_path / "model/model.safetensors")["gate"].equal(model.gate)


def test_a_changed_bit_in_the_frozen_weights_is_noticed_even_after_a_restart(train, tmp_path):
    (model := language_model()).lm_head.requires_grad_(False)
    train(model)
    (frozen,) = tmp_path.glob("state/learners/form-*")
    frozen.write_bytes((intact := frozen.read_bytes())[:-1] + bytes([intact[-1] ^ 1]))
    assert "is damaged; remove it" in train(model).stderr
    frozen.unlink()
    assert_alike(loaded(train(model).stdout), model)


@pytest.mark.parametrize("form", ["form-1/state/learners/form.zip", "form-2/form.zip"])
def test_a_stored_form_opens_and_a_later_one_is_named(tmp_path, form):
    state = shutil.copytree(RELEASED / "state", tmp_path / "state")
    shutil.copy(RELEASED.parent / form, state / "learners")
    model = loaded(run_diloco("export", state, f"{tmp_path}/model/").stdout)
    torch.testing.assert_close(dict(model.state_dict()), load_file(RELEASED / "whole.safetensors"))
    with zipfile.ZipFile(state / "learners/form.zip", "w") as later:
        later.writestr("form.json", '{"format": 3}')
    assert "use a newer version" in run_diloco("export", state, tmp_path / "model").stderr


PEAK = """
import re, sys, numpy
from diloco.cli.export import run_export
peak = lambda: int(re.search(r"VmHWM:\\s*(\\d+)", open("/proc/self/status").read())[1]) << 10
open("/proc/self/clear_refs", "w").write("5")
before = peak()
print("grew", run_export(*sys.argv[1:]), peak() - before, file=sys.stderr)
"""


def test_an_export_holds_a_fraction_of_the_model(syncer, program, tmp_path, monkeypatch):
    run = syncer(options=["--state-dir", str(tmp_path / "state")], sync_every=32, num_fragments=32)
    describe_launch(monkeypatch, run_dir=str(tmp_path))
    model = language_model(hidden_size=512, num_hidden_layers=24)
    with diloco.Learner(model, run.endpoint, join_timeout_s=100) as learner:
        learner.step()
        learner.close(100, finish=True)
    run.stop()
    _, status, grown = program(tmp_path / "state", f"{tmp_path}/model/", code=PEAK).wait_line("grew").split()
    assert status == "0" and int(grown) < (tmp_path / "model/model.safetensors").stat().st_size / 2


ISLAND = """
import os, sys, time, torch, transformers, diloco
from torch.distributed.fsdp import fully_shard
torch.distributed.init_process_group("gloo")
tokenizer = transformers.AutoTokenizer.from_pretrained("base")
model = transformers.AutoModelForCausalLM.from_pretrained("base")
model.config.local_paths = sys.argv[2:]  # They differ between sites, as that of an adapter's base model may.
model.model.layers[0].mlp.requires_grad_(False)
model.register_buffer("causal", torch.ones(context := int(sys.argv[1]), context).tril())
fully_shard(model)
optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters()), model, tokens=lambda: 4)
loader = diloco.data.ShareLoader(diloco.data.ByFile(range(10**5), 20), diloco.data.share(), 4)
optimizer.recover(data=loader)
for batch in loader:
    model(rows := batch[None] % 50257, labels=rows).loss.backward()
    print(*batch.tolist(), file=open("seen", "a"))
    optimizer.step()
    optimizer.zero_grad()
    time.sleep(0.05)
"""


@pytest.fixture
def script_and_tokenizer(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(ISLAND)
    transformers.GPT2Tokenizer(vocab={"a": 0, "b": 1}, merges=[]).save_pretrained("base")


@pytest.mark.timeout(600)
@pytest.mark.frameworks
@pytest.mark.usefixtures("warm_starts", "script_and_tokenizer")
def test_every_site_has_the_folder_after_each_stage_of_a_sharded_run(program, tmp_path):
    def launch(*words):
        return program("launch", "--learners", 1, *words, module="diloco", cwd=tmp_path)

    def weights_in(folder):
        assert AutoTokenizer.from_pretrained(folder).get_vocab()["b"] == 1
        weights = load_file(f"{folder}/model.safetensors")
        assert weights["causal"].equal(torch.ones(context, context).tril())
        assert all(weights[name].equal(first) == ("mlp" in name) for name, first in base.named_parameters())
        return weights

    (base := language_model(vocab_size=50257, tie_word_embeddings=True)).save_pretrained("base")
    run = ["--preset", "auto", "--setting", "num_fragments=4", "--shards", 2, "--listen", "127.0.0.1:0"]
    for incarnation, context in enumerate((32, 64), 1):
        first = launch(*run, "--ranks", 2, "--out", "run", "train.py", context)
        first.wait_line("lets another site join", stream="stdout")
        if incarnation == 1:
            assert run_diloco("invite", "run", "lyon", cwd=tmp_path).returncode == 0
        else:
            Path("lyon/model/config.json").write_text("mine")
        second = launch("--join", "lyon.invite", "--out", "lyon", "train.py", context, "/lyon/base")
        for learner in ("learner-0", "lyon.learner-0"):
            training(tmp_path / "run", learner, incarnation)
        if incarnation == 1:
            for launcher in (second, first):
                launcher.send_signal(signal.SIGINT)
                assert launcher.wait(200) == 130, launcher.tail()
            assert weights_in("run/model").keys() == weights_in("lyon/model").keys()
            assert AutoConfig.from_pretrained("lyon/model").local_paths == ["/lyon/base"]
    assert run_diloco("snapshot", "run", "snapshot", cwd=tmp_path).returncode == 0
    assert run_diloco("snapshot", "--key-file=run/keys/operator.secret", "lyon", "far", cwd=tmp_path).returncode == 0
    for source in ("run", "lyon", "snapshot", "far"):
        assert run_diloco("export", source, f"of-{source}/", cwd=tmp_path).returncode == 0
        weights_in(f"of-{source}")
    assert 'from_pretrained("run/model")' in run_diloco("stop", "run", cwd=tmp_path).stdout
    assert [first.wait(200), second.wait(200)] == [0, 0], logs(tmp_path / "run")
    expected = weights_in("run/model") | load_file("run/model.safetensors")
    torch.testing.assert_close(weights_in("lyon/model"), expected, rtol=0, atol=0)
    assert Path("lyon/model/edited-1/config.json").read_text() == "mine"
    assert_alike(loaded(first.stdout_lines[-1]), loaded(second.stdout_lines[-1]))
    assert "was restarted" not in "".join(first.stdout_lines)
    seen = Path("seen").read_text().split()
    assert len(set(seen)) == len(seen) > 100


@pytest.mark.timeout(600)
@pytest.mark.frameworks
@pytest.mark.usefixtures("warm_starts", "script_and_tokenizer")
def test_sites_that_do_not_train_get_the_folder_of_each_stage(program, tmp_path):
    """The first site has no learners, and oslo comes when the budget is spent."""

    def launch(*words):
        return program("launch", *words, "train.py", context, module="diloco", cwd=tmp_path)

    def files_in(folder):
        assert load_file(f"{folder}/model.safetensors")["causal"].equal(torch.ones(context, context).tril())
        return {file.name: file.read_bytes() for file in Path(folder).iterdir()}

    run = ["--preset", "auto", "--setting", "num_fragments=4", "--shards", 2, "--listen", "127.0.0.1:0"]
    run += ["--learners", 0, "--out", "run"]
    for stage, context in enumerate((32, 64), 1):  # noqa: B007
        language_model(vocab_size=50257, intermediate_size=20000, max_position_embeddings=8 * stage).save_pretrained(
            "base"
        )
        first = launch(*run, "--max-tokens", 200 * stage)
        first.wait_line("lets another site join", stream="stdout")
        if stage == 1:
            assert run_diloco("invite", "run", "lyon", cwd=tmp_path).returncode == 0
        second = launch("--join", "lyon.invite", "--learners", 1, "--ranks", stage, "--out", "lyon")
        assert [second.wait(200), first.wait(200)] == [0, 0], logs(tmp_path / "run") + logs(tmp_path / "lyon")
        assert loaded(first.stdout_lines[-1]).config.max_position_embeddings == 8 * stage
        assert files_in("run/model") == files_in("lyon/model")

    assert run_diloco("invite", "run", "oslo", cwd=tmp_path).returncode == 0
    first = launch(*run, "--max-tokens", 400)
    first.wait_line("spent its budget already", stream="stdout")
    by_address = ["--key-file=run/keys/operator.secret", "--syncer-key-file=run/keys/syncer.public"]
    done = run_diloco("export", *by_address, Path("run/address").read_text().strip(), "exported/", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    late = launch("--join", "oslo.invite", "--out", "oslo")
    assert late.wait(200) == 0, late.tail()
    assert files_in("oslo/model") == files_in("exported") == files_in("lyon/model")


@pytest.mark.timeout(600)
@pytest.mark.frameworks
@pytest.mark.usefixtures("warm_starts", "script_and_tokenizer")
def test_a_first_site_whose_learner_never_steps_gets_the_form_of_the_new_stage(program, tmp_path):
    def launch(*words):
        return program("launch", "--learners", 1, *words, module="diloco", cwd=tmp_path)

    Path("loads_for_ever.py").write_text("import signal; signal.pause()")
    language_model(vocab_size=50257).save_pretrained("base")
    run = ["--preset", "auto", "--setting", "num_fragments=4", "--listen", "127.0.0.1:0", "--out", "run"]
    first = launch(*run, "--max-tokens", 100, "train.py", 1e4, "first stage")
    assert first.wait(200) == 0 and "another learner's" not in "".join(first.stdout_lines), first.tail()

    first = launch(*run, "--max-tokens", 300, "--stop-s", 5, "loads_for_ever.py")
    first.wait_line("lets another site join", stream="stdout")
    assert run_diloco("invite", "run", "lyon", cwd=tmp_path).returncode == 0
    second = launch("--join", "lyon.invite", "--out", "lyon", "train.py", 5e5, "second stage")
    assert [second.wait(200), first.wait(200)] == [0, 0], first.tail() + second.tail()
    assert loaded(first.stdout_lines[-1]).config.local_paths == ["second stage"]
    assert "another learner's" in first.stdout_lines[-2]
    assert Path("run/model/model.safetensors").read_bytes() == Path("lyon/model/model.safetensors").read_bytes()
