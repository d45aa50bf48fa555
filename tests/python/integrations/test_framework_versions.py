"""The versions and the private names of the frameworks, which are checked before the first step."""

import ast
import re
from importlib import metadata
from pathlib import Path

import lightning
import pytest
from framework_learner import WithLoss, rows
from transformers import Trainer, TrainingArguments

import diloco
from diloco.integrations._frameworks import library
from diloco.integrations._frameworks.accelerate import ACCELERATE, ACCELERATE_COMMANDS
from diloco.integrations._frameworks.deepspeed import DEEPSPEED
from diloco.integrations._frameworks.lightning import LIGHTNING, PYTORCH_LIGHTNING
from diloco.integrations._frameworks.torch import TORCH
from diloco.integrations._frameworks.torchtitan import TORCHTITAN
from diloco.integrations._frameworks.transformers import PEFT, TRANSFORMERS, TRL

ROOT = Path(__file__).resolve().parents[3]
RANGES = [TRANSFORMERS, ACCELERATE, LIGHTNING, PYTORCH_LIGHTNING, TRL, PEFT]
LIBRARIES = [*RANGES, ACCELERATE_COMMANDS, TORCH, DEEPSPEED, TORCHTITAN]


@pytest.mark.parametrize("one", [*RANGES, ACCELERATE_COMMANDS, TORCH], ids=lambda one: one.name)
def test_the_installed_version_has_the_private_names(one):
    assert not one.is_before(one.oldest) and one.lacking() == []


def test_every_private_name_of_a_framework_is_listed():
    def nodes(folder):
        return [node for file in folder.rglob("*.py") for node in ast.walk(ast.parse(file.read_text()))]

    def is_of_self(node):
        return isinstance(node.value, ast.Name) and node.value.id == "self"

    known = {name for one in LIBRARIES for names in (*one.private.values(), one.unchecked) for name in names.split()}
    known |= {"_asdict", "_builtin_open", "_current_frames", "_fields", "_io", "_replace"}  # of Python
    known |= {"_around", "_follows_the_run", "_layerwise", "_size"}  # texts that name nothing of a framework
    used = set()
    for node in nodes(ROOT / "diloco/integrations"):
        if isinstance(node, ast.FunctionDef):
            known.add(node.name)
        elif isinstance(node, ast.Attribute):
            (known if is_of_self(node) else used).add(node.attr)
        elif isinstance(node, ast.Constant | ast.keyword):
            used.add(str(node.value if isinstance(node, ast.Constant) else node.arg))
    private = {name for name in used if re.fullmatch(r"_[a-z]\w+", name)}
    assert "_data_fetcher" in private and private - known == set()


def test_the_oldest_versions_are_tested_and_documented():
    pinned = dict(re.findall(r"^([\w-]+)==(\d+\.\d+)", (ROOT / "tests/oldest.txt").read_text(), re.M))
    assert [pinned[one.name.replace("_", "-")] for one in RANGES] == [one.oldest for one in RANGES]
    page = (ROOT / "docs/reference/stacks.md").read_text().lower()
    assert all(f"| {one.oldest} | {one.tested} |" in page for one in RANGES)


def begin_training(name, folder):
    if name == "lightning":
        trainer = lightning.Trainer(logger=False, callbacks=[diloco.integrations.lightning.DiLoCoCallback()])
        trainer.callbacks[0].setup(trainer, None, "fit")
    else:
        arguments = TrainingArguments(str(folder), report_to="none", use_cpu=True)
        diloco.integrations.transformers.join(Trainer(WithLoss(), arguments, train_dataset=rows(1, 8)))


@pytest.mark.parametrize(
    ("one", "version", "lacks"),
    [
        (TRANSFORMERS, "4.50.3", ""),
        (ACCELERATE, "1.5.2", ""),
        (LIGHTNING, "2.4.0", ""),
        (TRANSFORMERS, "6.0.0", "_save_checkpoint"),
        (LIGHTNING, "3.0.0", "_data_fetcher"),
    ],
)
def test_an_older_version_or_a_missing_name_is_refused(one, version, lacks, monkeypatch, tmp_path):
    installed, names_in = metadata.version, library.names_in
    monkeypatch.setattr(library, "version_of", lambda name: version if name == one.name else installed(name))
    monkeypatch.setattr(library, "names_in", lambda place: names_in(place) - {lacks})
    with pytest.raises(ImportError) as refusal:
        begin_training(one.name, tmp_path)
    assert refusal.value.name == one.name
    assert all(word in str(refusal.value) for word in (one.oldest, one.tested, version, lacks))
