"""The attribute `code` of a failed request and of a refused learner."""

import pytest
import torch
from raw_learner import RawLearner, hello_body, layout_of
from zmtp import RawPeer, pack

import diloco
from diloco._lab.testing import Keys


@pytest.mark.parametrize(
    "ask", [diloco.status, lambda at, **keys: diloco.ctl(at, "pause", **keys)], ids=["status", "ctl"]
)
def test_a_failed_request_tells_why(ask, syncer, nobody, tmp_path_factory):
    def code(address, **keys):
        with pytest.raises(ConnectionError) as caught:
            ask(address, **keys)
        return caught.value.code

    ours, theirs = (Keys(tmp_path_factory.mktemp("keys")) for _ in range(2))
    guarded, uninvited = syncer(keys=ours).endpoint, ours.files() | {"key_file": theirs.files()["key_file"]}
    assert code(nobody) == "no-answer"
    assert code(guarded) == code(guarded, **uninvited) == code(f"{nobody},{guarded}", **uninvited) == "key-not-admitted"
    assert code(guarded, **theirs.files()) == code(syncer().endpoint, **ours.files()) == "other-run"


def test_a_refused_learner_and_its_syncer_give_the_same_code(syncer):
    running = syncer(run_id="ours")
    with pytest.raises(ValueError, match=r"\[refused-run-id\]$") as caught:
        diloco.Learner(torch.nn.Linear(2, 2), running.endpoint, run_id="theirs")
    assert caught.value.code == "refused-run-id"
    running.wait_line("[refused-run-id]")


def test_a_learner_that_does_not_fit_the_run_is_told_in_what(syncer):
    def code(running, **settings):
        with pytest.raises(ValueError, match="refused") as caught:
            diloco.Learner(torch.nn.Linear(64, 64), running.endpoint, join_timeout_s=100, **settings)
        return caught.value.code

    assert code(syncer(sync_every=24), sync_every=48) == "refused-settings"
    assert code(syncer(options=["--shard", "0/2"])) == "refused-shard"
    assert code(syncer(payload_memory_bytes=100)) == "refused-memory"
    with diloco.Learner(torch.nn.Linear(2, 2), (taken := syncer()).endpoint):
        assert code(taken, learner_id="other") == "refused-layout"


def test_a_peer_that_is_no_learner_or_has_been_replaced(syncer):
    def introduce(incarnation, **changes):
        with RawPeer(running.endpoint) as peer:
            peer.send("hello", pack(hello_body(layout, "raw", **changes)), incarnation=incarnation)
            peer.expect("reject")

    running, layout = syncer(heartbeat_timeout_s=100), layout_of(torch.nn.Linear(2, 2))
    introduce(1, role=2)  # A client asks for the protocol in this way after its connection broke.
    introduce(1, role=1)
    running.wait_line("[refused-role]")
    with RawLearner(running.endpoint, layout) as silent, RawLearner(running.endpoint, layout):
        introduce(silent.incarnation)
    running.wait_line("[refused-superseded]")
    assert "".join(running.stderr_lines).count("[refused-role]") == 1
