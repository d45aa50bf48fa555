"""The floor of the isotropic merge, the tables that it lets `auto` merge so, and runs that began without it."""

import json
import runpy
import shutil
from pathlib import Path

import pytest
import torch
from launch import run_diloco
from launched import logs
from ranks import RankOptimizer, gloo_groups, recording_groups
from safetensors.torch import load_file
from torch import nn

import diloco
from diloco._model.native import _C
from diloco.sim import LearnerSpec, VirtualCluster

RELEASED = Path(__file__).parents[2] / "released"
FLOOR, FIRST_STEP = 0.35, 0.7 * 1.6


@pytest.mark.parametrize(
    ("name", "rows", "settings", "isotropic"),
    [
        ("transformer.wte.weight", 2048, {}, True),
        ("lm_head.weight", 2048, {}, True),
        ("output.weight", 2048, {}, True),
        ("embed.weight", 256, {}, False),
        ("head.weight", 1000, {}, False),
        ("classifier.weight", 2048, {}, False),
        ("lm_head.weight", 2048, {"iso_floor": "0"}, False),
        ("lm_head.weight", 2048, {"iso_floor": "0", "merge_overrides": "other=mean"}, False),
        ("lm_head.weight", 2048, {"merge_overrides": "head=mean"}, False),
        ("lm_head.weight", 2048, {"merge_overrides": "other=mean"}, True),
    ],
    ids=str,
)
def test_only_the_tables_of_a_vocabulary_get_the_isotropic_merge(name, rows, settings, isotropic):
    assert bool(_C.iso_stacks([(name, [rows, 64], "float32", [])], {"preset": "auto"} | settings)) == isotropic


def drift_by_range(**settings):
    """The factor on a drift that all rows share. The first rows stand for frequent tokens, which also learn."""
    torch.manual_seed(0)
    model = {"wte": torch.zeros(16384, 256, requires_grad=True)}
    model |= {name: torch.zeros(1, requires_grad=True) for name in "abc"}
    drift, own = torch.randn(256).sign(), torch.logspace(-0.5, -2, 16384)[:, None] * torch.randn(16384, 256)
    settings |= {"preset": "auto", "num_fragments": 4, "downlink_dtype": "f32"}
    with diloco.Syncer(shutdown_s=0.1, **settings) as syncer, diloco.Learner(model, syncer.endpoint) as learner:
        model["wte"].data += drift + own
        learner.step(1)
        learner.close(finish=True)
    ranges = [fragment.rows["wte"] for fragment in diloco.explain(model, **settings).fragments]
    return [(model["wte"][rows] * drift).mean().item() / FIRST_STEP for rows in ranges]


def test_a_common_drift_moves_the_ranges_of_a_table_alike():
    with_floor, without = drift_by_range(), drift_by_range(iso_floor=0, merge_overrides="wte=iso")
    assert FLOOR <= min(with_floor) <= max(with_floor) <= 1.25 * min(with_floor)
    assert max(without) > 2 * min(without)


def test_a_table_with_few_used_rows_makes_no_spike_without_a_warm_up():
    def make(_):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(50257, 24), nn.Linear(24, 24))
        model.lm_head = nn.Linear(24, 50257, bias=False)
        model[0].weight = model.lm_head.weight
        return model

    def step(_, model):
        (optimizer,) = optimizers
        optimizer.zero_grad()
        losses.append(loss := nn.functional.cross_entropy(model(tokens), tokens.roll(1)))
        loss.backward()
        optimizer.step()

    def begin(_, model):
        optimizers.append(torch.optim.AdamW(model.parameters(), lr=0.02, fused=True))

    optimizers, losses, tokens = [], [], 6000 * torch.arange(8)
    VirtualCluster([LearnerSpec("a")], model=make, begin=begin, step=step, preset="auto").run_until(64)
    assert max(losses) == losses[0] and losses[-1] < 0.1


ONE_STEP = """
import torch, diloco
from torch import distributed, nn
from torch.distributed.fsdp import fully_shard

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.hidden, self.lm_head = nn.Embedding(16384, 64), nn.Linear(64, 64), nn.Linear(64, 16384)

    def forward(self, tokens):
        return nn.functional.cross_entropy(self.lm_head(self.hidden(self.embed(tokens))), tokens + 1)

def train(sharded, **options):
    torch.manual_seed(0)
    model = Model()
    first = {name: weights.clone() for name, weights in model.state_dict().items()}
    if sharded:
        fully_shard(model, mesh=distributed.init_device_mesh("cpu", (2,)))
    optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters(), 0.01), model, **options)
    model(torch.arange(0, 16000, 50)).backward()
    optimizer.add_tokens(320)
    optimizer.step()
    optimizer.close(finish=True)
    return first, model

if __name__ == "__main__":
    distributed.init_process_group("gloo")
    train(sharded=True)
    distributed.destroy_process_group()
"""


@pytest.mark.usefixtures("warm_starts")
def test_an_fsdp2_island_and_two_shards_move_split_tables_as_one_process_does(tmp_path):
    script, out = tmp_path / "train.py", tmp_path / "run"
    script.write_text(ONE_STEP)
    words = ["--learners", 1, "--ranks", 2, "--gpus", 0, "--shards", 2, "--preset", "auto", "--out", out]
    done = run_diloco("launch", *words, script)
    assert done.returncode == 0 and "(1.5 times that for embeddings and heads)" in logs(out), done.stderr + logs(out)
    with diloco.Syncer(preset="auto", shutdown_s=0.1) as syncer:
        first, model = runpy.run_path(str(script))["train"](sharded=False, syncer=syncer.endpoint)
    for name in ("embed.weight", "lm_head.weight"):
        assert sum(name in fragment.rows for fragment in diloco.explain(model, preset="auto").fragments) > 1
        alone = model.state_dict()[name]
        assert (load_file(out / "model.safetensors")[name] - alone).norm() < 0.01 * (alone - first[name]).norm()


def floor_of(**options):
    with diloco.Syncer(preset="auto", shutdown_s=0.1, **options) as syncer:
        return float(syncer.status()["settings"]["iso_floor"])


def test_a_released_run_has_no_floor_until_it_is_given_one(tmp_path):
    run = shutil.copytree(RELEASED / "7e497f7" / "a", tmp_path / "a")
    fragments = json.loads((run / "state/manifest.json").read_text())["manifest"]["settings"]["num_fragments"]
    stored = {"state_dir": run / "state", "num_fragments": fragments}
    assert floor_of(from_snapshot=run / "snapshots/kept", num_fragments=fragments) == 0
    assert [floor_of(**stored | given) for given in ({}, {}, {"iso_floor": 0.25}, {})] == [0, 0, 0.25, 0.25]
    assert floor_of(state_dir=tmp_path / "new") == FLOOR


@pytest.mark.parametrize("on_device", [False, True], ids=["host", "device"])
def test_without_a_syncer_a_checkpoint_keeps_its_floor(on_device):
    def trained(state=None, **settings):
        torch.manual_seed(0)
        model = {"wte": nn.Parameter(torch.zeros(1024, 16))}
        (groups,) = recording_groups(1) if on_device else gloo_groups(1)
        settings |= {"preset": "auto", "sync_every": 4, "wire_dtype": "f32", "on_device": on_device}
        optimizer = RankOptimizer(torch.optim.SGD(model.values(), lr=1), model, groups, **settings)
        if state:
            optimizer.load_state_dict(state)
        for _ in range(6):
            model["wte"].grad = torch.randn(1024, 16)
            optimizer.add_tokens(1)
            optimizer.step()
        state = optimizer.state_dict()
        optimizer.close()
        return state, model["wte"]

    for floor, other in ((0, FLOOR), (FLOOR, 0)):
        state, _ = trained(iso_floor=floor)
        assert ("iso_floor" in state["diloco"]["collective"]) == (floor > 0)  # released checkpoints lack it
        kept, same, changed = (trained(state, **given)[1] for given in ({}, {"iso_floor": floor}, {"iso_floor": other}))
        assert kept.equal(same) and not kept.equal(changed)


def test_the_log_of_a_pretrain_run_with_another_merge_is_accepted_by_replay():
    cluster = VirtualCluster([LearnerSpec("a")], layout={"w": (16, 16)}, preset="auto", merge="mean")
    cluster.run_until(1)
    start = cluster.records()[0]
    assert json.loads(start)["settings"]["iso_gain"] == "3"
    _C.Replay("", 1).take(start, False)


@pytest.mark.parametrize("unused", [{"iso_gain": 3}, {"iso_floor": FLOOR}], ids=str)
def test_a_given_setting_that_nothing_reads_is_refused_also_at_the_presets_value(unused):
    with pytest.raises(ValueError, match="is used only with merge = iso"):
        diloco.Syncer(preset="auto", merge="mean", **unused)
