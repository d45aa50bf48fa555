"""A loop may clamp, mask or restore weights after its step. It gets no warning, and its last steps are delivered."""

import pytest
import torch
from launched import until
from torch import nn

import diloco

STEPS = 120


def clamp_always(model, first, step):
    for parameter in model.parameters():
        parameter.clamp_(-0.05, 0.05)


def clamp_a_scale_that_reaches_its_bound(model, first, step):
    model.scale.clamp_(max=1.3)


def prune_from_the_middle(model, first, step):
    if step >= STEPS // 2:
        model.head.weight[:, ::2] = 0


def prune_at_the_last_step(model, first, step):
    if step == STEPS - 1:
        model.head.weight[:, ::2] = 0


def restore_all_rows_but_one(model, first, step):
    model.embed.weight[1:] = first[1:]


def normalise_from_the_middle(model, first, step):
    if step >= STEPS // 2:
        model.embed.weight.div_(model.embed.weight.norm(dim=1, keepdim=True))


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.embed, self.head, self.scale = nn.Embedding(16, 64), nn.Linear(64, 16), nn.Parameter(torch.ones(()))

    def forward(self, tokens):
        return nn.functional.cross_entropy(self.scale * self.head(self.embed(tokens)), (tokens + 1) % 16)


@pytest.mark.parametrize(
    "edit",
    [
        clamp_always,
        clamp_a_scale_that_reaches_its_bound,
        prune_from_the_middle,
        prune_at_the_last_step,
        restore_all_rows_but_one,
        normalise_from_the_middle,
    ],
)
def test_an_edit_after_the_step_is_part_of_the_training(edit, caplog):
    models = [Model(), Model()]
    first = models[0].embed.weight.detach().clone()
    with diloco.Syncer(mode="lockstep", sync_every=4, num_fragments=2, shutdown_s=0.1) as syncer:
        optimizers = [
            diloco.DiLoCoOptimizer(
                torch.optim.AdamW(model.parameters(), lr=0.01),
                model,
                syncer.endpoint,
                learner_id=name,
                tokens=lambda: 1,
            )
            for name, model in zip("ab", models, strict=True)
        ]
        for step in range(STEPS):
            for model, optimizer in zip(models, optimizers, strict=True):
                optimizer.zero_grad()
                model(torch.randint(16, (8,))).backward()
                optimizer.step()
                with torch.no_grad():
                    edit(model, first, step)
        optimizers[1].close()
        until(lambda: [one["state"] for one in syncer.status()["learners"]].count("gone") == 1)
        optimizers[0].close(finish=True)
    assert optimizers[0].stats()["tokens_outstanding"] == 0
    assert [record.message for record in caplog.records if record.levelname == "WARNING"] == []
