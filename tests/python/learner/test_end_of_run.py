"""The token budget, the schedule that follows it, and the model that a run ends with."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import safetensors.torch
import torch
from island_task import BATCH
from launched import until
from raw_learner import RawLearner, layout_of
from torch import nn
from toys import LOCKSTEP, QUICK, small_model, train_step

import diloco
from diloco._base.display.status import headline, progress_of
from diloco.cli.export import run_export


def counter(syncer, name, **options):
    """Every step adds 1 to every weight, so the weights say how many steps are in them."""
    model = nn.ParameterDict({f"w{i}": torch.zeros(4, 4) for i in range(6)})
    for p in model.parameters():
        p.grad = -torch.ones_like(p)
    inner = torch.optim.SGD(model.parameters(), lr=1)
    return model, diloco.DiLoCoOptimizer(inner, model, syncer, learner_id=name, **{"tokens": lambda: 1} | options)


def values(weights):
    return {value for tensor in weights.values() for value in tensor.flatten().tolist()}


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname in ("WARNING", "ERROR")]


def exported(source, folder):
    assert run_export(str(source), folder / "model.safetensors", 5.0) == 0
    return safetensors.torch.load_file(folder / "model.safetensors")


@pytest.mark.parametrize("quorum", [1, 2])
def test_after_finishing_the_model_and_the_syncer_have_every_step(quorum, caplog):
    with diloco.Syncer(preset="none", min_quorum=quorum, wire_dtype="f32", sync_every=1000, num_fragments=1) as syncer:
        (first, a), (last, b) = counter(syncer.endpoint, "a"), counter(syncer.endpoint, "b")
        for _ in range(50):
            a.step()
            b.step()
        # The syncer waits only for learners of whose steps it has heard.
        until(lambda: all(row["step"] for row in syncer.status()["learners"]))
        with ThreadPoolExecutor(1) as pool:  # finishing belongs to the thread that made the last step
            other = pool.submit(lambda: (a.step(), a.close(finish=True)))
            b.step()
            b.close(finish=True)
            other.result()
        for model, opt in ((first, a), (last, b)):
            assert values(model.state_dict()) == values(opt.learner.anchor_state_dict()) == {51.0}
        assert values(syncer.weights()) == {51.0}

        model, again = counter(syncer.endpoint, "b")  # alone; a has done its part of the quorum
        for _ in range(200):
            again.step()
        again.close(finish=True)
        assert values(model.state_dict()) == values(syncer.weights()) == {251.0}
    assert not warnings(caplog)


def test_work_that_cannot_be_merged_is_named_and_stays_in_the_model(caplog):
    with diloco.Syncer(preset="none", min_quorum=2) as syncer:
        model, opt = counter(syncer.endpoint, "a")
        for _ in range(30):
            opt.step()
        opt.close(finish=True)
    (said,) = warnings(caplog)
    assert "last 30 tokens are delivered, but have not returned merged: fewer than min_quorum = 2" in said
    assert "[weights-not-final]" in said
    assert values(model.state_dict()) == {30.0}


@pytest.mark.parametrize(
    "settings", [{}, {"preset": "auto"}, {"wire_dtype": "int4", "downlink_dtype": "int4"}], ids=str
)
def test_at_the_end_of_the_budget_islands_and_single_processes_hold_the_exported_model(ranks, tmp_path, settings):
    budget, log, capture = 150 * BATCH, tmp_path / "events.jsonl", tmp_path / "capture"
    with diloco.Syncer(
        max_tokens=budget, state_dir=tmp_path / "state", event_log=log, capture=capture, **settings
    ) as syncer:
        jobs = [
            ranks("to_the_end", size, how=how, syncer=syncer.endpoint, learner_id=how, step_s=step_s)
            for how, size, step_s in (("alone", 1, 0.01), ("ddp", 2, 0.03), ("fsdp", 2, 0.0))
        ]
        for job in jobs:
            job.every("joined")
        until(lambda: all(row["step"] for row in syncer.status()["learners"]))
        for job in jobs:
            job.tell("go")
        islands = [job.finish() for job in jobs]
        final, status = exported(syncer.endpoint, tmp_path), syncer.status()
    torch.testing.assert_close(exported(tmp_path / "state", tmp_path), final, rtol=0, atol=0)
    for reports in islands:
        for report in reports:
            assert report["weights"] == {name: tensor.tolist() for name, tensor in final.items()}
            assert report["progress"] == reports[0]["progress"] == sorted(report["progress"])
            assert report["progress"][-1] == 1.0
            assert report["stats"]["run_tokens"] == status["run_tokens"]
    assert max(len(set(reports[0]["progress"])) for reports in islands) > 3  # the slowest may make only a few steps
    assert status["ended"] and status["ledger"]["merged"] == status["ledger"]["processed"]
    assert status["run_tokens"] == sum(reports[0]["stats"]["tokens"] for reports in islands) >= budget
    assert not [warning for job in jobs for warning in job.events("warning")]

    replay = diloco._C.Replay(str(capture), 1)
    assert {replay.take(line, False)[0] for line in log.read_text().splitlines()} == {"nothing", "same"}


def test_a_run_that_is_started_again_goes_on_where_its_budget_was(tmp_path):
    settings = {"preset": "none", "max_tokens": 100, "state_dir": tmp_path, "wire_dtype": "f32"}
    with diloco.Syncer(**settings) as syncer:
        _, opt = counter(syncer.endpoint, "a")
        for _ in range(60):
            opt.step()
        opt.close(finish=True)
    with diloco.Syncer(**settings) as syncer:
        model, opt = counter(syncer.endpoint, "b")
        assert opt.progress == 0.6
        assert headline(progress_of(syncer.status()), []).startswith("60 of 100 steps (60.0%)")
        while not opt.finished:
            opt.step()
        opt.close(finish=True)
        assert (opt.stats()["steps"], opt.stats()["run_tokens"], opt.progress) == (40, 100, 1.0)
        assert values(model.state_dict()) == {100.0}

        model, late = counter(syncer.endpoint, "late")
        assert late.finished
        late.close(finish=True)
        assert values(model.state_dict()) == values(syncer.weights()) == {100.0}


def test_the_schedule_follows_the_budget_and_a_late_learner_joins_it():
    with diloco.Syncer(preset="none", max_tokens=100) as syncer:
        _, opt = counter(syncer.endpoint, "a")
        scheduler = diloco.ProgressLR(opt, warmup=0.1, decay="linear", final=0.2, decay_from=0.6)
        rates = []
        for _ in range(80):
            rates.append(opt.param_groups[0]["lr"])
            opt.step()
            scheduler.step()
        assert [rates[i] for i in (0, 5, 10, 60, 70)] == pytest.approx([0.0, 0.5, 1.0, 1.0, 0.8])
        opt.close(finish=True)

        _, late = counter(syncer.endpoint, "late")
        cosine = diloco.ProgressLR(late, warmup=0.6, final=0.0)
        assert cosine.get_last_lr() == pytest.approx([0.5])
        cosine.load_state_dict(scheduler.state_dict() | {"base_lrs": [4.0]})
        assert late.param_groups[0]["lr"] == pytest.approx(2.0)
        assert cosine.factor(1.0) == 0.0
        late.close()


class Container(torch.optim.Optimizer):
    """Like torchtitan's, it has no learning rate of its own."""

    def __init__(self, model, rates):
        super().__init__(model.parameters(), {})
        self.optimizers = [torch.optim.SGD([one], lr) for one, lr in zip(model.parameters(), rates, strict=False)]

    def step(self):
        for optimizer in self.optimizers:
            optimizer.step()


@pytest.mark.filterwarnings("error")
def test_the_schedule_reaches_the_optimizers_in_a_container():
    model = torch.nn.Linear(2, 2)
    with (
        diloco.Syncer(preset="none", max_tokens=100) as syncer,
        diloco.DiLoCoOptimizer(Container(model, [1.0, 2.0]), model, syncer.endpoint, tokens=lambda: 25) as opt,
    ):
        scheduler = diloco.ProgressLR(opt, warmup=0, decay="linear", final=0)
        opt.step()
        scheduler.step()
        assert [one.param_groups[0]["lr"] for one in opt.inner.optimizers] == [0.75, 1.5]
        with pytest.raises(ValueError, match="Container has none"):
            diloco.ProgressLR(Container(model, []), learner=opt.learner)


def test_the_schedule_is_refused_without_a_budget_and_waits_for_a_syncer(nobody, caplog):
    with diloco.Syncer(preset="none") as syncer, counter(syncer.endpoint, "a")[1] as opt:
        assert (opt.progress, opt.finished) == (0.0, False)
        with pytest.raises(ValueError, match="this run has none; start the syncer with --max-tokens"):
            diloco.ProgressLR(opt)
        with pytest.raises(TypeError, match="expected a DiLoCoOptimizer, got SGD"):
            diloco.ProgressLR(opt.inner)
        for wrong in ({"warmup": 100}, {"warmup": float("nan")}, {"final": -1}, {"decay": "cos"}, {"decay_from": 0}):
            with pytest.raises(ValueError, match=next(iter(wrong))):
                diloco.ProgressLR(opt, **wrong)
    with counter(nobody, "b")[1] as opt:
        diloco.ProgressLR(opt)
        assert any("the budget is not known before the syncer has been reached" in text for text in warnings(caplog))
        assert "[no-budget]" in caplog.text
    with counter(nobody, "c", max_tokens=4)[1] as opt:
        opt.step()
        assert opt.progress == 0.25


def test_in_lockstep_a_learner_without_tokens_holds_nobody_up():
    def train(opt):
        for _ in range(12):
            opt.step()
        return opt.stats()["contributions_merged"]

    with diloco.Syncer(**LOCKSTEP) as syncer, ThreadPoolExecutor(2) as pool:
        (_, busy), (model, idle) = counter(syncer.endpoint, "busy"), counter(syncer.endpoint, "idle", tokens=lambda: 0)
        with busy, idle:
            assert list(pool.map(train, (busy, idle), timeout=30)) == [3, 0]
        assert values(model.state_dict()) == values(syncer.weights()) == {12.0}


@pytest.mark.parametrize("arrived", [0, 1])
def test_a_wrong_model_whose_weights_never_all_came_locks_nobody_out(tmp_path, arrived):
    with diloco.Syncer(**QUICK, state_dir=tmp_path) as syncer:
        with RawLearner(syncer.endpoint, layout_of(nn.Linear(4, 4)), "wrong") as wrong:
            for pull in [wrong.control.expect("pull") for _ in range(wrong.fragments)][:arrived]:
                fragment = pull.body()["fragment"]
                size = 4 * wrong.welcome["plan"][fragment]["numel"]
                wrong.versions[fragment] = (0, 0)
                wrong.begin(wrong.begin_body(pull, kind=1), size)
                wrong.chunk(bytes(size))
                wrong.image()
        while syncer.status()["learners"][0]["state"] != "gone":
            time.sleep(0.01)
        model = small_model()
        opt = diloco.DiLoCoOptimizer(
            torch.optim.SGD(model.parameters(), lr=0.1), model, syncer.endpoint, tokens=lambda: 1
        )
        train_step(model, opt, 0)
        opt.close(finish=True)
        with pytest.raises(ValueError, match="every learner of a run trains the same model"):
            diloco.Learner(nn.Linear(4, 4), syncer.endpoint)
    torch.testing.assert_close(exported(tmp_path, tmp_path), dict(model.state_dict()), rtol=0, atol=0)


def test_a_learner_that_ignores_the_budget_is_told_that_it_has_missed_the_end(syncer, caplog):
    running = syncer(max_tokens=10, sync_every=1000, num_fragments=1)
    (_, punctual), (_, late) = counter(running.endpoint, "punctual"), counter(running.endpoint, "late")
    punctual.step()
    for _ in range(30):
        late.step()
    until(lambda: running.status()["run_tokens"] == 31)
    punctual.close(flush_s=2, finish=True)
    assert "'late'" in running.wait_line("[finished-late]")
    late.close(finish=True)
    assert "[over-budget]" in caplog.text and "[run-ended-first]" in caplog.text


def test_a_drained_learner_says_why_it_leaves(syncer, caplog):
    _, opt = counter(address := syncer().endpoint, "a")
    diloco.ctl(address, "drain", "a", timeout_s=30)
    with pytest.raises(diloco.Drained):
        until(opt.step)
    assert "[left-on-request]" in caplog.text
