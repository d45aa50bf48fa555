"""Several wrapped optimizers are one learner, and a script without a launcher or an address connects to nothing."""

import socket

import pytest
import torch
from looping import Site
from safetensors.torch import load_file

from diloco._learner.together import Turns, model_of_all

pytestmark = pytest.mark.timeout(300)
warm = pytest.mark.usefixtures("warm_starts")

GAN = """
import torch, diloco
from torch import nn
from torch.optim.lr_scheduler import LinearLR
from common import fact, pace
generator, critic = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2)), nn.Linear(2, 1)
for_generator = diloco.DiLoCoOptimizer(torch.optim.Adam(generator.parameters(), 1e-3), generator)
for_critic = diloco.DiLoCoOptimizer(torch.optim.Adam(critic.parameters(), 2e-3), critic)
schedulers = [LinearLR(one, 1.0, 0.0, 100) for one in (for_generator, for_critic)]
def weights():
    return torch.nn.utils.parameters_to_vector(generator.parameters())
for step in LOOP:
    fake, before = generator(torch.randn(16, 4)), weights()
    for_critic.zero_grad()
    (critic(fake.detach()).square().mean() + (critic(torch.randn(16, 2) + 1) - 1).square().mean()).backward()
    for_critic.step()
    fact(step=step, is_untouched=weights().equal(before))
    for_generator.zero_grad()
    (critic(fake) - 1).square().mean().backward()
    for_generator.step()
    for scheduler in schedulers:
        scheduler.step()
    pace()
fact(rates=[one.param_groups[0]["lr"] for one in (for_generator, for_critic)])
torch.save(nn.ModuleList([generator, critic]).state_dict(), "final.pt")
"""


@warm
@pytest.mark.parametrize("looping", ["for_critic", "for_generator"])
def test_the_two_optimizers_of_a_gan_are_one_learner(program, tmp_path, looping):
    run = Site(program, tmp_path / "site", GAN.replace("LOOP", f"{looping}.steps(100)"))
    assert "Warning" not in run.launch("--learners 2", MEET=2, PACE=0.02).end()
    steps = run.facts("step")
    assert 98 <= len(steps) <= 112 and all(one["is_untouched"] for one in steps)
    assert run.facts("rates")[0]["rates"] == pytest.approx([0, 0], abs=5e-5)
    final = dict(torch.load(run.folder / "final.pt"))
    torch.testing.assert_close(load_file(run.out / "model.safetensors"), final, rtol=0, atol=0)


@warm
def test_two_optimizers_without_a_loop_are_refused_in_the_first_iteration(program, tmp_path):
    run = Site(program, tmp_path / "site", GAN.replace("LOOP", "range(100)"))
    assert "DiLoCoOptimizer([first, second], model)" in run.launch("--learners 1").end(status=1)
    assert len(run.facts("step")) == 1


@pytest.mark.parametrize(
    ("iterations", "ends"),
    [
        ("dg dg dg", "dG dG dG"),
        ("dg d d dg", "dG d d dG"),
        ("g g dg dg", "g G DG dG"),
        ("abc abc", "abC abC"),
        ("dg gd gd", "dG GD gD"),
        ("dg" + " d" * 18, "dG" + " d" * 16 + " D D"),
    ],
)
def test_the_learners_step_ends_with_the_last_optimizer_of_an_iteration(iterations, ends):
    turns = Turns(len(set(iterations) - {" "}))
    found = [
        [one.upper() if turns.is_last(one, at) else one for one in ones] for at, ones in enumerate(iterations.split())
    ]
    assert " ".join(map("".join, found)) == ends


def test_a_model_that_has_all_parameters_keeps_its_names():
    whole = torch.nn.Sequential(first := torch.nn.Linear(1, 1), second := torch.nn.Linear(1, 1))
    assert model_of_all([first, whole]) is model_of_all([whole, whole]) is whole
    named = model_of_all([list(first.named_parameters()), second])
    assert [name for name, _ in named] == ["0.weight", "0.bias", "1.weight", "1.bias"]


@pytest.mark.netns
def test_a_script_without_an_address_connects_to_nothing(host, program, tmp_path):
    (tmp_path / "train.py").write_text("""
import torch, diloco
model = torch.nn.Linear(2, 1)
loader = diloco.data.ShareLoader(torch.randn(64, 2), "lease", 4)
optimizer = diloco.DiLoCoOptimizer(torch.optim.SGD(model.parameters(), 0.1), model, max_tokens=32)
scheduler = diloco.ProgressLR(optimizer)
assert optimizer.recover(data=loader).step == 0
for batch in loader:
    model(batch).square().mean().backward()
    optimizer.add_tokens(len(batch)), optimizer.step(), scheduler.step(), optimizer.report("loss", 1.0)
    if optimizer.finished:
        break
print("tokens", optimizer.stats()["tokens"])
optimizer.close(finish=True)
with diloco.Learner(model) as learner:
    learner.step(tokens=1)
""")
    here = host("alone")
    with here.call(lambda: socket.create_server(("127.0.0.1", 29400))) as usual:
        script = program(script=tmp_path / "train.py", place=here)
        assert script.wait() == 0 and script.stdout_lines == ["tokens 32"], script.tail()
        usual.setblocking(False)
        with pytest.raises(BlockingIOError):
            usual.accept()
