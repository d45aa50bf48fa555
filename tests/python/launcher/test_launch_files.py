"""A launch replaces no file of the user's and no finished model, and a pod keeps what its script saves."""

import ast
import json
import os
import shutil
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
from launch import run_diloco
from safetensors.torch import load_file

from diloco._launcher.node.working_files import mirrored_in
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state.earlier import EarlierModels, keep_foreign_result, publish_page, withdraw_page
from diloco._launcher.state.ownership import check_command, check_files, digest_of

RELEASED = Path(__file__).parents[2] / "released"
OPTIONS = LaunchOptions(["train.py"], "run", 1, 1, 1, 0, None, 60)
ADDS = """
import sys, torch, diloco
model = torch.nn.ParameterList([torch.zeros(4)])
learner = diloco.Learner(model)
model[0].data += int(sys.argv[1])
learner.step(tokens=1)
learner.close(finish=True)
open("diloco-run/result.json", "w").write('{"accuracy": 1}')
"""


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(name, text):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(f"{name}.new").write_text(text)
    os.replace(f"{name}.new", name)


def files(folder="run"):
    found = (one for one in Path(folder).rglob("*") if one.is_file() and not one.name.startswith("."))
    return {str(one.relative_to(folder)): one.read_text() for one in found}


@pytest.mark.parametrize("name", ["model.safetensors", "result.json", "events-1.jsonl", "state/timeline.csv", "job.sh"])
def test_a_directory_with_files_of_the_user_is_refused(name):
    write(f"run/{name}", "mine")
    done = run_diloco("launch", "--out", "run", "-m", "train")
    assert done.returncode == 2 and name in done.stderr and "[start-refused]" in done.stderr
    assert files() == {name: "mine"}


@pytest.mark.parametrize("name", ["d5b3c54/run", "7e497f7/a", "7e497f7/b", "592b424/loop", "480c00fa/run"])
def test_the_files_of_every_release_count_as_a_runs(name):
    before = sorted(shutil.copytree(RELEASED / name, Path("run")).iterdir())
    check_files(OPTIONS)
    keep_foreign_result(OPTIONS.directory, pytest.fail)
    withdraw_page(OPTIONS.directory)
    assert not (Path("run/history.json").exists() or Path("run/report.html").exists())
    publish_page(OPTIONS.directory)
    assert sorted(Path("run").iterdir()) == sorted([*before, Path("run/.page")])


@pytest.mark.usefixtures("warm_starts")
def test_a_script_keeps_the_names_of_the_page_if_it_uses_them():
    write(
        "train.py", ADDS + "for name in 'history.json', 'report.html':\n    open(f'diloco-run/{name}', 'a').write('x')"
    )
    for launches in 1, 2:
        done = run_diloco("launch", "--learners", 1, "--out", "diloco-run", "train.py", launches)
        assert "diloco-run/.page/report.html shows how the run went" in done.stdout, done.stdout + done.stderr
        assert {Path("diloco-run", name).read_text() for name in ("history.json", "report.html")} == {"x" * launches}


@pytest.mark.usefixtures("warm_starts")
def test_a_second_experiment_needs_an_out_and_a_further_stage_keeps_the_model():
    def launch(*words):
        return run_diloco("launch", "--learners", 1, "--preset", "finetune", *words)

    def weight(name):
        return load_file(f"diloco-run/{name}.safetensors")["0"][0].item()

    write("train.py", ADDS)
    assert launch("train.py", 1).returncode == 0 and weight("model") == 1
    assert json.loads(Path("diloco-run/earlier-result-1.json").read_text()) == {"accuracy": 1}
    refused = launch("train.py", 2)
    assert refused.returncode == 2 and "--out diloco-run" in refused.stderr and weight("model") == 1
    stage = launch("--out", "diloco-run", "train.py", 2)
    assert stage.returncode == 0 and "arguments have changed" in stage.stdout, stage.stdout + stage.stderr
    assert (weight("earlier-1"), weight("model")) == (1, 3)


def test_a_change_in_a_module_that_the_script_imports_makes_another_experiment():
    write("train.py", "import os, hp\nfrom nets import small\nif False:\n    import missing")
    write("nets/small.py", "from .layers import *\nfrom . import sizes")
    imported = ["hp.py", "nets/__init__.py", "nets/layers.py", "nets/sizes.py"]
    for name in [*imported, "plots.py"]:
        write(name, "import hp")
    for name in [*imported, "plots.py"]:
        before = digest_of(OPTIONS)
        write(name, "not python, but text")
        assert (digest_of(OPTIONS) != before) == (name in imported), name


def test_a_module_is_parsed_once_however_many_names_come_from_it(monkeypatch):
    write("train.py", "from library import a, b, c, d")
    write("library.py", "from parts import a, b, c, d")
    write("parts.py", "a = b = c = d = 'parsed once'")
    monkeypatch.setattr(ast, "parse", parse := mock.Mock(wraps=ast.parse))
    assert digest_of(OPTIONS) == digest_of(OPTIONS) and parse.call_count == 3


@pytest.mark.parametrize("has_links", [True, False])
def test_only_the_model_of_a_stopped_launch_of_the_same_command_is_replaced(has_links, monkeypatch):
    def launch(text, is_finished, options=OPTIONS):
        models = EarlierModels(options, print)
        for content in (f"nearly {text}", text):
            models.before_write()
            write("run/model.safetensors", content), write("run/model/weights", content)
            models.after_write()
        models.conclude(is_finished=is_finished)
        return [text for name, text in sorted(files().items()) if name.startswith("earlier")]

    def refuse(*_):
        raise PermissionError

    if not has_links:
        monkeypatch.setattr(os, "link", refuse)
    write("run/model/.diloco-files", "")
    assert launch("a", False) == launch("b", True) == launch("b", False) == []
    assert launch("c", False) == launch("d", False) == ["b", "b"]
    assert launch("e", False, replace(OPTIONS, program=["other.py"]))[2:] == ["d", "d"]
    write("run/model.safetensors", "mine")
    assert launch("f", False, replace(OPTIONS, program=["other.py"]))[4] == "mine"


def test_stored_records_still_name_their_command_and_its_interim_model():
    shutil.copytree(RELEASED / "records-2", "run")
    write("run/kubernetes.json", "{}")
    other = replace(OPTIONS, program=["other.py"])
    assert not check_command(OPTIONS, is_meant=False) and "have changed" in check_command(other, is_meant=True)
    EarlierModels(OPTIONS, print).before_write()
    assert not Path("run/earlier-1.safetensors").exists()
    EarlierModels(other, print).before_write()
    assert Path("run/earlier-1.safetensors").exists()


def test_the_next_pod_finds_what_a_script_has_saved_and_not_what_it_has_removed(tmp_path, monkeypatch):
    def pod(name, *saves):
        write(tmp_path / name / "train.py", "of the image")
        monkeypatch.chdir(tmp_path / name)
        with mirrored_in(tmp_path / "volume", pytest.fail):
            found = files(".")
            shutil.rmtree("out", ignore_errors=True)
            for file in saves:
                write(file, name)
        return found

    pod("first", "out/checkpoint-1/weights", "best.pt", ".cache/download")
    found = pod("second", "out/checkpoint-2/weights")
    assert found == {"train.py": "of the image", "out/checkpoint-1/weights": "first", "best.pt": "first"}
    assert files(tmp_path / "volume") == {"out/checkpoint-2/weights": "second", "best.pt": "first"}
    assert not (tmp_path / "volume/out/checkpoint-1").exists()


def test_a_restart_in_the_same_pod_keeps_what_the_script_has_saved(tmp_path):
    write("train.py", "of the image")
    for name in ("first.pt", "second.pt"):
        with mirrored_in(tmp_path / ".volume", pytest.fail):
            write(name, "weights")
    assert files(tmp_path / ".volume") == {"first.pt": "weights", "second.pt": "weights"}


def test_a_pod_that_cannot_keep_its_files_says_so(tmp_path, caplog):
    write(".volume", "no folder")
    with mirrored_in(tmp_path / ".volume/saved", partial((lost := []).append, True)):
        write("best.pt", "weights")
    assert lost and "could not be copied" in caplog.text
