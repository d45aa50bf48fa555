"""Status 0 means that the model and its folder are current, whatever files another site has sent."""

import io
import json
import os
import shutil
import zipfile
from pathlib import Path

import pytest
import torch
from launch import SUPPORT, run_diloco
from launched import until
from safetensors.torch import load_file, save_file
from typer.testing import CliRunner

import diloco
from diloco._checkpoint.export import folder
from diloco._checkpoint.export.folder import fill
from diloco._checkpoint.export.from_state import StoredWeights
from diloco.cli import app

RELEASED = Path(__file__).parents[2] / "released"


@pytest.mark.parametrize("harm", ["none", "edit", "damaged form", "lost form", "unfinished upload"])
def test_a_launch_succeeds_only_with_a_current_folder(tmp_path, harm):
    """The budget is spent, so the launch only writes the model."""
    out = shutil.copytree(RELEASED / "c6fbc99/t", tmp_path / "run")
    (weights := out / "model/model.safetensors").write_text("of an earlier stage")
    (out / "model/.diloco-files").touch()
    form = out / "state/learners/form.zip"
    if harm == "damaged form":
        form.write_text("half")
    elif harm == "edit":
        (out / "model/config.json").write_text("mine")
        os.utime(out / "model/config.json", (0, (out / "model/.diloco-files").stat().st_mtime + 1))
    elif harm == "lost form":
        form.unlink()
    elif harm == "unfinished upload":
        form.with_name("received").mkdir()
        (form.with_name("received") / "part-form.zip.1.2").touch()
    words = ["--preset", "auto", "--setting", "num_fragments=2", "--max-tokens", 1, "--out", out]
    done = run_diloco("launch", *words, SUPPORT / "recovering_script.py")
    result, fails = json.loads((out / "result.json").read_text()), harm not in ("none", "edit")
    assert (done.returncode, result["status"], result["codes"]) == (fails, fails, ["no-model-folder"] * fails)
    assert load_file(out / "model.safetensors") and (fails or load_file(weights))
    assert [one.read_text() for one in out.glob("model/edited-*/*")] == ["mine"] * (harm == "edit")
    assert ("edited-1" in done.stdout) == (harm == "edit")
    assert ("still arriving" in done.stderr) == (harm == "unfinished upload")


@pytest.mark.parametrize("sent", ["parameter", "dropped parameter", "frozen", "unknown", "nan", "no list", "damaged"])
def test_constants_replace_only_buffers_and_masks(tmp_path, sent, caplog):
    weights = StoredWeights(RELEASED / ("form-1/state" if sent == "frozen" else "buffers/state"))
    weights.export(tmp_path / "before", tmp_path)
    names = {spec.buffer: spec.name for spec in weights.model.specs.values() if spec.dtype == "float32"}
    tensors, dropped = {
        "parameter": ({names[False]: torch.ones(64, 64).tril()}, []),
        "dropped parameter": ({}, [names[False]]),
        "frozen": ({"lm_head.weight": torch.ones(64, 64).tril()}, []),
        "unknown": ({"other": torch.arange(9.0)}, []),
        "nan": ({names.get(True): torch.full([4], torch.nan, dtype=torch.bfloat16)}, []),
    }.get(sent, ({}, 7))
    save_file(tensors, file := tmp_path / "constants-0.safetensors", {"dropped": json.dumps(dropped)})
    if sent == "damaged":
        file.write_text("half")
    weights.export(tmp_path / "after", tmp_path)
    assert (tmp_path / "after").read_bytes() == (tmp_path / "before").read_bytes()
    assert str(file) in caplog.text and "[export-names]" in caplog.text


def pickled(value):
    torch.save(value, file := io.BytesIO())
    return file.getvalue()


@pytest.mark.parametrize(
    ("index", "checkpoint"),
    [
        ({}, pickled(Path())),
        ({}, pickled([])),
        ({}, b""),
        ({"kind": "peft"}, bytes(1 << 20)),
        ({"kind": "peft", "entries": []}, b""),
        ({"kind": "peft", "untrained": 7}, b""),
        ({"kind": "peft", "entries": {"a": [[], [2]]}}, b""),
        ({"kind": "peft", "entries": {"a": ["a", [2], ["0", 1, 1]]}}, b""),
        ({"kind": "peft", "entries": {"a": ["a", [9], [0, 9, 2]]}}, b""),
    ],
    ids=["a class", "a list", "empty", "inflates", "entries", "untrained", "source", "part", "beyond its tensor"],
)
def test_a_form_that_cannot_be_used_is_refused(tmp_path, index, checkpoint):
    save_file({"a": torch.ones(2)}, tmp_path / "weights")
    method = zipfile.ZIP_DEFLATED if len(checkpoint) > 9999 else zipfile.ZIP_STORED
    with zipfile.ZipFile(tmp_path / "form.zip", "w", method) as form:
        form.writestr("form.json", json.dumps({"format": 1, "kind": "lightning", "entries": {}, "load": ""} | index))
        form.writestr("model.ckpt", checkpoint)
    (tmp_path / "model").mkdir()
    with pytest.raises(ValueError, match="expected"):
        fill(tmp_path / "form.zip", tmp_path / "weights", tmp_path / "model", tmp_path)
    assert not any((tmp_path / "model").iterdir())


def test_an_export_reads_the_old_weights_once_shows_that_and_keeps_changed_ones(tmp_path, monkeypatch):
    def slow_checksum(file):
        if file == weights:
            reads.append(file)
            until(lambda: lines)
        return checksum(file)

    def export_from(source):
        return CliRunner().invoke(app, ["export", str(source), f"{weights.parent}/"]).exit_code

    run, weights = shutil.copytree(RELEASED / "c6fbc99/t", tmp_path / "run"), tmp_path / "model/model.safetensors"
    assert export_from(run) == 0
    reads, lines, checksum = [], [], folder._checksum
    monkeypatch.setattr(folder, "_checksum", slow_checksum)
    monkeypatch.setattr("diloco._base.display.waiting._FIRST_S", 0)
    monkeypatch.setattr("diloco.cli.export.say", lambda _, line: lines.append(line) if "old model" in line else None)
    assert export_from(tmp_path) == 2 and not reads  # That is no run.
    assert export_from(run) == 0 and len(reads) == len(lines) == 1
    weights.write_text("mine")
    assert export_from(run) == 2 and weights.read_text() == "mine"


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.float64])
def test_a_tensor_of_several_pieces_is_exported_whole(tmp_path, dtype):
    tensors = {"wide": torch.randn(1201, 1000), "empty": torch.zeros(0, 3), "last": torch.randn(7)}
    tensors = {name: one.to(dtype).requires_grad_() for name, one in tensors.items()}
    with diloco.Syncer(state_dir=str(tmp_path / "state"), num_fragments=2) as syncer:
        diloco.Learner(tensors, syncer.endpoint).close()
    StoredWeights(tmp_path / "state").export(tmp_path / "model.safetensors", tmp_path)
    torch.testing.assert_close(load_file(tmp_path / "model.safetensors"), tensors, rtol=0, atol=0)
