"""The syncer's inner scale reaches its learners. The tests compare with the scale that it reports."""

import shutil
from pathlib import Path

import pytest
import torch
from island_task import BATCH, backward, make_model
from launched import until
from toys import small_model, train_step

import diloco
from diloco._base.display.inner_scale import inner_scale_text
from diloco._base.light import light
from diloco._launcher.shell.notices import Notices
from diloco._model.optim.scaling import NEUTRAL
from diloco.cli.status import headlines
from diloco.sim import LearnerSpec, VirtualCluster

RELEASED = Path(__file__).parents[2] / "released"


class Simulated:
    """Eight learners, which note the scale of each step."""

    def __init__(self, kind=torch.optim.AdamW, **settings):
        self.optimizers, self.moves = {}, []
        self.cluster = VirtualCluster(
            [LearnerSpec(f"l{at}", 1.0) for at in range(8)],
            model=lambda _: small_model(),
            begin=lambda at, model: self.optimizers.update({at: kind(model.parameters(), lr=1e-4, weight_decay=0)}),
            step=self._step,
            settings={"preset": "auto"} | settings,
        )

    def _step(self, at, model):
        before = model[2].bias.detach().clone()
        train_step(model, self.optimizers[at], self.cluster.steps(at))
        self.moves.append((model[2].bias.detach() - before).abs().mean().item())

    def scale_at(self, time):
        self.cluster.run_until(time)
        return self.cluster.status()["effective"]["inner_scale"]

    def lines(self):
        return [line for line in self.cluster.log_lines() if "[inner-scale]" in line]


def test_simulated_learners_apply_the_scale_from_their_first_step_on_and_it_is_said_once():
    run = Simulated()
    first = run.scale_at(0.9)
    assert first != NEUTRAL._asdict()
    run.cluster.run_until(1.0)
    assert run.moves == pytest.approx([1e-4 * first["rate"]] * 8, rel=0.01)  # Adam's first step is its rate.
    scale = run.scale_at(30.5)
    for learner in run.cluster.status()["learners"]:
        assert (learner["scalable"], learner["rate_scale"], learner["outliers"]) == (True, scale["rate"], 0)
    (line,) = run.lines()
    assert "8 learners" in line and "scale_inner=false" in line
    assert run.optimizers[0].param_groups[0]["lr"] == 1e-4 and run.cluster.check() == []


def test_the_scale_follows_the_learners_and_a_lasting_change_is_said():
    run = Simulated()
    of_eight = run.scale_at(10)
    for at in range(2, 8):
        run.cluster.kill_learner(at)
    scale = run.scale_at(650.5)  # For ten minutes they may only be restarting.
    assert scale != of_eight and run.cluster.status()["learners"][0]["outliers"] == 0
    assert "2 learners" in run.lines()[-1]


def test_the_line_counts_the_learners_that_the_scale_is_for():
    run = Simulated()
    run.cluster.run_until(1.5)
    for at in range(1, 8):
        run.cluster.kill_learner(at)
    run.cluster.run_until(60)
    assert run.lines() and all("for 8 learners" in line for line in run.lines())
    assert inner_scale_text(run.cluster.status()) in run.lines()[-1]


def test_an_unchanged_rate_is_not_called_a_multiple():
    scale = {"rate": 1, "momentum_power": 2, "variance_power": 0.5}
    text = inner_scale_text({"effective": {"inner_scale": scale}})
    assert text == "the script's learning rate, and any momentum to the power of 2"


@pytest.mark.parametrize("settings", [{"scale_inner": False}, {"preset": "finetune"}])
def test_nothing_is_scaled_without_the_setting(settings):
    run = Simulated(**settings)
    assert run.scale_at(10) == NEUTRAL._asdict() and run.lines() == []
    assert run.moves[0] == pytest.approx(1e-4, rel=0.01)


def test_an_optimizer_that_is_left_alone_is_named_once_by_each_learner(caplog):
    (run := Simulated(torch.optim.Adagrad)).scale_at(10)
    (line,) = set(lines := [line for line in caplog.messages if "[inner-scale]" in line])
    assert "step of Adagrad, which can cost half" in line and "scale_like=" in line and len(lines) == 8
    assert {(one["scalable"], one["rate_scale"]) for one in run.cluster.status()["learners"]} == {(False, 1)}


def test_the_launcher_passes_on_each_new_scale():
    lines = [f"12:00:00 diloco INFO [syncer] for {count} learners, the step [inner-scale]" for count in (8, 8, 2)]
    assert len(list(Notices().warnings("syncer", lines, 0.0))) == 2


def test_a_joined_site_states_the_scale_once_when_its_learners_train():
    run, notices, own = Simulated(), Notices(), ["l0", "l1"]
    said = []
    for seconds in 0.9, 5, 10:
        run.cluster.run_until(seconds)
        said.append(list(notices.inner_scale(run.cluster.status(), own)))
    assert [len(lines) for lines in said] == [0, 1, 0] and said[1][0].endswith("[inner-scale]")
    assert f"{run.scale_at(10.5)['rate']:g} times" in said[1][0]
    assert not list(Notices().inner_scale(run.cluster.status(), ()))


def test_other_presets_refuse_the_setting():
    with pytest.raises(ValueError, match="scale_inner is used only with preset = auto"):
        diloco.Syncer(preset="finetune", scale_inner=True)


@pytest.mark.parametrize("how", ["ddp", "fsdp"])
def test_the_ranks_of_an_island_change_their_scale_at_the_same_step(ranks, how):
    with diloco.Syncer(preset="auto", num_fragments=2, shutdown_s=0.1) as syncer:
        island = ranks("notes_its_scales", 2, how=how, syncer=syncer.endpoint)
        island.wait("stepped")
        models = [make_model() for _ in range(3)]
        others = [
            diloco.DiLoCoOptimizer(torch.optim.AdamW(one.parameters()), one, syncer.endpoint, tokens=lambda: BATCH)
            for one in models
        ]

        def all_apply_the_scale():
            for at, (model, optimizer) in enumerate(zip(models, others, strict=True)):
                optimizer.zero_grad()
                backward(model, 1000 * at + optimizer.stats()["steps"], "alone")
                optimizer.step()
            scale = syncer.status()["effective"]["inner_scale"]
            applied = [island.events("stepped")[-1]["scale"], *(one.stats()["inner_scale"] for one in others)]
            return scale != NEUTRAL._asdict() and applied == [scale] * 4

        until(all_apply_the_scale)
        assert any(line.startswith("optimizer: ") for line in headlines("", syncer.status()))
        island.tell("finish")
        first, second = island.finish()
        for optimizer in others:
            optimizer.close()
    assert first["scales"][0] == NEUTRAL._asdict()
    assert (first["scales"], first["weights"]) == (second["scales"], second["weights"])


@pytest.mark.parametrize("sample", ["c6fbc99/a", "592b424/loop"])
def test_a_released_run_is_not_scaled_until_the_setting_is_given(sample, tmp_path):
    state = shutil.copytree(RELEASED / sample / "state", tmp_path / "state")
    stored = light.stored_settings(str(state))

    def setting(**given):
        with diloco.Syncer(preset="auto", num_fragments=stored["num_fragments"], state_dir=state, **given) as syncer:
            return syncer.status()["settings"]["scale_inner"]

    assert [setting(), setting(), setting(scale_inner=True), setting()] == ["false", "false", "true", "true"]
    assert light.chosen_settings(stored, set())["scale_inner"] == "false"  # as a take-over has them
    assert "scale_inner" not in light.chosen_settings(light.stored_settings(str(state)), set())


def test_a_run_from_a_released_snapshot_is_not_scaled():
    stored = light.stored_settings(snapshot := str(RELEASED / "7e497f7/a/snapshots/kept"))
    with diloco.Syncer(
        preset=stored["preset"], num_fragments=stored["num_fragments"], from_snapshot=snapshot
    ) as syncer:
        assert (stored["preset"], syncer.status()["settings"]["scale_inner"]) == ("auto", "false")
