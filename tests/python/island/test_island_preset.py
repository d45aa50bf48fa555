"""Islands of FSDP2 ranks take part in the preset's lookahead and in its shared last step."""

import torch
from island_preset import warmed_up
from island_task import BATCH, backward, batch, make_model
from launched import events

import diloco


def final_weights(island):
    island.tell("finish")
    return {name: torch.tensor(values) for name, values in island.finish()[0]["weights"].items()}


def loss_of(weights):
    (model := make_model()).load_state_dict(weights)
    inputs, targets = map(torch.cat, zip(*map(batch, range(-100, 0)), strict=True))
    return torch.nn.functional.mse_loss(model(inputs), targets).item()


def test_an_island_among_eight_learners_has_an_outer_momentum_and_ends_with_the_global_weights(ranks, tmp_path):
    log, models, step = tmp_path / "events.jsonl", [make_model() for _ in range(7)], 0

    def with_the_island():
        later = [merge for merge in events(tmp_path, "merge") if merge.get("outer_momentum", 0.6) > 0.1]
        return sum(any(member["learner"] == "island" for member in merge["members"]) for merge in later)

    # With this radius, the rate counts as one of pretraining for so narrow a model.
    with diloco.Syncer(preset="auto", trust_radius=0.02, num_fragments=2, event_log=log, shutdown_s=0.1) as syncer:
        optimizers = [
            diloco.DiLoCoOptimizer(
                torch.optim.AdamW(model.parameters()), model, syncer.endpoint, learner_id=f"l{at}", tokens=lambda: BATCH
            )
            for at, model in enumerate(models)
        ]
        island = ranks("trains_until_told_to_finish", 2, syncer=syncer.endpoint, steps=-1, data=7, learner_id="island")
        while with_the_island() < 20:
            assert step < 2000
            island.wait("stepped", where=lambda event, step=step: event["step"] > step)
            for at, (model, optimizer) in enumerate(zip(models, optimizers, strict=True)):
                optimizer.param_groups[0]["lr"] = warmed_up(step)
                optimizer.zero_grad()
                backward(model, 1000 * at + step, "alone")
                optimizer.step()
            step += 1
        for optimizer in optimizers:
            optimizer.close()
        weights = final_weights(island)
        torch.testing.assert_close(weights, syncer.weights(), rtol=0, atol=0)
    assert loss_of(weights) < 0.5 * loss_of(make_model().state_dict())


def test_islands_that_finish_one_after_the_other_share_the_last_outer_step(ranks, tmp_path):
    log = tmp_path / "events.jsonl"
    with diloco.Syncer(preset="auto", num_fragments=1, sync_every=200, event_log=log, shutdown_s=0.1) as syncer:
        islands = [
            ranks("trains_until_told_to_finish", 2, syncer=syncer.endpoint, steps=30, data=at, learner_id=f"i{at}")
            for at in range(2)
        ]
        for island in islands:
            island.wait("stepped", where=lambda event: event["step"] == 30)
        _, last = map(final_weights, islands)
        torch.testing.assert_close(last, syncer.weights(), rtol=0, atol=0)
    assert [(len(merge["members"]), merge["share"]) for merge in events(tmp_path, "merge")] == [(1, 0.5)] * 2
