"""What the tests of `diloco launch` share: its command line, and reading the directory of a run."""

from __future__ import annotations

import glob
import json
import re
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from launch import run_diloco
from quiet import assert_quiet
from safetensors.torch import load_file

import diloco

SCRIPT = Path(__file__).with_name("launched_script.py")
SMALL = ("--setting", "sync_every=8", "--setting", "num_fragments=4")
FRAGMENTS = 4


def until(holds: Callable[[], Any], what: Callable[[], str] = str, timeout_s: float = 100.0) -> Any:
    began = time.monotonic()
    while not (found := holds()):
        waited = time.monotonic() - began
        assert waited < timeout_s, what()
        time.sleep(min(0.05, 0.001 + waited / 10))
    return found


def logs(out: Path) -> str:
    return "\n".join(f"==> {log.name}\n{log.read_text()[-3000:]}" for log in sorted(out.glob("logs/*")))


def status_of(out: Path) -> dict[str, Any]:
    keys = {"key_file": out / "keys/operator.secret", "syncer_key_file": out / "keys/syncer.public"}
    return diloco.status((out / "address").read_text().strip(), **keys)


def syncer_pids(out: Path) -> list[int]:
    """Of the syncers that write into a log of that run."""
    pids = []
    for one in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # It has ended meanwhile, or belongs to another user.
            if (one / "comm").read_text() == "diloco-syncer\n" and (one / "fd/1").readlink().is_relative_to(out):
                pids.append(int(one.name))
    return sorted(pids)


def events(out: Path, kind: str) -> list[dict[str, Any]]:
    """Of all shards. A line that is being written is left out."""
    logs = sorted(glob.glob("events*.jsonl", root_dir=out))  # A launcher first makes `out` and removes it again.
    lines = [line for log in logs for line in (out / log).read_text().split("\n")[:-1]]
    return [event for event in map(json.loads, lines) if event["event"] == kind]


def merged_to(out: Path, incarnation: str) -> dict[int, int]:
    """By fragment, up to which token its work is merged."""
    merges = events(out, "merge")
    return {e["fragment"]: one["to"] for e in merges for one in e["members"] if one["incarnation"] == incarnation}


def training(out: Path, learner: str, incarnation: int = 1) -> dict[str, Any]:
    """Waits until that process of the learner, counted from 1, is merged in every fragment. Returns its `join`."""

    def merged() -> dict[str, Any] | None:
        joins = list({e["incarnation"]: e for e in events(out, "join") if e["learner"] == learner}.values())
        enough = len(joins) >= incarnation and len(merged_to(out, joins[incarnation - 1]["incarnation"])) == FRAGMENTS
        return joins[incarnation - 1] if enough else None

    return until(merged, lambda: f"{learner} is not merged in its incarnation {incarnation}\n{logs(out)}")


def assert_delivered(out: Path, join: dict[str, Any]) -> None:
    tokens = int((out.parent / f"{join['incarnation']}.tokens").read_text())
    assert merged_to(out, join["incarnation"]) == dict.fromkeys(range(FRAGMENTS), tokens)


def seen_by(out: Path, join: dict[str, Any]) -> dict[str, Any]:
    return json.loads((out.parent / f"{join['incarnation']}.json").read_text())


def saved_model(out: Path) -> dict[str, torch.Tensor]:
    """It fits the model of the script."""
    weights = load_file(out / "model.safetensors")
    torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Linear(8, 1)).load_state_dict(weights)
    return weights


def report_of(out: Path) -> str:
    return (out / "report.html").read_text()


def has_merged_all(out: Path) -> bool:
    return "merged 100% of the new " in report_of(out)


def launch_example(name: str, steps: int, directory: Path, *options: str, ranks: int = 1, end: str = "") -> list[str]:
    """A copy of it with the lines `end`, alone in a directory. Two learners make `steps` each. Five rounds must merge
    both, their losses must fall by a tenth, and all their work must be in the model. Nothing may draw a warning.
    Returns their logs."""
    script = directory / f"{name}.py"
    script.write_text((Path(__file__).parents[3] / "examples" / script.name).read_text() + end)
    out = directory / "run"
    together = ["--setting", "min_quorum=2", "--setting", "mode=lockstep"]  # or one may end before the other starts
    words = [*SMALL, *together, *options, "--out", out, script, "--steps", 2 * steps]
    done = run_diloco("launch", "--ranks", ranks, *words)
    assert done.returncode == 0, done.stdout + done.stderr + logs(out)
    assert "with 0 learner restarts" in done.stdout and has_merged_all(out), done.stdout + logs(out)
    assert sum(len(merge["members"]) == 2 for merge in events(out, "merge")) >= 5
    assert load_file(out / "model.safetensors")
    assert_quiet(directory, done.stdout.splitlines())
    texts = [(out / "logs" / f"learner-{index}.log").read_text() for index in range(2)]
    made = [len(re.findall(r"step \d+: loss", text)) for text in texts]
    assert 2 * steps <= sum(made) <= 2.2 * steps, made  # A learner hears of the other's last steps a little late.
    for text, count in zip(texts, made, strict=True):
        assert_loss_falls(text, count)
    return texts


def assert_loss_falls(log: str, steps: int) -> None:
    losses = [float(loss) for loss in re.findall(r"step \d+: loss (\d+\.\d{4})", log)]
    assert len(losses) == steps and sum(losses[-20:]) <= 0.9 * sum(losses[:20]), log
