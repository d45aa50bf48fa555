"""The verbs that need no torch do not import it."""

from __future__ import annotations

import re

import pytest
from launch import run_python

ENTRIES = {"module": ["-m", "diloco"], "installed": ["-c", "import diloco_commands; diloco_commands.diloco()"]}


@pytest.mark.parametrize(
    ("entry", "line"),
    [
        *(("module", line) for line in ("status {}", "ctl pause --syncer {}", "keygen a", "--help", "--version")),
        *(("installed", line) for line in ("status {}", "launch --help", "audit --help", "syncer --help")),
    ],
)
def test_no_torch_is_imported(entry: str, line: str, syncer, tmp_path) -> None:
    words = line.format(syncer().endpoint).split()
    done = run_python("-X", "importtime", *ENTRIES[entry], *words, cold=True, cwd=tmp_path)
    assert done.returncode == 0, done.stderr[-2000:]
    imported = set(re.findall(r"\| +([\w.]+)\n", done.stderr))
    assert "diloco._C_light" in imported
    assert not imported & {"torch", "numpy", "diloco._C"}
    assert ("diloco._lab" in imported) == (line == "--help")  # Only the list of all commands needs the laboratory.


def test_a_plain_import_reaches_the_operators_and_modules_and_imports_nothing_optional() -> None:
    code = """
import sys, diloco, torch
assert torch.ops.diloco.fragment_diff and diloco.optimizer
assert diloco.metrics.flatten and diloco.console.Console and diloco.data.ShareLoader and diloco.integrations
assert not {"transformers", "lightning", "accelerate", "peft", "tensorboard", "wandb"} & sys.modules.keys()
assert "diloco._lab" not in sys.modules
assert not hasattr(diloco.integrations, "keras")
"""
    done = run_python("-c", code, cold=True)
    assert done.returncode == 0, done.stderr
