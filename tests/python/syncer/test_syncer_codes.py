"""The codes with which a syncer names trouble with its files, its learners and its pace."""

import math

import pytest
import torch
from launched import until
from light import FIRST, start_light
from raw_learner import ANCHOR, RawLearner, hello_body
from zmtp import RawPeer, pack

import diloco
from diloco._lab.testing import Keys
from diloco.sim import LearnerSpec, VirtualCluster

LAYOUT = [{"name": "w", "shape": [2], "dtype": 0, "aliases": []}]


def test_a_key_is_revoked_by_pointing_the_allow_lists_link_elsewhere(syncer, tmp_path):
    def is_refused():
        try:
            diloco.status(running.endpoint, **keys.files("a"))
        except ConnectionError as error:
            return error.code == "key-not-admitted"

    keys = Keys(tmp_path, "a")
    keys.allow_list.symlink_to(keys.allow_list.rename(tmp_path / "before"))
    running = syncer(keys=keys)
    assert not is_refused()
    (tmp_path / "after").write_text((tmp_path / "before").read_text().splitlines()[0])
    (tmp_path / "link").symlink_to("after")
    (tmp_path / "link").replace(keys.allow_list)
    until(is_refused)


def test_an_event_log_without_room(capfd):
    with diloco.Syncer(preset="none", event_log="/dev/full") as running:
        diloco.Learner(torch.nn.Linear(2, 2), running.endpoint).close()
    assert "[event-log-failed]" in capfd.readouterr().err


def test_an_order_that_a_new_setting_replaces(syncer, tmp_path):
    first = syncer(state_dir=tmp_path)
    diloco.Learner(torch.nn.Linear(2, 2), first.endpoint).close()
    diloco.ctl(first.endpoint, outer_lr=0.5, timeout_s=30)
    first.stop()
    assert "outer_lr=0.5" in syncer(state_dir=tmp_path, outer_lr=0.7).wait_line("[order-lapsed]")


def test_a_damaged_manifest(syncer, process, tmp_path):
    first = syncer(state_dir=tmp_path, durability="merge", num_fragments=1)
    start_light(process, first.endpoint)
    first.wait_merges(FIRST, 3)
    first.stop()
    (tmp_path / "manifest.json").write_text("{}")
    assert "manifest.json" in syncer(state_dir=tmp_path, num_fragments=1).wait_line("[storage-damaged]")


def test_first_weights_that_are_not_finite(syncer):
    running = syncer(readmit_after_s=600)
    with RawLearner(running.endpoint, LAYOUT) as raw:
        raw.sizes[0], raw.versions[0] = 8, (0, 0)
        raw.contribute(raw.control.expect("pull"), math.nan, kind=ANCHOR)
        assert "learner 'raw'" in running.wait_line("[first-weights-unusable]")
    assert "raw" in running.status()["sent_away"]


def test_an_update_that_is_not_finite(syncer, caplog):
    running, model = syncer(sync_every=4, max_bad_payloads=1), torch.nn.Linear(2, 2)
    with diloco.Learner(model, running.endpoint, join_timeout_s=100) as learner:
        learner.step()
        with pytest.raises(ValueError, match=r"\[refused-ejected\]"):
            while True:
                model.weight.data[0, 0] = math.nan
                learner.step()
    assert "[update-not-finite]" in caplog.text


def test_another_model_before_the_first_one_has_arrived(syncer):
    running = syncer()
    RawLearner(running.endpoint, LAYOUT).close()
    running.wait_for("leave")
    with RawLearner(running.endpoint, [LAYOUT[0] | {"name": "v"}], "other") as other:
        assert other.welcome["layout"][0]["name"] == "v"
    running.wait_line("[run-begins-anew]")


@pytest.fixture
def island(syncer, cleanup):
    """Joins with two ranks that hold one element each. Returns the syncer, the connections and their header."""

    def join(second_holds):
        running = syncer(heartbeat_timeout_s=100)
        control, *lanes = (cleanup.enter_context(RawPeer(running.endpoint)) for _ in range(3))
        control.send("hello", pack(hello_body(LAYOUT, "a", ranks=2, parts=2, part=[[[0], [1]]])), incarnation=1)
        welcome = control.expect("welcome")
        session = {"session": welcome.header["session"], "epoch": 1, "incarnation": 1, "parts": 2}
        for part, body in enumerate([b"", pack({"part": [[[second_holds], [1]]]})]):
            lanes[part].send("lane", body, part=part, transfer=welcome.body()["lane_token"], **session)
        return running, control, lanes, session

    return join


def test_ranks_that_hold_the_same_half_of_the_model(island):
    running, *_ = island(second_holds=0)
    assert "'w'" in running.wait_line("[refused-parts]")


def test_a_rank_that_has_lost_its_part_of_an_upload(island):
    running, control, lanes, session = island(second_holds=1)
    control.expect("pull")
    zeros = dict.fromkeys(["fragment", "round", "from", "to", "c_steps", "clock"], 0)
    lanes[0].send("begin", pack(zeros | {"kind": ANCHOR, "base": [0, 0], "merged": []}), transfer=1, total=4, **session)
    lanes[1].expect("pull")
    lanes[1].send("miss", part=1, **session)
    assert "part 1" in running.wait_line("[upload-dropped]")


def cluster_of(*learners, **options):
    return VirtualCluster(learners, preset="none", layout={"w": (32, 32), "v": (32, 32)}, sync_every=4, **options)


def log_until(seconds, cluster):
    cluster.run_until(seconds)
    return "\n".join(cluster.log_lines())


A, B = LearnerSpec("a"), LearnerSpec("b", target=2.0)


def test_what_holds_the_rounds_up():
    assert "[slow-" not in log_until(300, cluster_of(A, B))
    assert "[slow-merge]" in log_until(300, cluster_of(A, B, merge_s=5))
    assert "[slow-sync]" in log_until(300, cluster_of(A, B, bytes_per_s=1000))
    assert "[learner-late]" in log_until(300, cluster_of(A, LearnerSpec("far", delay_s=1), grace="none"))
    assert "[syncer-waits]" in log_until(30, cluster_of(A, min_quorum=2))


def test_a_running_total_in_place_of_the_tokens_of_a_step():
    totals = iter(range(100, 10**6, 100))
    assert "[tokens-rising]" in log_until(30, cluster_of(A, step=lambda *_: next(totals)))


def test_a_syncer_that_goes_and_returns():
    (cluster := cluster_of(A)).run_until(10)
    cluster.kill_syncer()
    assert "[syncer-away]" in log_until(20, cluster)
    cluster.start_syncer()
    assert "[syncer-back]" in log_until(30, cluster)
