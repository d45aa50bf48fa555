"""An invited site makes a mistake at a real syncer, which it reaches over loopback as through a tunnel."""

from __future__ import annotations

from itertools import islice

import pytest
import torch
from launched import until
from readers import let_replies_arrive

import diloco
from diloco._lab.testing import Keys
from diloco.data import ShareLoader

IDS = {"home": "learner-", "oslo": "oslo.learner-"}


@pytest.fixture
def server(syncer, tmp_path):
    keys = Keys(tmp_path, *IDS)
    for site, ids in IDS.items():
        keys.allow_list.write_text(keys.allow_list.read_text().replace(f" {site}", f" {ids}*"))
    return syncer(keys=keys, options=["--timeline", "now"], preset="auto", max_tokens=10**8)


@pytest.fixture
def join(server, cleanup):
    def start(site: str, model: torch.nn.Module | None = None, **given: object) -> diloco.Learner:
        options = {"learner_id": f"{IDS[site]}0", "run_id": "now", "join_timeout_s": 100}
        options |= server.keys.files(site) | given
        return cleanup.enter_context(diloco.Learner(model or torch.nn.BatchNorm1d(4), server.endpoint, **options))

    return start


def test_its_token_count_ends_only_its_own_learner(server, join):
    join("home").step(100)
    oslo = join("oslo")
    with pytest.raises(ValueError, match="has counted 1000000000 tokens for one step"):
        oslo.step(10**9)
        until(lambda: (oslo.step(0), server.status()["run_tokens"])[1] > 100)
    assert server.status()["run_tokens"] <= 100
    server.wait_line("[refused-tokens]")


def test_its_token_count_is_an_error_even_if_it_ends_its_loop(server, join):
    join("home").step(100)
    oslo = join("oslo")
    with pytest.raises(ValueError, match="has counted 1000000000 tokens for one step"):
        oslo.step(10**9)
        assert oslo.finished
        oslo.close(finish=True)


def test_its_variance_reaches_nobody_and_is_repaired(server, join):
    sound, broken = torch.nn.BatchNorm1d(4), torch.nn.BatchNorm1d(4)
    home, oslo = join("home", sound), join("oslo", broken)
    broken.running_var[2] = 1e30
    until(lambda: (home.step(), oslo.step(), sound.running_var[2] > 1 or broken.running_var[2] == 1)[-1])
    assert sound.running_var.tolist() == [1] * 4
    server.wait_line("its buffer 'running_var' has a value of magnitude 1e+30")


def test_its_abandoned_checkpoint_makes_nobody_skip_data(join, caplog):
    ours, theirs = (ShareLoader(range(1000), "lease", 4, shuffle=False) for _ in range(2))
    theirs.load_state_dict(theirs.state_dict() | {"read": [0, 900]})
    theirs.attach(join("oslo"))
    ours.attach(join("home"))
    assert max(int(batch.max()) for loader in (ours, theirs) for batch in islice(loader, 2)) < 100
    assert "far ahead of the run's" in caplog.text and theirs.state_dict()["read"][-1] < 100


def test_its_report_does_not_move_the_share_of_another_learner(join):
    def train(site, steps):
        learner, loader = join(site), ShareLoader(range(1000), (0, 2), shuffle=False)
        loader.attach(learner)
        seen = [(int(batch), learner.step(), let_replies_arrive())[0] for batch in islice(loader, steps)]
        learner.close(finish=True)
        return seen

    assert train("home", 3) == [0, 2, 4]
    last = train("oslo", 50)[-1]
    assert train("home", 1) == [6] and train("oslo", 1) == [last + 2]


def test_it_is_no_operator(server):
    with pytest.raises(ValueError, match="got that of an invited site"):
        diloco.ctl(server.endpoint, "pause", timeout_s=30, **server.keys.files("oslo"))
    assert not server.status()["paused"]
    server.wait_line("[order-refused]")


def test_its_learner_of_another_timeline_is_told_what_to_do(server, join, caplog, monkeypatch):
    old = join("oslo", run_id="before", join_timeout_s=0)
    until(lambda: (old.step(), "needs DILOCO_RUN_ID=now" in caplog.text)[1])
    server.wait_line("[other-timeline]")
    assert old.stats()["state"] == "connecting"
    monkeypatch.setenv("DILOCO_RUN_ID", "now")
    assert join("oslo", run_id=None).stats()["state"] == "training"
