"""A run that has had more incarnations than the syncer keeps."""

import json

from light import FIRST, layout_at, start_light
from raw_learner import hello_body
from safetensors import safe_open
from zmtp import RawPeer, pack

import diloco
from diloco._base.light import light

INCARNATIONS, TOKENS = 1200, 10**9


def test_retired_incarnations_count_once_through_restarts_and_snapshots(syncer, process, tmp_path):
    def visit(incarnation, tokens):
        with RawPeer(running.endpoint) as peer:
            peer.send("hello", pack(hello_body(layout, "restless", tokens=tokens)), incarnation=incarnation)
            answer = peer.receive()
            if answer.name == "welcome":
                peer.send("goodbye", session=answer.header["session"])
            return answer

    def counts(of):
        """None of the visitors' tokens is merged, so they stay written off when their incarnations are retired."""
        status = of.status()
        return status["run_tokens"] // TOKENS, status["trained"]["restless"] / TOKENS

    running = syncer(state_dir=tmp_path / "state", max_tokens_per_step=TOKENS)
    (fleet,) = start_light(process, running.endpoint)
    layout = layout_at(running)
    assert all(visit(incarnation, TOKENS).name == "welcome" for incarnation in range(1, INCARNATIONS + 1))
    running.wait_merges(FIRST, 4)
    running.stop()

    fleet.pause()  # A syncer first retires incarnations as soon as it has its weights, and then every minute.
    running = syncer(bind=running.endpoint, state_dir=tmp_path / "state")
    visit(INCARNATIONS + 1, 0)
    fleet.resume()
    running.wait_merges(FIRST, 8)
    diloco.snapshot(running.endpoint, tmp_path / "snapshot")
    with safe_open(next(tmp_path.glob("snapshot/fragment-*")), "np") as file:
        retired = set(range(1, INCARNATIONS + 1)) - {row[0] for row in json.loads(file.metadata()["trained"])}
    assert len(retired) == INCARNATIONS - 1024
    assert visit(min(retired), TOKENS).body()["code"] == "superseded"
    assert counts(running) == counts(syncer(from_snapshot=tmp_path / "snapshot")) == (0, INCARNATIONS)
    assert 0 < light.stored_state(tmp_path / "snapshot")[1] < TOKENS
    running.stop()

    running = syncer(bind=running.endpoint, state_dir=tmp_path / "state")
    running.wait_merges(FIRST, 4)
    assert counts(running) == (0, INCARNATIONS)
