"""The saved model is the one that the script had."""

import shutil

import pytest
import torch
from looping import Site
from safetensors.torch import load_file

pytestmark = [pytest.mark.timeout(300), pytest.mark.usefixtures("warm_starts")]

SCRIPT = """
import os, torch, diloco
from torch import nn
from common import pace
def whole(tensor):
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor
def own(tensor):
    return (tensor.to_local() if hasattr(tensor, "to_local") else tensor).data
def save(name):
    state = {key: whole(one).clone() for key, one in model.state_dict().items()}
    if os.environ["RANK"] == "0":
        torch.save(state, name)
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(2100, 64).requires_grad_(False), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 8))
model = model.to(dtype := getattr(torch, os.environ.get("DTYPE", "float32")))
if int(os.environ["WORLD_SIZE"]) > 1:
    torch.distributed.init_process_group("gloo")
    from torch.distributed.fsdp import fully_shard
    fully_shard(model)
save(f"first {os.environ['DILOCO_LEARNER_ID']}.pt")
rows, edits = own(model[1].weight)[:3].clone(), int(os.environ.get("EDITS", 10**9))
trained = [one for one in model.parameters() if one.requires_grad]
optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(trained, 1e-2), model)
for step in optimizer.steps(int(os.environ.get("STEPS", 200))):
    inputs = torch.randn(16, 2100, dtype=dtype)
    optimizer.zero_grad()
    (model(inputs) - inputs[:, :8]).square().mean().backward()
    optimizer.step()
    if step < edits:
        own(model[1].weight)[:3] = rows
        own(model[3].weight)[:, ::2] *= 0
    pace()
    for _ in optimizer.pause(150):
        save("paused.pt")
save("final.pt")
"""


@pytest.mark.parametrize(("dtype", "ranks"), [("float32", 1), ("bfloat16", 1), ("float32", 2)])
def test_frozen_tensors_and_restored_or_masked_rows_are_saved_bit_for_bit(program, tmp_path, dtype, ranks):
    run = Site(program, tmp_path / "site", SCRIPT).launch(
        f"--learners 2 --ranks {ranks}", MEET=2, PACE=0.02, DTYPE=dtype
    )
    assert 'load_model(model, "run/model/model.safetensors")' in run.end()
    first, paused, final = (torch.load(run.folder / f"{name}.pt") for name in ("first learner-0", "paused", "final"))
    torch.testing.assert_close(load_file(run.out / "model/model.safetensors"), final, rtol=0, atol=0)
    assert final["0.weight"].equal(first["0.weight"]) and (final["1.weight"] != first["1.weight"])[3:32].any(1).all()
    for state in paused, final, load_file(run.out / "model.safetensors"):
        assert state["1.weight"][:3].equal(first["1.weight"][:3]) and not state["3.weight"][:, ::2].any()


@pytest.mark.parametrize("in_a_new_stage", [False, True])
def test_rows_that_the_script_releases_are_saved_as_they_were_trained(program, tmp_path, in_a_new_stage):
    run = Site(program, tmp_path / "site", SCRIPT)
    if in_a_new_stage:
        run.launch("--learners 1", STEPS=100, PACE=0.01).end()
        assert not load_file(run.out / "model.safetensors")["3.weight"][:, ::2].any()
    run.launch("--learners 1", EDITS=100, PACE=0.01).end()
    assert load_file(run.out / "model.safetensors")["3.weight"].all()
    assert torch.load(run.folder / "final.pt")["3.weight"].all()


def test_a_site_that_continues_from_its_own_copy_has_the_runs_buffers(program, site, tmp_path):
    first = site("""
model.register_buffer("level", torch.zeros(3))
optimizer = wrapped()
for step in optimizer.steps(10**6):
    if os.environ["STAGE"] == "1":
        model.level.fill_(100)
    train()
    fact(**{"stage" + os.environ["STAGE"]: model.level.min().item()})
""")
    lyon, address = Site(program, tmp_path / "lyon", (first.folder / "train.py").read_text()), "127.0.0.1:0"
    for stage in 1, 2:
        variables = {"STAGE": stage, "PACE": 0.02, "MEET": 2}
        shutil.rmtree(tmp_path / "facts/started", ignore_errors=True)
        first.launch(f"--learners 1 --listen {address}", **variables)
        if stage == 1:
            first.invite(lyon)
        lyon.launch("--learners 1 --join lyon.invite", **variables)
        first.wait_for(f"stage{stage}", 160)
        address = (first.out / "address").read_text().strip()
        first.stop(), first.end(), lyon.end()
    assert {one["stage2"] for one in first.facts("stage2")} == {100}
    assert load_file(first.out / "model.safetensors")["level"].tolist() == [100] * 3
