"""The position in the data and the token counts, whichever calls a program makes and whichever release stored them."""

import json
import shutil
from functools import partial
from pathlib import Path

import pytest
from launched import until
from readers import Incarnation, attach, one_call
from streams import Files
from toys import small_model

import diloco
from diloco._C_light import DataOrigin
from diloco._checkpoint.released import without_origin
from diloco.data import ShareLoader, begin_at, description_of, origin_of

CALLS = {
    "attach": attach,
    "resume": lambda learner, loader: loader.resume(learner),
    "own": lambda learner, loader: learner.recover(own={"data": loader}, patience_s=0.5),
    "data": one_call,
}


@pytest.fixture
def incarnation(cleanup):
    return partial(Incarnation, cleanup)


@pytest.mark.parametrize("has_other_data", [False, True])
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("order", ["load {}", "{} load"])
def test_the_runs_position_outranks_a_loaded_one_under_any_call(syncer, incarnation, order, call, has_other_data):
    calls, following = order.format(call), 20
    run, loader = syncer(), partial(ShareLoader, share=(0, 1), shuffle=False)
    for size in [50] * has_other_data + [99]:
        first = incarnation(run, "a", loader(range(size)))
        _, position, _ = first.train(3), first.loader.state_dict(), first.train(17)
        first.stop()
    known = CALLS | {"load": lambda _, loader: loader.load_state_dict(position)}
    second = incarnation(run, "a", loader(range(99)), lambda *both: [known[call](*both) for call in calls.split()])
    assert second.train(1) == [following]
    second.stop()
    third = incarnation(run, "a", loader(range(99)))
    assert third.train(1) == [following + 1]
    third.stop()
    assert incarnation(run, "a", loader(range(99), name="again")).train(1) == [0]


@pytest.mark.parametrize("call", CALLS)
def test_a_learner_whose_samples_differ_is_refused_under_any_call(syncer, incarnation, call):
    run = syncer()
    incarnation(run, "a", ShareLoader(range(1000), "lease"), CALLS[call])
    with pytest.raises(ValueError, match=r"\[refused-data\]"):
        incarnation(run, "b", ShareLoader(range(1000, 2000), "lease"), CALLS[call])


def test_a_stream_is_divided_by_sample_after_a_position_of_version_0_1():
    loader = ShareLoader(Files([3] * 4), (1, 2))
    assert [int(batch) for batch in loader] == [3, 4, 5, 9, 10, 11]
    loader.load_state_dict({"share": [1, 2], "samples": None, "epoch": 0, "position": 0})
    assert [int(batch) for batch in loader] == [1, 3, 5, 7, 9, 11]


def stored_loaders():
    """Returns those of tests/released/data-2, by learner. learner-2 had other samples then, which are now refused."""
    return {
        "learner-0": ShareLoader(Files([6] * 24), "lease", name="files"),
        "learner-1": ShareLoader(range(1000), "lease", shuffle=False),
        "learner-2": ShareLoader(range(1000), "lease", shuffle=False),
        "oslo.learner-0": ShareLoader(range(500), (1, 2), shuffle=False),
    }


def test_a_stored_record_gives_back_what_its_weights_lack(syncer, incarnation, tmp_path):
    sample = shutil.copytree(Path(__file__).parents[2] / "released/data-2", tmp_path / "sample")
    run = syncer(options=["--state-dir", str(sample / "state")], sync_every=8, num_fragments=2)
    expected = json.loads((sample / "expected.json").read_text())
    assert run.status()["counted_tokens"] == expected["counted_tokens"] != run.status()["trained"]
    for name, loader in stored_loaders().items():
        one = incarnation(run, name, loader)
        assert one.train(3) == [sample % 1000 for sample in expected["next"][name]]
        one.stop()


@pytest.mark.parametrize("version", [1, 2])
def test_a_run_that_began_from_a_checkpoint_keeps_its_origin(syncer, incarnation, tmp_path, version):
    """The stored run has read ten samples since. Its script now loads a later checkpoint."""
    state = shutil.copytree(Path(__file__).parents[2] / f"released/origin-{version}", tmp_path / "state")
    run = syncer(options=["--state-dir", str(state)], preset="auto", sync_every=8, num_fragments=2)
    begin_at(loader := ShareLoader(range(1000), "lease", shuffle=False), DataOrigin(700, 0.9))
    assert incarnation(run, "a", loader).train(2) == [310, 311]
    assert origin_of(loader) == (300, pytest.approx(1 / 3))
    assert [(one["order"], one["origin"]["samples"]) for one in run.status()["data"]] == [("shuffle=False", 300)]
    stored = description_of(loader).replace("=False'", "=False, after 300 samples and 0.333333333 of the schedule'")
    assert "schedule', 'digests'" in stored and without_origin(stored) == description_of(loader)


def test_an_honest_leap_of_the_tokens_is_merged(syncer):
    run = syncer(max_tokens=10**6)
    for name, tokens in (("a", 1), ("b", 400_000)):
        with diloco.Learner(small_model(), run.endpoint, learner_id=name) as learner:
            learner.step(tokens)
            learner.close(finish=True)
    assert run.status()["run_tokens"] == 400_001


@pytest.mark.parametrize("budget", [0, 10**9, 4 * 10**6])
def test_one_bad_token_count_costs_only_its_contribution(syncer, budget):
    run = syncer(max_tokens=budget, max_tokens_per_step=100, sync_every=4)
    with diloco.Learner(small_model(), run.endpoint) as learner:
        learner.step(10**6)
        until(lambda: (learner.step(10), learner.stats()["contributions_merged"] > 8)[1])
        learner.close(finish=True)
    assert run.status()["refused"]["tokens"] and 0 < run.status()["run_tokens"] <= 10 * learner.stats()["steps"]
