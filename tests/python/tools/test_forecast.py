"""The forecast of a run: the simulation, what the launcher and the doctor make of it, and the study behind it."""

import json
import re
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from launch import run_diloco

from diloco._base.light import light
from diloco._launcher.options import LaunchOptions
from diloco._launcher.planning.description import Described, bytes_per_s, layouts
from diloco._launcher.planning.plans import Rental
from diloco._launcher.planning.table import columns_of
from diloco._launcher.shell.interval import IntervalNotice
from diloco._tools.forecast import study
from diloco._tools.forecast.prediction import Prediction
from diloco._tools.forecast.running import setup_of
from diloco._tools.forecast.simulated import simulate
from diloco._tools.forecast.workload import MergeCost, Site, Workload
from diloco.sim import LearnerSpec, VirtualCluster

ROOT = Path(__file__).resolve().parents[3]
sys.path.append(str(ROOT))
from benchmarks.python import forecast as real_launches  # noqa: E402

MBIT, FREE = 1e6 / 8, 1e12
BILLION = Workload([(62_500_000, 0, 1.0)] * 16, MergeCost(1.0, 0.0, 0.1), step_s=1.0, steps=100_000)
INT4_BYTES = 1e9 * 66 / 128
OPTIONS = LaunchOptions([], "", 1, 1, 1, None, 0, 60.0, merge_threads=1)


def predicted(count, rate, work=BILLION, first=None, **others):
    return Prediction(work, [Site(first or rate, first or rate, shards=1), *[Site(rate, rate, **others)] * (count - 1)])


def rental(count, mbit, work=BILLION, first_mbit=0, late_s=60.0):
    first, other = (Described(rate * MBIT, rate * MBIT, late_s=late_s) for rate in (first_mbit or mbit, mbit))
    return Rental(work, OPTIONS, [replace(first, late_s=0.0, rtt_ms=0.0), *[other] * (count - 1)])


@pytest.mark.parametrize(("count", "steps"), [(1, 16), (4, 16), (8, 8)])
def test_free_links_keep_the_presets_interval_and_no_more_than_the_sites_speed(count, steps):
    found = predicted(count, FREE)
    assert (found.run.bound, found.run.steps) == ("learner", pytest.approx(steps, rel=0.05))
    assert 100_000 / count < found.time_s < 1.01 * 100_000 / count
    assert found.needs(0).up_bytes_per_s == pytest.approx((count - 1) * INT4_BYTES / steps / 0.9, rel=0.05)


def test_the_first_sites_link_carries_a_sync_for_each_other_site():
    found = predicted(8, FREE, first=200 * MBIT)
    assert found.run.steps == pytest.approx(7 * INT4_BYTES * 1.5 / 4 / (0.9 * 200 * MBIT), rel=0.15)
    assert found.run.bound == "link" and "The first site's link bounds it" in found.run.text()


def test_a_slow_uplink_bounds_the_interval_although_the_downlink_is_fast():
    found = Prediction(BILLION, [Site(FREE, FREE, shards=1), *[Site(30 * MBIT, 1000 * MBIT)] * 2])
    assert found.run.steps == pytest.approx(INT4_BYTES * 1.5 / 4 / (0.9 * 30 * MBIT), rel=0.15)
    assert found.run.bound == "link" and not found.run.is_first_link_full


def test_a_slow_merge_bounds_the_interval():
    found = predicted(2, FREE, replace(BILLION, merge=MergeCost(50.0, 0.0, 0.1)))
    assert (found.run.bound, found.run.steps) == ("merge", pytest.approx(50, rel=0.05))


def test_only_a_site_that_misses_the_first_steps_must_download_the_model():
    together, late = (predicted(2, 100 * MBIT, late_s=late_s).waits_s[1] for late_s in (0.0, 600.0))
    assert together < 30 and 0.7 * 2e9 < late * 100 * MBIT < 4e9


def test_the_links_are_those_with_all_sites_although_the_first_trains_alone_for_longer():
    found = predicted(4, FREE, late_s=60_000.0)
    assert found.needs(1).up_bytes_per_s == pytest.approx(INT4_BYTES / 16 / 0.9, rel=0.05)


def test_a_site_that_starts_in_the_skipped_part_of_a_run_trains_from_then_on():
    found = predicted(2, FREE, late_s=60_000.0)
    assert [site.steps for site in found.run.outcome.sites] == pytest.approx([80_000, 20_000], rel=0.01)
    assert found.time_s == pytest.approx(80_000, rel=0.01)


@pytest.mark.parametrize("settings", [{}, {"max_tokens": "300"}])
def test_the_model_is_saved_while_other_sites_still_wait_for_it(settings):
    found = predicted(2, 20 * MBIT, replace(BILLION, steps=300, settings=settings), late_s=60.0)
    assert found.time_s < 320 and found.run.outcome.sites[1].first_step_s is None


@pytest.mark.parametrize(("count", "mbit", "own_steps"), [(2, 20, 270), (4, 100, 160), (4, 4, 4000), (8, 20, 9000)])
def test_the_model_is_saved_about_one_sync_after_the_last_step(count, mbit, own_steps):
    found = predicted(count, mbit * MBIT, replace(BILLION, steps=count * own_steps))
    sync_s = (count - 1) * INT4_BYTES * 1.5 / 4 / (0.9 * mbit * MBIT)
    assert 0.8 < (found.time_s - own_steps) / sync_s < 1.25


def test_a_slower_site_makes_fewer_of_the_steps():
    assert predicted(2, FREE, speed=0.25).time_s == pytest.approx(80_000, rel=0.01)


def test_in_lockstep_the_learners_wait_for_the_link():
    work = replace(BILLION, settings={"preset": "streaming"})
    free, slow = (predicted(2, rate, work) for rate in (FREE, 100 * MBIT))
    assert slow.time_s > 2 * free.time_s and slow.run.steps == pytest.approx(100, rel=0.05) and slow.worth is None


@pytest.mark.parametrize(
    ("plan", "limit", "change"),
    [
        (rental(4, 10_000), "the learners' speed", None),
        (rental(8, 200), "the first site's link", "hosted shards"),
        (rental(2, 20, first_mbit=1000, work=replace(BILLION, steps=20_000)), "the sites' links", "twice the links"),
        (rental(4, 10_000, replace(BILLION, merge=MergeCost(200.0, 0.0, 1.0))), "the merge", "a merge on a GPU"),
        (rental(4, 20, replace(BILLION, steps=500)), "the download of the model", "only 1 site"),
    ],
    ids=["free", "first link", "own link", "merge", "download"],
)
def test_the_table_names_the_limit_and_the_change_that_helps_most(plan, limit, change):
    (column,) = columns_of([plan])
    assert (column.values()["limit"], column.values()["change"]) == (limit, change)


def test_hosted_shards_spread_the_traffic_and_the_memory():
    central = rental(4, 500)
    hosted = replace(central, is_hosted=True)
    assert [site.shards for site in hosted.prediction.sites] == [1, 1, 1, 1]
    assert hosted.prediction.needs(1).memory - central.prediction.needs(1).memory > 31e9 / 4
    assert hosted.prediction.needs(0).up_bytes_per_s == pytest.approx(
        hosted.prediction.needs(1).up_bytes_per_s, rel=0.1
    )


def test_the_first_site_of_8_b_needs_at_least_the_guides_peak():
    work = replace(BILLION, loads=[(500_000_000, 0, 1.0)] * 16)
    assert 248e9 + 112e9 < predicted(2, FREE, work).needs(0).memory < 1.1 * (248e9 + 112e9)


# ---- against real launches ----


@pytest.mark.parametrize(
    "name", ["a full link at the first site", "asymmetric links", "hosted shards", "a slow merge", "a late site"]
)
def test_the_forecast_of_a_recorded_launch_stays_within_its_bounds(name):
    """The workload is the one that the doctor measured then, and the simulation is today's."""
    recorded = json.loads(real_launches.RECORD.read_text())[name]
    assert not real_launches.misses(real_launches.forecast_again(name, recorded["workload"]), recorded["real"])


def test_the_forecast_for_sites_that_wait_for_the_model_misses_only_the_interval():
    name = "sites that wait for the model"
    recorded = json.loads(real_launches.RECORD.read_text())[name]
    assert real_launches.misses(real_launches.forecast_again(name, recorded["workload"]), recorded["real"]) == ["steps"]


# ---- the speed-up at equal loss ----


def test_the_studys_figures_are_those_of_its_recorded_runs():
    from benchmarks.quality.link_tables import LINKS, for_forecasts
    from benchmarks.quality.results import Results
    from benchmarks.quality.scripts import SCRIPTS

    by_learners, by_link = for_forecasts(Results())
    recorded = {name: (SCRIPTS[name].steps, by_learners[name], by_link.get(name, ())) for name in by_learners}
    assert (recorded, LINKS) == (study.PANEL | study.SHORT, study.LINKS)


def test_the_estimate_falls_with_the_link_rises_with_the_length_and_stays_below_the_learners():
    assert study.speed_ups(1, 0, 1000) == (1, 1)
    assert study.speed_ups(8, 0, 1280) == pytest.approx((6.7, 8))
    by_link = [study.speed_ups(8, link, 1280) for link in (0, 24, 160, 900, 1e5)]
    by_length = [study.speed_ups(8, 160, steps) for steps in (60, 320, 1280, 3840)]
    for rising in (by_link[::-1], by_length):
        assert all(list(ends) == sorted(ends) and ends[0] < ends[-1] for ends in zip(*rising, strict=True))
    assert by_link[-1] == (1, 1) and study.speed_ups(8, 160, 10**6)[0] == by_length[-1][0]


def test_the_estimate_for_a_short_script_spans_the_links_of_the_panel_in_any_order(monkeypatch):
    """Eight learners make ten steps each, so a link of 4 steps is like one of 64 for the longest scripts."""
    found = study.speed_ups(8, 4, 80)
    assert found == pytest.approx((1 + (5.0 - 1) * (3.7 - 1) / (6.4 - 1), 1 + (7.3 - 1) * (5.9 - 1) / (7.1 - 1)))
    assert study.speed_ups(8, 0, 80) == pytest.approx((5.0, 7.3))
    monkeypatch.setattr(study, "SHORT", dict(reversed(study.SHORT.items())))
    assert study.speed_ups(8, 4, 80) == found


# ---- a run that is under way ----


def simulated(link_steps, **settings):
    """The first forecast of a run whose link carries the model in so many steps, and the interval that it then has."""

    def step(_, tensors):
        for tensor in tensors.values():
            tensor += moves[torch.randint(len(moves), ())]

    layout, moves = {f"w{i}": (32, 512) for i in range(16)}, 1e-3 * torch.randn(64, 32, 512)
    rate = 16 * 128 * 66 / link_steps
    learners = [LearnerSpec(name, 1.0) for name in "ab"]
    cluster = VirtualCluster(learners, layout=layout, bytes_per_s=rate, step=step, preset="auto", **settings)
    while (setup := setup_of(cluster.status())) is None:
        assert len(cluster.merges()) < 16
        cluster.run_until(cluster.now + 1)
    cluster.run_until(cluster.now + 8 * max(16, link_steps))
    return simulate(setup), cluster.status()["effective"]["sync_every"]


@pytest.mark.parametrize(
    ("link_steps", "settings", "bound"), [(4, {}, "learner"), (48, {}, "link"), (48, {"fit": False}, "link")], ids=str
)
def test_a_run_has_the_interval_of_its_first_forecast(link_steps, settings, bound):
    forecast, measured = simulated(link_steps, **settings)
    assert (forecast.bound, forecast.steps) == (bound, pytest.approx(measured, rel=0.2))


def status_with(merge_s, **more):
    learner = {"id": "a", "state": "live", "step": 9, "step_s": 1.0, "upload_s_per_sync": 1, "download_s_per_sync": 1}
    learner |= {"upload_bytes_per_sync": 500_000, "download_bytes_per_sync": 500_000}
    status = {"settings": light.complete_settings({}), "quorum": 1, "fragments": [{"shard": 0, "numel": 62_500}] * 16}
    return status | {"learners": [learner] * 2, "timings": {"expected_merge_s_per_sync": merge_s}} | more


def test_the_launcher_restates_the_interval_only_after_a_lasting_change():
    def said(merge_s, now, epoch=1):
        return [int(text.split()[4]) for text in notice.lines(status_with(merge_s, epoch=epoch), now)]

    notice = IntervalNotice()
    assert not said(3, 0, epoch=2)  # Those steps may be replayed ones.
    run = [(0, 0), (3, 1), (3, 90), (40, 91), (3, 92), (40, 93), (40, 120), (42, 900), (5, 901), (5, 999), (9, 2000)]
    assert [said(*moment) for moment in run] == [[], [16], [], [], [], [], [40], [], [], [16], []]


@pytest.mark.parametrize(("steps", "begins"), [(2, "The run syncs every 2 steps now"), (16, "Expect a sync every 16")])
def test_a_young_run_states_the_interval_that_it_has(steps, begins):
    status = status_with(1, fitted={"sync_every": "16"}, rule={"round_steps": steps})
    assert next(IntervalNotice().lines(status, 0)).startswith(begins)


def test_the_first_forecast_of_a_joining_site_has_its_own_link():
    size, layout = 16 * 128 * 66, {f"w{i}": (32, 512) for i in range(16)}
    learners = [LearnerSpec("a"), LearnerSpec("lyon.a", start_s=50, bytes_per_s=size / 14)]
    cluster = VirtualCluster(learners, layout=layout, bytes_per_s=size / 0.855, preset="auto", fit=False)
    while not (lines := list(IntervalNotice().lines(cluster.status(), 0, ["lyon.a"]))):
        assert cluster.now < 2000
        cluster.run_until(cluster.now + 2)
    assert "A learner's link bounds it" in lines[0]
    assert float(re.search(r"([\d.]+) kbit/s up", lines[0])[1]) == pytest.approx(8e-3 * size / 16, rel=0.2)


# ---- the doctor's options ----


def test_doctor_counts_the_first_sites_link_for_a_model(tmp_path):
    torch.save({f"w{i}": torch.zeros(256, 256) for i in range(16)}, tmp_path / "model.pt")
    words = ["--bind", "127.0.0.1:0", "--model", tmp_path / "model.pt", "--step-s", 0.5, "--steps", 50_000]
    report = json.loads(run_diloco("doctor", *words, "--learners", 4, "--link", "0.3Mbit", "--json", "-").stdout)
    (check,) = (check for check in report["checks"] if check["name"] == "interval")
    alone, four = report["forecast"]["columns"]
    assert (alone["sites"], four["sites"], four["limit"]) == (1, 4, "the first site's link")
    assert check["bound"] == "link" and check["steps"] == four["steps_between_syncs"] > 30 and report["ready"]


def test_a_model_that_is_too_large_for_this_machine_gets_its_forecast(tmp_path):
    layers = "(torch.nn.Linear(2**15, 2**15, device='meta') for _ in range(32))"
    (tmp_path / "large.py").write_text(f"import torch\ndef make(): return torch.nn.Sequential(*{layers})\n")
    words = ["--step-s", 60, "--steps", 200, "--sites", 1, "--first-site", "cores=96,gpu"]
    done = run_diloco("doctor", "--model", "large.py:make", *words, cwd=tmp_path)
    assert done.returncode == 0 and "and 96 cores." in done.stdout and "TiB" in done.stdout, done.stderr
    done = run_diloco("doctor", "--model", "large:absent", *words, cwd=tmp_path)
    assert done.returncode == 2 and "has no attribute 'absent'" in done.stderr
    done = run_diloco("doctor", "--model", "large:absent", "--bind", "127.0.0.1:0", cwd=tmp_path)
    assert done.returncode == 1 and "not ready: model: " in done.stdout


def test_a_link_is_given_in_bits():
    assert {bytes_per_s(text) for text in ("100Mbit", " 100 mbit/s", "0.1Gbps", "100 Mb/s")} == {12.5e6}
    for text in ("100", "100MB/s", "100MBps", "0Mbit", "1,5Gbit", "-1Gbit", ""):
        with pytest.raises(ValueError, match="--link: expected a bandwidth above 0"):
            layouts(0, text, "", [])


def test_sites_are_counted_or_described():
    assert [len(one) for one in layouts(0, None, "", [])] == [1, 2, 4, 8, 16]
    _, sites = layouts(0, "8Mbit,80Mbit", "gpu, cores=32,link=8Gbit", ["count=2,speed=.5", "up=16Mbit, late_s=600"])
    assert sites == [
        Described(1e9, 1e9, 0.0, late_s=0.0, cores=32, gpu=True),
        *[Described(1e6, 1e7, speed=0.5)] * 2,
        Described(2e6, 1e7, late_s=600.0),
    ]


@pytest.mark.parametrize(
    ("count", "site", "words"),
    [
        (0, "sped=2", "did you mean speed="),
        (0, "speed=0", "speed: expected a number from 0.01"),
        (0, "speed=nan", "speed: expected a number"),
        (0, "count=1.5", "count: expected a whole number"),
        (0, "up=5", "up: expected a bandwidth above 0"),
        (0, "gpu", "'gpu' is unknown"),
        (5, "count=2", "--sites: expected 3"),
    ],
)
def test_a_wrong_description_is_named(count, site, words):
    with pytest.raises(ValueError, match=words):
        layouts(count, None, "", [site])
