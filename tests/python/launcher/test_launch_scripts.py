"""A script written for one torchrun job, under `diloco launch`: its faults are named, and the remedies work."""

import pytest
import torch
from launched import SMALL, logs, status_of, training, until

import diloco

pytestmark = [pytest.mark.usefixtures("warm_starts"), pytest.mark.timeout(300)]

# learner-1 is slower, and begins when the weights have moved.
SCRIPT = """
import itertools, logging, os, pathlib, sys, time, torch, diloco
logging.basicConfig(filename=os.devnull)
own, mended = pathlib.Path(sys.argv[1].removeprefix("--out=")), sys.argv[2] == "True"
assert own.samefile(os.environ["DILOCO_LEARNER_DIR"])
late = own.name == "learner-1"
while late and not os.path.exists("go"):
    time.sleep(0.01)
seed, rank = 7, int(os.environ["RANK"])
torch.manual_seed(seed + rank)
model = torch.nn.Sequential(torch.nn.Linear(16, 32), torch.nn.Tanh(), torch.nn.Linear(32, 16))
optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters(), lr=3e-3), model)
first = optimizer.recover().step if mended else 0
if mended:
    torch.manual_seed(diloco.shard_seed(optimizer.learner.learner_id, seed + rank))
with open(own / "starts", "a") as starts:
    print(first, file=starts)
for step in itertools.count(first):
    if os.path.exists("end"):
        break
    if (own / "die").exists():
        (own / "die").unlink()
        os.kill(os.getpid(), 9)
    inputs = torch.randn(8, 16)
    optimizer.zero_grad()
    (model(inputs) - inputs.roll(1, 1)).square().mean().backward()
    optimizer.add_tokens(8)
    optimizer.step()
    if step == first + 8:  # The heartbeat that has this loss has the digest too.
        optimizer.report_loss(1.0)
    time.sleep(0.03 if late else 0.02)
"""


@pytest.mark.parametrize("mended", [False, True])
def test_same_batches_and_a_start_from_step_0_are_in_the_display_and_the_summary(mended, program, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    out = tmp_path / "run"
    words = ["--preset", "auto", *SMALL, "--out", "run", "train.py", "--out={learner_dir}", mended]
    launcher = program("launch", *words, module="diloco", cwd=tmp_path)
    training(out, "learner-0")
    (tmp_path / "go").touch()
    training(out, "learner-1")
    until(lambda: all(row["loss"] for row in status_of(out)["learners"]))
    (out / "learners/learner-1/die").touch()
    training(out, "learner-1", life=2)
    (tmp_path / "end").touch()
    assert launcher.wait() == 0, launcher.tail() + logs(out)
    display, _, summary = "\n".join(launcher.stdout_lines).partition("The run has trained on")
    for warning in ("'learner-0' and 'learner-1' train on the same batches", "starts again at step 0"):
        assert display.count(warning) == summary.count(warning) == (not mended), display + summary
    assert ("the model's quality" in summary) != mended and "no preset" not in display
    _, restarted_at = map(int, (out / "learners/learner-1/starts").read_text().split())
    assert (restarted_at > 0) == mended


STARTS_OVER = ["nothing", "logging", "logging and a scheduler", "no donor"]


@pytest.mark.parametrize(
    "knows", [*STARTS_OVER, "checkpoint", "plain checkpoint", "budget", "own rate", "own schedule"]
)
def test_a_script_that_knows_where_it_was_is_not_warned(knows, monkeypatch, caplog):
    def step(optimizer):
        optimizer.zero_grad()
        model(torch.randn(2, 4)).square().mean().backward()
        optimizer.step()

    monkeypatch.setenv("DILOCO_LAUNCHED", "1")
    model = torch.nn.Linear(4, 4)
    first, second = (torch.optim.AdamW(model.parameters()) for _ in range(2))
    with diloco.Syncer(preset="none", max_tokens=1000, shutdown_s=0.1) as syncer:
        optimizer = diloco.DiLoCoOptimizer(first, model, syncer.endpoint, learner_id="a")
        step(optimizer)
        saved = optimizer.state_dict()
        optimizer.close(finish=True)
        if knows == "plain checkpoint":
            second.load_state_dict(first.state_dict())
        with diloco.DiLoCoOptimizer(second, model, syncer.endpoint, learner_id="a") as optimizer:
            if knows.startswith("logging"):
                assert optimizer.progress > 0
            if knows == "logging and a scheduler":
                torch.optim.lr_scheduler.LinearLR(optimizer)
            if knows == "own rate":
                optimizer.param_groups[0]["lr"] = 0.01 * (1 - optimizer.progress)
            if knows == "own schedule":  # It is on its plateau.
                torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: min(1, 5 * (1 - optimizer.progress)))
                assert optimizer.progress > 0
            if knows == "no donor":
                assert optimizer.recover().step == 0
            if knows == "checkpoint":
                optimizer.load_state_dict(saved)
            if knows == "budget":
                diloco.ProgressLR(optimizer)
            step(optimizer)
    assert ("[schedule-restarts]" in caplog.text) == (knows in STARTS_OVER)


REFUSED = """
import os, sys, time, torch, diloco
model = torch.nn.Sequential(torch.nn.Linear(16, 32), torch.nn.Tanh(), torch.nn.Linear(32, 16))
inner = torch.optim.AdamW(model.parameters(), lr=1e-3)
optimizer = diloco.DiLoCoOptimizer(inner, model)
name = optimizer.learner.learner_id
torch.manual_seed(diloco.shard_seed(name, 0))
with open("starts", "a") as starts:
    print(name, file=starts)
while not os.path.exists("end"):
    is_faulty = name == "learner-2" and os.path.exists("fault")
    inputs = torch.randn(8, 16)
    optimizer.zero_grad()
    (model(inputs) - inputs.roll(1, 1)).square().mean().backward()
    optimizer.add_tokens(8)
    inner.step() if is_faulty and sys.argv[1] == "refused-parameters" else optimizer.step()
    optimizer.report_loss(inputs.std() * (9 if is_faulty and sys.argv[1] == "refused-loss" else 1))
    time.sleep(0.02)
optimizer.close(finish=True)
"""


@pytest.mark.parametrize("code", ["refused-parameters", "refused-loss"])
def test_a_learner_that_would_spoil_the_model_is_not_restarted_and_fails_the_launch(code, program, tmp_path):
    (tmp_path / "train.py").write_text(REFUSED)
    out, names = tmp_path / "run", [f"learner-{number}" for number in range(3)]
    launcher = program("launch", *SMALL, "--learners", 3, "--out", out, "train.py", code, module="diloco", cwd=tmp_path)
    for name in names:
        training(out, name)
    (tmp_path / "fault").touch()
    launcher.wait_line("learner-2 was refused, and is not restarted", stream="stdout", timeout_s=120)
    (tmp_path / "end").touch()
    assert launcher.wait() == 1, launcher.tail() + logs(out)
    assert f"[{code}]" in (out / "logs/learner-2.log").read_text()
    assert sorted((tmp_path / "starts").read_text().split()) == names
    assert (out / "model.safetensors").exists()
