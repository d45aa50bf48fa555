"""A launch shows what its script prints, and gives it one run in W&B and in TensorBoard."""

import io
import json
import re
from contextlib import closing, redirect_stdout

import pytest
from looping import Site
from wandb_files import wandb_rows

from diloco._base.display.status import Display, Progress

pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("warm_starts")]

LOOP = """
import diloco, sys, time, torch
from common import NAME, fact, pace
model = torch.nn.Linear(4, 4)
optimizer = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), 0.01), model)
{before}
for step in optimizer.steps(120):
    pace()
    model(torch.randn(12, 4)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    fact(step=step)
    {within}
{after}
"""


def launched(program, tmp_path, before="", within="", after="", **variables):
    site = Site(program, tmp_path / "site", LOOP.format(before=before, within=within, after=after))
    return site, site.launch("--learners 2", MEET=2, PACE=0.02, **variables).end()


def test_the_owners_output_stands_between_marked_lines_that_are_true(program, tmp_path):
    within = "print(f'\\r{NAME} at {step}', end='', file=sys.stderr)\n"
    within += "    for _ in optimizer.pause(60): time.sleep(4 * (0 < step < 119))"
    site, said = launched(program, tmp_path, "print('begins', NAME)", within, "print('\\nends', NAME)")
    own = [line for line in re.split("[\r\n]", said) if line and not line.startswith("[diloco] ")]
    steps = [one["step"] for one in site.facts("step") if one["who"] == "learner-0 0"]
    assert own == ["begins learner-0 0", *(f"learner-0 0 at {step}" for step in steps), "ends learner-0 0"]
    assert "trained on 120 steps" in said and not re.search("stalled|token|sample|beta|waiting:", said), said
    view = json.loads((site.out / "history.json").read_text())
    assert (view["unit"], view["data"]) == ("steps", ["The run has made 120 steps."])
    assert "too few" not in view["limit"]["sentence"]


ACCUMULATES = """
import diloco, os, time, torch
assert "BROKEN" not in os.environ
model = torch.nn.Linear(4, 4)
optimizer = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), 0.01), model)
for step in optimizer.steps(12):
    model(torch.randn(12, 4)).square().mean().backward()
    if step % 4 == 3:
        optimizer.step()
"""


def test_a_short_loop_counts_in_steps_and_so_does_a_later_launch_that_no_learner_joins(program, tmp_path):
    site = Site(program, tmp_path / "site", ACCUMULATES)
    for variables in ({}, {"BROKEN": 1}):
        said = site.launch("--learners 1 --max-restarts 0", **variables).end(len(variables))
        assert "trained on 12 steps" in said and not re.search("token|sample", said), said
        assert json.loads((site.out / "history.json").read_text())["unit"] == "steps"


def test_a_terminal_keeps_a_progress_bar_above_the_table(monkeypatch):
    monkeypatch.setenv("TTY_COMPATIBLE", "1"), monkeypatch.setenv("TTY_INTERACTIVE", "1")
    with redirect_stdout(printed := io.StringIO()), closing(Display()) as display:
        display.pass_on("first\n\r10%\r20%\r")
        display.show(Progress(5), [])
        assert re.search(r"(?s)^first\n.*20%\n5 tokens", printed.getvalue()) and "10%" not in printed.getvalue()
        display.pass_on("100%\n")
        assert "100%\n" in printed.getvalue()


def test_tensorboard_gets_one_curve_over_the_runs_steps(program, tmp_path):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    before = "from torch.utils.tensorboard import SummaryWriter; writer = SummaryWriter()"
    site, _ = launched(program, tmp_path, before, "writer.add_scalar('loss', 1, step); writer.flush()")
    (file,), (other,) = site.folder.glob("runs/*/*"), site.out.glob("trackers/learner-1/*/*")
    shown, aside = ([one.step for one in EventAccumulator(str(at)).Reload().Scalars("loss")] for at in (file, other))
    assert shown[-1] == 119 and sorted(shown + aside) == list(range(120))


def test_wandb_gets_one_run_with_the_runs_steps(program, tmp_path):
    before, variables = "import wandb; wandb.init(project='test')", {"WANDB_ERROR_REPORTING": "false"}
    site, _ = launched(program, tmp_path, before, "wandb.log({'at': step})", WANDB_MODE="offline", **variables)
    (file,) = site.folder.glob("wandb/offline-run-*/*.wandb")
    rows = wandb_rows(file)
    assert rows[-1]["at"] == 119 and all(abs(row["diloco/step"] - row["at"]) < 24 for row in rows)
    assert len(list(site.out.glob("trackers/learner-1/wandb/offline-run-*"))) == 1
