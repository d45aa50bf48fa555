"""The sync interval that doctor and the launcher tell users to expect."""

import json
import re
from dataclasses import replace

import pytest
import torch
from launch import run_diloco

from diloco._base.display.forecast import Forecast, forecast_of
from diloco._launcher.shell.notices import Notices
from diloco._model.native import _C
from diloco._tools.doctor.interval import bytes_per_s
from diloco.sim import LearnerSpec, VirtualCluster

PRETRAIN = _C.complete_settings({"preset": "auto"})


@pytest.mark.parametrize(
    ("times", "steps", "bound", "flag"),
    [
        ({}, 16, "learner", "sync_every"),
        ({"encode_s": 9}, 16, "learner", "DILOCO_STAGING_THREADS"),
        ({"merge_s": 19}, 38, "merge", "--merge-device cuda"),
        ({"merge_s": 19, "on_device": True}, 38, "merge", "--shards"),
        ({"merge_s": 19, "down_s": 30}, 60, "link", "and --setting downlink_bits=2 "),
        ({"merge_s": 7, "fragments": 1}, 18, "merge", "num_fragments"),
    ],
)
def test_the_slowest_stage_sets_the_interval(times, steps, bound, flag):
    forecast = Forecast(PRETRAIN, 0.5, **{"fragments": 16, "merge_s": 1, "up_s": 1, "down_s": 1} | times)
    assert (forecast.steps, forecast.bound) == (steps, bound)
    assert f"every {steps} steps" in str(forecast) and flag in str(forecast)


def simulated(link_steps, **settings):
    """The first forecast of a run whose link carries the model in so many steps, and the interval that it then has."""

    def step(_, tensors):
        for tensor in tensors.values():
            tensor += moves[torch.randint(len(moves), ())]

    layout, moves = {f"w{i}": (32, 512) for i in range(16)}, 1e-3 * torch.randn(64, 32, 512)
    rate = 16 * 128 * 66 / link_steps
    learners = [LearnerSpec(name, 1.0) for name in "ab"]
    cluster = VirtualCluster(learners, layout=layout, bytes_per_s=rate, step=step, preset="auto", **settings)
    while (forecast := forecast_of(cluster.status())) is None:
        assert len(cluster.merges()) < 16
        cluster.run_until(cluster.now + 1)
    cluster.run_until(cluster.now + 8 * max(16, link_steps))
    return forecast, cluster.status()["effective"]["sync_every"]


def test_a_run_has_the_interval_of_its_first_forecast_and_the_advice_lifts_it():
    free, slow = simulated(4), simulated(48, fit=False)
    advised = simulated(48, **dict(re.findall(r"--setting (\w+)=(\w+)", slow[0].remedy)))
    assert [forecast.bound for forecast, _ in (free, slow, advised)] == ["learner", "link", "link"]
    for forecast, measured in (free, slow, advised):
        assert forecast.steps == pytest.approx(measured, rel=0.25)
    assert advised[1] < 0.6 * slow[1]


def test_the_first_forecast_expects_the_codec_that_the_preset_will_choose():
    forecast, measured = simulated(48)
    assert forecast.steps == pytest.approx(measured, rel=0.25) and measured < 30 and "--setting" not in forecast.remedy


def test_the_launcher_restates_the_interval_only_after_a_lasting_change():
    def said(merge_s, now, epoch=1):
        learner = {"state": "live", "step": 9, "upload_s_per_sync": 1, "download_s_per_sync": 1}
        status = {"settings": PRETRAIN, "quorum": 1, "fragments": [{"shard": 0}] * 16, "epoch": epoch}
        status["learners"] = [learner, learner | {"upload_s_per_sync": 900}]  # rounds do not wait for that one
        status["timings"] = {"step_s": 1.0, "expected_merge_s_per_sync": merge_s}
        return [int(text.split()[4]) for text in notices.interval(status, now)]

    notices = Notices()
    assert not said(3, 0, epoch=2)  # Those steps may be replayed ones.
    run = [(0, 0), (3, 1), (3, 90), (40, 91), (3, 92), (40, 93), (40, 120), (42, 900)]
    assert [said(*moment) for moment in run] == [[], [16], [], [], [], [], [40], []]


@pytest.mark.parametrize(("steps", "begins"), [(2, "The run syncs every 2 steps now"), (16, "Expect a sync every 16")])
def test_a_young_run_states_the_interval_that_it_has(steps, begins):
    learner = {"state": "live", "step": 9, "upload_s_per_sync": 1, "download_s_per_sync": 1}
    status = {"settings": PRETRAIN, "quorum": 1, "fragments": [{"shard": 0}] * 16, "learners": [learner]}
    status |= {"fitted": {"sync_every": "16"}, "rule": {"round_steps": steps}, "rounds_merged": 16}
    status["timings"] = {"step_s": 1.0, "expected_merge_s_per_sync": 1}
    assert next(Notices().interval(status, 0)).startswith(begins)


@pytest.mark.parametrize(
    ("given", "group_bytes"), [([], 66 * 1.5 / 4), (["--setting", "wire_dtype=int4"], 66)], ids=str
)
def test_doctor_states_the_interval_for_a_model_a_step_and_a_link(tmp_path, given, group_bytes):
    torch.save({f"w{i}": torch.zeros(128, 128) for i in range(16)}, tmp_path / "model.pt")
    words = ["--bind", "127.0.0.1:0", "--preset", "auto", "--model", tmp_path / "model.pt", "--step-s", 10]
    done = run_diloco("doctor", *words, *given, "--link", "1kbit", "--merge-threads", 1, "--json", "-")
    (check,) = (check for check in json.loads(done.stdout)["checks"] if check["name"] == "interval")
    assert (check["bound"], check["steps"]) == ("link", pytest.approx(16 * 128 * group_bytes / 125 / 10))


def test_a_link_is_given_in_bits():
    assert {bytes_per_s(text) for text in ("100Mbit", " 100 mbit/s", "0.1Gbps", "100 Mb/s")} == {12.5e6}
    for text in ("100", "100MB/s", "100MBps", "0Mbit", "1,5Gbit", "-1Gbit", ""):
        with pytest.raises(ValueError, match="expected a rate in bits"):
            bytes_per_s(text)


def test_only_a_slow_direction_that_is_open_to_fitting_gets_fewer_bits():
    int4 = Forecast(PRETRAIN, step_s=2.0, fragments=16, merge_s=0.0, up_s=30.0, down_s=64.0)
    fitted = int4.with_fitted({"wire_bits", "downlink_bits"})
    assert (fitted.up_s, fitted.down_s, fitted.settings) == (30, 32, PRETRAIN | {"downlink_bits": "2"})
    assert int4.with_fitted({"wire_bits"}) == int4
    assert replace(int4, settings=PRETRAIN | {"wire_bits": "1"}).with_fitted(()).up_s == 7.5


@pytest.mark.parametrize("link_s", [11, 60], ids=["rounds wait for it", "rounds do not"])
def test_the_first_forecast_of_a_joining_site_has_its_own_link(link_s):
    size, layout = 16 * 128 * 66, {f"w{i}": (32, 512) for i in range(16)}
    learners = [LearnerSpec("a"), LearnerSpec("b"), LearnerSpec("lyon.a", start_s=50, bytes_per_s=size / link_s)]
    cluster = VirtualCluster(learners, layout=layout, bytes_per_s=size / 0.855, preset="auto", fit=False)
    while not (lines := list(Notices().interval(cluster.status(), 0, ["lyon.a"]))):
        assert cluster.now < 2000
        cluster.run_until(cluster.now + 2)
    assert float(re.search(r"([\d.]+) s on the link", lines[0])[1]) == pytest.approx(link_s, rel=0.2)
