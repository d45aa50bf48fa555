"""A script written for one torchrun job, under `diloco launch`: its faults are named, and the remedies work."""

import pytest
import torch
from described import describe_launch
from launched import SMALL, logs, status_of, training, until
from torch.optim.lr_scheduler import LambdaLR, LinearLR
from torch.utils.data import DataLoader

import diloco
from diloco._base.errors import THREE_LINES
from diloco._learner.data import unattached
from diloco.data import ShareLoader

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
    if step == first + 8:  # The syncer has the digest before this loss.
        optimizer.report_loss(1.0)
    time.sleep(0.03 if late else 0.02)
"""


def launch_script(program, folder, *, mended):
    (folder / "train.py").write_text(SCRIPT)
    words = ["--preset", "auto", *SMALL, "--out", "run", "train.py", "--out={learner_dir}", mended]
    return program("launch", *words, module="diloco", cwd=folder)


@pytest.mark.parametrize("is_late", [False, True])
def test_learners_with_the_same_batches_end_the_launch(is_late, program, tmp_path):
    launcher, out = launch_script(program, tmp_path, mended=False), tmp_path / "run"
    if is_late:
        training(out, "learner-0")
    (tmp_path / "go").touch()
    assert launcher.wait() == 1, launcher.tail() + logs(out)
    assert "'learner-0' and 'learner-1' train on the same batches" in logs(out)
    assert f"{THREE_LINES} [refused-batches]" in logs(out)
    assert [file.read_text() for file in out.glob("learners/*/starts")] == ["0\n", "0\n"]


def test_a_script_with_its_own_seed_and_the_recovered_step_is_left_alone(program, tmp_path):
    launcher, out = launch_script(program, tmp_path, mended=True), tmp_path / "run"
    training(out, "learner-0")
    (tmp_path / "go").touch()
    training(out, "learner-1")
    until(lambda: all(row["loss"] for row in status_of(out)["learners"]))
    (out / "learners/learner-1/die").touch()
    training(out, "learner-1", incarnation=2)
    (tmp_path / "end").touch()
    assert launcher.wait() == 0, launcher.tail() + logs(out)
    said = "\n".join(launcher.stdout_lines)
    assert not [text for text in ("same batches", "at step 0", "the model's quality", "no preset") if text in said]
    _, restarted_at = map(int, (out / "learners/learner-1/starts").read_text().split())
    assert restarted_at > 0


class Restarted:
    """The second incarnation of a launched learner. Each method is what a script does before its loop."""

    def __init__(self, syncer):
        self.model = torch.nn.Linear(4, 4)
        self.optimizer, self.batches, self.rate = self.wrap(syncer), None, None
        self.optimizer.recover()
        self.train(3)
        self.saved, self.plain = self.optimizer.state_dict(), self.optimizer.inner.state_dict()
        self.optimizer.close(finish=True)
        self.optimizer = self.wrap(syncer)

    def wrap(self, syncer):
        inner = torch.optim.AdamW(self.model.parameters())
        return diloco.DiLoCoOptimizer(inner, self.model, syncer.endpoint, learner_id="a")

    def train(self, steps):
        for step, batch in zip(range(steps), self.batches or torch.randn(steps, 4), strict=False):
            if self.rate:
                self.optimizer.param_groups[0]["lr"] = self.rate(step)
            self.optimizer.zero_grad()
            self.model(batch).square().mean().backward()
            self.optimizer.step()

    def nothing(self):
        pass

    def logging(self):
        assert self.optimizer.progress > 0

    def recover(self):
        self.optimizer.recover()

    def step(self):
        assert self.optimizer.recover().step == 3

    def scheduler(self):
        self.kept = LinearLR(self.optimizer)

    def shared(self):
        self.optimizer.recover(shared={"scheduler": self.kept})

    def function(self):
        self.kept = LambdaLR(self.optimizer, lambda step: 1 / (step + 3))

    def loader(self):
        self.batches = DataLoader(torch.randn(9, 4))

    def share(self):
        self.batches = ShareLoader(torch.randn(9, 4), (0, 1))

    def data(self):
        self.optimizer.recover(data=self.batches)

    def evaluation(self):
        assert len(list(ShareLoader(torch.randn(9, 4), (0, 1)))) == 9

    def by_hand(self):
        self.rate = lambda step: 0.001 / (step + 1)

    def checkpoint(self):
        self.optimizer.load_state_dict(self.saved)

    def plain_checkpoint(self):
        self.optimizer.load_state_dict(self.plain)

    def budget(self):
        self.kept = diloco.ProgressLR(self.optimizer)

    def own_rate(self):
        self.rate = lambda _: 0.01 * (1 - self.optimizer.progress)

    def own_schedule(self):  # It is on its plateau.
        self.kept = LambdaLR(self.optimizer, lambda _: min(1, 5 * (1 - self.optimizer.progress)))


@pytest.fixture
def restarted(monkeypatch, tmp_path):
    describe_launch(monkeypatch, is_launched=True, run_dir=str(tmp_path))
    monkeypatch.setattr(DataLoader, "__iter__", DataLoader.__iter__)
    monkeypatch.setattr(unattached, "seen", unattached._Seen())
    with diloco.Syncer(preset="none", max_tokens=1000, shutdown_s=0.1) as syncer:
        incarnation = Restarted(syncer)
        with incarnation.optimizer:
            yield incarnation


@pytest.mark.parametrize(
    ("script", "fault", "steps"),
    [
        ("scheduler", "its LinearLR begins again", 0),
        ("logging scheduler", "its LinearLR begins again", 0),
        ("recover function", "its LambdaLR begins again", 0),
        ("step scheduler", "its LinearLR begins again", 0),
        ("loader recover scheduler", "its LinearLR begins again", 0),
        ("share data scheduler", "its LinearLR begins again", 0),
        ("loader recover", "its DataLoader begins again", 0),
        ("share recover budget", "its ShareLoader begins again", 0),
        ("recover by_hand", "it sets its learning rate without", 1),
        ("share data by_hand", "it sets its learning rate without", 1),
    ],
)
def test_a_restarted_script_that_would_repeat_itself_is_refused(script, fault, steps, restarted):
    for line in script.split():
        getattr(restarted, line)()
    for _ in range(2):  # A script may catch the error.
        with pytest.raises(ValueError, match=fault) as refusal:
            restarted.train(3)
    assert str(refusal.value).endswith(f"{THREE_LINES} [refused-loop]")
    assert restarted.optimizer.stats()["steps"] == steps


WARNED = ["nothing", "logging"]


@pytest.mark.parametrize(
    "script",
    [
        *WARNED,
        *("recover", "recover evaluation", "share data", "loader step by_hand", "step function"),
        *("scheduler checkpoint loader", "scheduler plain_checkpoint", "recover scheduler plain_checkpoint loader"),
        *("budget loader", "recover own_rate", "recover own_schedule loader", "scheduler shared"),
    ],
)
def test_a_restarted_script_that_knows_where_it_was_goes_on(script, restarted, caplog):
    for line in script.split():
        getattr(restarted, line)()
    restarted.train(3)
    assert restarted.optimizer.stats()["steps"] >= 3
    if script != "scheduler shared":  # The first incarnation had no scheduler to store.
        assert ("[schedule-restarts]" in caplog.text) == (script in WARNED)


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
    if code == "refused-loss":  # The others train on. A refused script ends them too.
        launcher.wait_line("learner-2 was refused, and is not restarted", stream="stdout", timeout_s=120)
        (tmp_path / "end").touch()
    assert launcher.wait() == 1, launcher.tail() + logs(out)
    assert f"[{code}]" in (out / "logs/learner-2.log").read_text()
    assert sorted((tmp_path / "starts").read_text().split()) == names
    assert (out / "model.safetensors").exists()
