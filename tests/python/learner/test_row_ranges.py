"""Large tensors travel in row ranges: fragments are even, and everything that sees whole tensors still does."""

from __future__ import annotations

import json
import time
from functools import partial

import pytest
import torch
from ranks import RankOptimizer, gloo_groups, on_all, recording_groups
from recovering import assert_equal, meanwhile
from safetensors.torch import load_file
from torch import nn
from toys import LOCKSTEP

import diloco
from diloco._model.native import _C
from diloco.cli.export import run_export
from diloco.cli.replay import run_replay as replay
from diloco.sim import LearnerSpec, VirtualCluster

# With these a lone learner's work arrives unchanged in the global weights.
PLAIN = {
    "preset": "none",
    "sync_every": 4,
    "num_fragments": 3,
    "outer_optimizer": "sgd",
    "outer_lr": 1,
    "wire_dtype": "f32",
}
PLAIN |= {"max_carry_steps": 10**6}
# Under RDA a matrix of 2^20 elements stays whole, as every tensor did in 521c019.
KEEPS_WHOLE = {"merge_overrides": "embed=rda"}


def transformer(vocabulary, width, layers, block, head):
    shapes = {"embed_tokens.weight": (vocabulary, width)} | ({"lm_head.weight": (vocabulary, width)} if head else {})
    for layer in range(layers):
        shapes |= {f"layers.{layer}.{name}.weight": shape for name, shape in (block | {"norm": (width,)}).items()}
    return {name: torch.empty(shape, device="meta", requires_grad=True) for name, shape in shapes.items()}


def attention(width, keys):
    return {"q": (width, width), "k": (keys, width), "v": (keys, width), "o": (width, width)}


def llama(width, keys, inner, layers, head):
    mlp = {"gate_proj": (inner, width), "up_proj": (inner, width), "down_proj": (width, inner)}
    return transformer(128256, width, layers, attention(width, keys) | mlp, head)


def mixtral(layers):
    experts = {"router": (8, 4096), "experts.up": (8, 28672, 4096), "experts.down": (8, 4096, 14336)}
    return transformer(32000, 4096, layers, attention(4096, 1024) | experts, head=True)


GPT2_BLOCK = {"c_attn": (768, 2304), "attn.c_proj": (768, 768), "c_fc": (768, 3072), "mlp.c_proj": (3072, 768)}
MODELS = {
    "gpt2": partial(transformer, 50257, 768, 12, GPT2_BLOCK, head=False),
    "llama-3.2-1b": partial(llama, 2048, 512, 8192, 16, head=False),
    "llama-3-8b": partial(llama, 4096, 1024, 14336, 32, head=True),
    "mixtral": partial(mixtral, 32),
    "mixtral-of-4-layers": partial(mixtral, 4),
}


def peak_over_mean(sizes):
    return max(sizes) * len(sizes) / sum(sizes)


@pytest.mark.parametrize("settings", [{}, {"preset": "auto"}, {"num_fragments": 32}], ids=str)
@pytest.mark.parametrize("name", MODELS)
def test_known_models_get_even_fragments_and_keep_their_hidden_matrices_whole(name, settings, record_property):
    model = MODELS[name]()
    plan = diloco.explain(model, **settings)
    record_property("largest over mean", peak := peak_over_mean([fragment.numel for fragment in plan.fragments]))
    assert peak <= 1.25
    for split in {name for fragment in plan.fragments for name in fragment.rows}:
        assert "layers" not in split or model[split].dim() == 3
        rows = [row for fragment in plan.fragments for row in fragment.rows.get(split, ())]
        assert rows == list(range(len(model[split])))


def test_the_table_of_llama_adds_at_most_three_tenths_to_the_operations_of_a_sync():
    specs = [(name, list(tensor.shape), "float32", []) for name, tensor in MODELS["llama-3.2-1b"]().items()]
    work, averaged = (sum(one[2] for one in _C.fragment_loads(specs, more)) for more in ({}, {"iso_floor": "0"}))
    assert averaged < work <= 1.3 * averaged


def test_explain_says_what_is_split_and_where_the_merge_changes():
    assert "embed_tokens.weight[0:" in (text := str(diloco.explain(MODELS["gpt2"](), preset="none")))
    assert "split into row ranges: embed_tokens.weight" in text and "range by range" not in text
    with torch.device("meta"):
        text = str(diloco.explain(nn.Linear(2048, 2048), preset="none"))
    assert "which is not the merge of the whole tensor: weight" in text


def test_a_sparse_embedding_is_spread_over_the_period_and_unused_rows_keep_their_bits(cleanup):
    def make():
        torch.manual_seed(0)
        layers = nn.ModuleList(nn.Linear(32, 128, bias=False) for _ in range(24))
        return nn.ModuleDict({"embed": nn.Embedding(32768, 32, sparse=True), "layers": layers})

    live = cleanup.enter_context(diloco.Syncer(preset="none", shutdown_s=0.1))
    words = {"a": torch.arange(100), "b": torch.arange(20000, 20100)}
    models, optimizers = {name: make() for name in words}, {}
    for name, model in models.items():
        inner = [torch.optim.SparseAdam(model.embed.parameters()), torch.optim.AdamW(model.layers.parameters())]
        optimizers[name] = diloco.DiLoCoOptimizer(inner, model, live.endpoint, learner_id=name, tokens=lambda: 64)
    for _ in range(50):
        for name, model in models.items():
            hidden = model.embed(words[name])
            optimizers[name].zero_grad()
            sum(layer(hidden).pow(2).mean() for layer in model.layers).backward()
            optimizers[name].step()
    for optimizer in optimizers.values():
        optimizer.close(finish=True)
    moved = (live.weights()["embed.weight"] != make().embed.weight).any(1)
    assert_equal(moved.nonzero().flatten(), torch.cat(list(words.values())))
    sizes = [fragment["numel"] for fragment in live.status()["fragments"]]
    assert len(sizes) == 24 and peak_over_mean(sizes) <= 1.25


def whole_numbers(kind="f32"):
    """Sums of these are exact. No row begins at a multiple of 16 bytes but every fourth."""
    embed = torch.randint(-8, 8, (1031, 1023), generator=torch.Generator().manual_seed(0)).float()
    embed = {"f32": embed, "bf16": embed.bfloat16(), "transposed": embed.T.contiguous().T}[kind]
    tensors = {"embed": nn.Parameter(embed), "a": nn.Parameter(torch.zeros(300)), "b": nn.Parameter(torch.zeros(7))}
    return tensors | {"head": tensors["embed"]}


def values(model):
    return {name: tensor.detach().float().clone() for name, tensor in model.items()}


def direction(tensor, seed=0):
    return torch.randint(-1, 2, tensor.shape, generator=torch.Generator().manual_seed(seed)).float()


class Walker:
    """A learner whose every step adds the same whole numbers."""

    def __init__(self, live, model, name="a", seed=0):
        self.model, self.start, self.steps = model, values(model), 0
        self.directions = {tensor: direction(tensor, seed) for tensor in model.values()}
        self.learner = diloco.Learner(model, live.endpoint, learner_id=name, join_timeout_s=60)

    @torch.no_grad()
    def step(self):
        for tensor, step in self.directions.items():
            tensor += step
        self.steps += 1
        self.learner.step(1)

    def step_until(self, done):
        while not done():
            self.step()
            time.sleep(0.005)  # the pace of a step

    def step_until_merged(self):
        goal = self.learner.stats()["contributions_merged"] + 6
        self.step_until(lambda: self.learner.stats()["contributions_merged"] >= goal)

    def expected(self):
        return {name: start + self.steps * self.directions[self.model[name]] for name, start in self.start.items()}


def plan_of(live):
    return live.wait_for("plan", start=0)["fragments"]


def is_split(live):
    return any("rows" in fragment for fragment in plan_of(live))


@pytest.mark.parametrize("kind", ["f32", "bf16", "transposed"])
def test_averaging_row_ranges_of_a_tied_tensor_is_averaging_the_tensor(kind):
    with diloco.Syncer(**LOCKSTEP | PLAIN | {"adopt": "rebase", "shutdown_s": 0.1}) as live:
        walkers = [Walker(live, whole_numbers(kind), name, seed) for seed, name in enumerate("ab")]

        def walk(index):
            for _ in range(12):
                walkers[index].step()
            walkers[index].learner.close(finish=True)

        on_all(2, walk)
        weights = {name: tensor.float() for name, tensor in live.weights().items()}
        assert peak_over_mean([fragment["numel"] for fragment in live.status()["fragments"]]) < 1.01
    a, b = (walker.expected() for walker in walkers)
    assert_equal(weights, {name: (a[name] + b[name]) / 2 for name in a})
    for walker in walkers:
        assert_equal(values(walker.model), weights)
        assert walker.model["embed"].is_contiguous() == (kind != "transposed")


def test_export_state_directory_and_replay_give_whole_tensors(syncer, tmp_path):
    log, capture, state = tmp_path / "events.jsonl", tmp_path / "capture", tmp_path / "state"
    live = syncer(options=["--state-dir", str(state), "--capture", str(capture)], event_log=log, **PLAIN)
    walker = Walker(live, whole_numbers())
    walker.step_until_merged()
    walker.learner.close(finish=True)
    assert is_split(live)
    assert run_export(live.endpoint, tmp_path / "live.safetensors", 30.0, None, None) == 0
    assert live.stop() == 0
    assert json.loads((state / "manifest.json").read_text())["format"] == 2
    assert run_export(str(state), tmp_path / "stored.safetensors", 1.0, None, None) == 0
    assert replay([log], capture, 1, None, None, None, tmp_path / "replayed.safetensors") == 0
    for source in ("live", "stored", "replayed"):
        assert_equal(load_file(tmp_path / f"{source}.safetensors")["embed"], walker.expected()["embed"])
    with diloco.Learner(whole_numbers(), live.restart().endpoint, learner_id="b", join_timeout_s=60) as later:
        assert_equal(later.anchor_state_dict(), walker.expected())


@pytest.mark.parametrize("split", [True, False], ids=["split", "whole"])
def test_a_run_keeps_its_plan_over_restarts_with_and_without_state(syncer, cleanup, tmp_path, split):
    """The later syncers have merge rules under which they would make the other plan."""
    first, later = ({}, KEEPS_WHOLE) if split else (KEEPS_WHOLE, {"merge_overrides": "embed=mean"})
    live = syncer(options=["--state-dir", str(tmp_path), "--durability", "merge"], shutdown_s=0.5, **PLAIN | first)
    walker = Walker(live, whole_numbers())
    cleanup.callback(walker.learner.close, 0.5)
    walker.step_until_merged()
    plan = plan_of(live)
    assert is_split(live) == split
    for changes in (later, {"options": []}):
        live.stop()
        assert json.loads((tmp_path / "manifest.json").read_text())["format"] == (2 if split else 1)
        live = cleanup.enter_context(live.restart(**changes))
        walker.step_until(lambda live=live: any(event["event"] == "merge" for event in list(live.events)))
        assert plan_of(live) == plan


def test_a_split_run_grows_and_finds_both_stages_at_a_syncer_without_state(syncer, cleanup):
    live = syncer(**PLAIN)
    added = [{"adapter": nn.Parameter(torch.ones(5))} for _ in range(2)]
    walkers = [Walker(live, dict(order(whole_numbers().items())), name) for name, order in (("a", list), ("b", sorted))]

    def walk_until_the_addition_is_merged():
        while not any(event["event"] == "merge" and event["fragment"] == 3 for event in list(live.events)):
            for walker in walkers:
                walker.step()
            time.sleep(0.005)  # the pace of a step
        return [event["fragments"] for event in list(live.events) if event["event"] == "plan"][-1]

    for walker, more in zip(walkers, added, strict=True):
        cleanup.callback(walker.learner.close, 0.5)
        walker.learner.add_parameters(more)
    plan = walk_until_the_addition_is_merged()
    assert "rows" in plan[0] and plan[3]["tensors"] == ["adapter"]
    live.kill()
    live = cleanup.enter_context(live.restart(**KEEPS_WHOLE))
    assert walk_until_the_addition_is_merged() == plan


def test_a_snapshot_keeps_the_unmerged_work_of_every_range(syncer, cleanup, tmp_path):
    def start(live):
        model = whole_numbers()
        inner = torch.optim.SGD([model[name] for name in ("embed", "a", "b")], lr=1)
        optimizer = diloco.DiLoCoOptimizer(inner, model, live.endpoint, learner_id="a", tokens=lambda: 1)
        cleanup.callback(optimizer.close, 0.5)
        return model, optimizer

    live = syncer(**PLAIN)
    model, optimizer = start(live)
    optimizer.recover()
    for tensor in model.values():
        tensor.grad = direction(tensor)

    def step():
        optimizer.step()
        time.sleep(0.005)  # the pace of a step

    while optimizer.stats()["contributions_merged"] < 6:
        step()
    meanwhile(lambda: diloco.snapshot(live.endpoint, tmp_path / "s"), step)
    assert is_split(live)
    model, optimizer = start(syncer(options=["--from-snapshot", str(tmp_path / "s")], **PLAIN))
    steps = optimizer.recover(snapshot=tmp_path / "s").step
    assert_equal(values(model), {name: one - steps * direction(one) for name, one in values(whole_numbers()).items()})


@pytest.mark.parametrize("dimensions", [(0, 1), (1, 0)], ids=["rows then columns", "columns then rows"])
def test_islands_hold_parts_of_the_ranges_and_begin_from_a_snapshot_in_another_shape(
    syncer, ranks, tmp_path, dimensions
):
    old = syncer(**PLAIN)
    job = ranks("walking", 2, syncer=old.endpoint, dimension=dimensions[0])
    old.wait_merges("a", 6, start=0)
    assert is_split(old)
    assert diloco.snapshot(old.endpoint, tmp_path / "s")["missing"] == {}
    job.end()
    new = syncer(options=["--from-snapshot", str(tmp_path / "s")], **PLAIN)
    job = ranks("walking", 2, syncer=new.endpoint, dimension=dimensions[1], snapshot=str(tmp_path / "s"), steps=8)
    for report in job.finish():
        assert report["recovered"] > 0 and report["wrong"] == {"recovered": 0, "trained": 0, "global": 0}


@pytest.mark.parametrize("on_device", [False, True], ids=["host", "device"])
@pytest.mark.parametrize("split", [True, False], ids=["split", "whole"])
def test_without_a_syncer_ranges_are_merged_and_a_checkpoint_keeps_its_plan(split, on_device):
    saved_with, loaded_with = ({}, KEEPS_WHOLE) if split else (KEEPS_WHOLE, {})
    settings = {key: value for key, value in PLAIN.items() if key != "max_carry_steps"} | {"overlap_steps": 1}

    def start(model, **more):
        for tensor in model.values():
            tensor.grad = direction(tensor)
        inner = torch.optim.SGD([model[name] for name in ("embed", "a", "b")], lr=1)
        (groups,) = recording_groups(1) if on_device else gloo_groups(1)
        return model, RankOptimizer(inner, model, groups, on_device=on_device, **settings | more)

    def train(optimizer, steps):
        for _ in range(steps):
            optimizer.add_tokens(1)
            optimizer.step()
        return optimizer.state_dict()

    model, optimizer = start(whole_numbers("transposed"), **saved_with)
    saved = train(optimizer, 7)
    optimizer.close()
    plan = saved["diloco"]["collective"]["plan"]
    assert (["embed"] not in plan) == split
    model, optimizer = start(model, **loaded_with)
    optimizer.load_state_dict(saved)
    assert train(optimizer, 6)["diloco"]["collective"]["plan"] == plan
    optimizer.close()
    assert_equal(values(model), {name: one - 13 * direction(one) for name, one in values(whole_numbers()).items()})


def test_the_invariants_of_the_virtual_cluster_hold_with_row_ranges():
    layout = {"embed.weight": (1024, 1024), "h.0.weight": (8, 8), "h.1.weight": (8, 8)}
    learners = [LearnerSpec("a", step_s=1.0), LearnerSpec("b", step_s=1.3)]
    cluster = VirtualCluster(learners, preset="none", layout=layout, sync_every=4, num_fragments=3)
    cluster.run_until(12)
    assert peak_over_mean([numel for _, numel in cluster.fragments()]) < 1.01
    assert len(cluster.merges()) >= 6 and cluster.check() == []
    assert cluster.global_parameters()["embed.weight"].shape == (1024, 1024)
