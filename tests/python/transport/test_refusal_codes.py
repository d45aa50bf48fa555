"""The attribute `code` of a failed request and of a refused learner."""

import pytest
import torch

import diloco
from diloco.testing import Keys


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
