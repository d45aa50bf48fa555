"""A launch accounts for each site's time, warns of a site that has stopped paying, and says what it has gained."""

import json
import re
from contextlib import closing

import pytest
import torch
from browser import Browser
from launch import run_diloco
from launched import logs, report_of, training, until
from watching import installed

import diloco
from diloco._C_light import LearnerState, LearnerTotals
from diloco._launcher.core.accounts import Accounts
from diloco._launcher.core.context import Context
from diloco._launcher.core.events import Observation
from diloco._launcher.core.idle_sites import IdleSites
from diloco._launcher.core.view import View
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell import gain
from diloco._launcher.sites.client import SyncerClient


class Run:
    """Shows the launcher a run in which a step takes a second and has 100 tokens. Every site has one learner."""

    def __init__(self, **options):
        self.context = Context(LaunchOptions([], "run", 1, 1, 1, None, 0, 60, **options), in_pod=False)
        self.accounts = Accounts(self.context)
        self.idle = IdleSites(self.context, self.accounts)
        self.members, self.totals, self.facts, self.said, self.now = {}, {}, {"interval_s": 10}, [], 0
        self.batch = 100

    def spend(self, seconds, **doing):
        """Takes what each site does. The others have no launcher."""
        for _ in range(seconds):
            self.now += 1
            self.members = {name: one._replace(connected=False) for name, one in self.members.items()}
            for site, what in doing.items():
                self._act("learner-0" if site == "first" else f"{site}.learner-0", what)
            asked_s = {site: 0.0 for site, what in doing.items() if what != "is cut off"}
            view = View(dict(self.members), totals=dict(self.totals), asked_s=asked_s, **self.facts)
            self.context.observe(Observation(answer=view), self.now)
            self.accounts.observe(trains=True)
            self.idle.advance()
            self.said += self.context.take_actions()
        return self

    def _act(self, name, what):
        one = self.members.get(name, LearnerState("1"))
        if what == "starts":
            self.members[name] = LearnerState(str(self.now))
            return
        steps, kept = int(what in ("trains", "sends", "is refused", "uploads", "is cut off")), int(what != "is refused")
        self.members[name] = one._replace(
            connected=what != "is cut off",
            step=one.step + steps,
            stalled=what in ("evaluates", "hangs"),
            upload_s=100 * (what == "uploads"),
            lags=what == "uploads",
            downloading_s=one.downloading_s + (what == "downloads"),
            evaluating_s=one.evaluating_s + (what == "evaluates"),
        )
        _, tokens, counted, _, merged = self.totals.get(name, LearnerTotals())
        tokens, counted = tokens + self.batch * steps, counted + self.batch * steps * kept
        self.totals[name] = LearnerTotals(name, tokens, counted, 0, counted if what == "trains" else merged)

    @property
    def codes(self):
        return [one.code for one in self.said]

    def sentences(self):
        return list(gain.sentences(self.accounts.gain(), "tokens", self.idle.warned, in_lockstep=False))


def test_one_slow_restart_does_not_make_a_site_idle():
    run = Run().spend(70, first="trains", lyon="trains").spend(600, first="trains", lyon="starts")
    assert not run.spend(400, first="trains", lyon="trains").said


def test_larger_batches_that_are_under_way_do_not_make_a_site_idle():
    run = Run().spend(119, first="trains", lyon="trains")
    run.batch *= 1000
    for _ in range(12):  # Each sync is merged at its end.
        run.spend(9, first="trains", lyon="sends").spend(1, first="trains", lyon="trains")
    assert not run.said
    assert run.spend(120, first="trains", lyon="is refused").codes == ["site-idle"]


def test_every_second_of_a_site_has_one_use():
    run = Run().spend(5, first="starts").spend(5, first="trains", lyon="starts")
    for seconds, what in [(7, "downloads"), (30, "trains"), (11, "evaluates"), (13, "is refused"), (3, "hangs")]:
        run.spend(seconds, first="trains", lyon=what)
    run.spend(4, first="trains", lyon="is cut off").spend(2, first="trains", lyon="trains")
    run.spend(9, first="trains").spend(6, first="trains", lyon="starts").spend(5, first="trains", lyon="trains")
    found = gain.record(run.accounts.gain())
    seconds = {
        "merged_s": 41,
        "starting_s": 11,
        "downloading_s": 7,
        "evaluating_s": 11,
        "dropped_s": 13,
        "absent_s": 17,
    }
    assert found["sites"][1] == {"name": "lyon", "learners": 1, "tokens": 4100} | seconds
    assert (found["seconds"], found["tokens"], found["tokens_per_s"], found["baseline"]) == (100, 13600, 136, "")
    assert found["speed_up"] == pytest.approx((5 + 136) / 100)


def test_an_idle_run_does_not_end_like_a_good_one():
    sites = ("lyon", "oslo", "rome")
    idle = Run().spend(900, first="trains", **dict.fromkeys(sites, "downloads"))
    speed, warning = idle.spend(100, first="trains", **dict.fromkeys(sites, "trains")).sentences()
    assert speed.startswith("4 sites trained 1.3 times as fast as the first site") and " 130 tokens a second" in speed
    assert "lyon, oslo and rome spent 90% waiting for the model" in warning and warning.endswith("[site-idle]")
    assert idle.codes == ["site-idle"] * 3 + [""] * 3
    good = Run().spend(1000, first="trains", **dict.fromkeys(sites, "trains"))
    assert [one[:25] for one in good.sentences()] == ["4 sites trained 4.0 times"] and not good.said


def test_a_first_site_that_is_away_does_not_raise_the_gain():
    run = Run().spend(50, first="trains", lyon="trains").spend(50, lyon="trains", first="hangs")
    assert run.accounts.gain().speed_up == pytest.approx(1.5, abs=0.02)


def test_the_site_with_most_tokens_stands_in_for_a_first_site_without_learners():
    run = Run().spend(50, oslo="trains").spend(50, lyon="trains", oslo="trains")
    assert run.accounts.gain().baseline == "oslo" and run.accounts.gain().speed_up == pytest.approx(1.5, abs=0.02)
    assert Run().spend(9, first="downloads").accounts.gain() is None
    assert Run().spend(9, first="trains").accounts.gain().speed_up is None


def test_a_launch_counts_only_what_has_happened_since_its_start():
    run = Run(join="there:1", site="lyon")
    run.members["learner-0"] = LearnerState("1", 500, downloading_s=50, evaluating_s=80)
    run.totals["learner-0"] = LearnerTotals("learner-0", 70_000, 50_000, 0, 50_000)
    found = run.spend(1, first="trains", lyon="starts").spend(99, first="trains", lyon="trains").accounts.gain()
    assert [site.tokens for site in found.sites.values()] == [9900, 9900] and found.baseline == ""
    assert [site.time.merged for site in found.sites.values()] == [99, 100]


@pytest.mark.parametrize(
    ("what", "advice"),
    [
        ("starts", "starts slowly"),
        ("downloads", "link from the first site"),
        ("evaluates", "less often"),
        ("is refused", "refused updates"),
        ("hangs", "holds them up"),
    ],
)
def test_a_site_that_stops_paying_is_named_once_with_the_cause(what, advice):
    run = Run().spend(121, first="trains", lyon="trains")
    if what == "starts":  # Each process connects, and fails before its first step.
        for _ in range(90):
            run.spend(9, first="trains", lyon=what).spend(1, first="trains", lyon="hangs")
    else:
        assert not run.spend(59, first="trains", lyon=what).said
        run.spend(241, first="trains", lyon=what)
    assert run.codes == ["site-idle"] and "lyon" in run.said[0].text and advice in run.said[0].text
    assert run.spend(60, first="trains", lyon="trains").codes == ["site-idle", ""]


@pytest.mark.parametrize("facts", [{"paused": True}, {"rounds_wait": True}, {"quorum": 3}, {"interval_s": 120}])
def test_no_site_is_blamed_for_the_whole_run_or_within_a_few_long_syncs(facts):
    run = Run()
    run.facts |= facts
    assert not run.spend(400, first="is refused", lyon="downloads").said


def test_slow_uploads_get_their_time_and_a_site_that_has_gone_is_not_named():
    run = Run().spend(10, first="trains", lyon="trains", oslo="trains")
    assert not run.spend(390, first="trains", lyon="uploads").said
    assert run.spend(10, first="trains", lyon="uploads").codes == ["site-idle"] and run.idle.warned == {"lyon"}


def test_a_joined_site_judges_only_itself():
    run = Run(join="there:1", site="lyon").spend(100, first="trains", lyon="downloads", oslo="downloads")
    assert run.idle.warned == {"lyon"}


def test_a_learner_tells_how_long_it_has_evaluated_and_waited(syncer):
    run = syncer(mode="lockstep", preset="none", sync_every=4, num_fragments=1, heartbeat_interval_s=0.1)

    def member():
        return SyncerClient(run.endpoint, None).view().members["a"]

    with diloco.Learner(torch.nn.Linear(4, 4), run.endpoint, learner_id="a", join_timeout_s=100) as learner:
        joined = until(lambda: member().downloading_s)
        assert member().evaluating_s == 0
        with learner.global_weights():
            until(lambda: member().evaluating_s > 0.5)
        with learner.global_weights():
            pass
        evaluated = until(lambda: (one := member()).silent_s > 0.05 and one.evaluating_s)
        for _ in range(20):
            learner.step(1)
        until(lambda: member().downloading_s > joined)
        assert member().evaluating_s < evaluated + 0.5


HASTY_LAUNCHER = """
from diloco._launcher.core import idle_sites
from diloco.cli import main
idle_sites.LEAST_WINDOW_S = 8.0
main()
"""
SCRIPT = """
import time, torch, diloco
model = torch.nn.Sequential(*(torch.nn.Linear(256, 256) for _ in range(4)))
optimizer = diloco.DiLoCoOptimizer(torch.optim.AdamW(model.parameters()), model)
for step in range(10**6):
    optimizer.zero_grad()
    model(torch.randn(8, 256)).square().mean().backward()
    optimizer.add_tokens(8)
    optimizer.step()
    time.sleep(0.1)
    if step % 20 == 19:
        with optimizer.global_weights():
            time.sleep(0.5)
"""


@pytest.mark.netns
@pytest.mark.timeout(400)
def test_a_launch_names_a_site_that_waits_for_the_model_and_a_faster_link_helps(host, link, program, tmp_path):
    hosts, out = {name: host(name) for name in ("first", "lyon")}, tmp_path / "first"
    cable = link(hosts["lyon"], hosts["first"], rate_mbit=0.2)
    (tmp_path / "train.py").write_text(SCRIPT)
    (tmp_path / "hasty.py").write_text(HASTY_LAUNCHER)

    def launch(site, *words):
        words = ["launch", *words, "--learners", 1, "--gpus", 0, "--out", site, "train.py"]
        return program(*words, script=tmp_path / "hasty.py", place=hosts[site], cwd=tmp_path)

    def says(launcher, text):
        return launcher.wait_line(text, stream="stdout", timeout_s=150)

    first = launch("first", "--listen", f"{cable.address(hosts['first'])}:0", "--setting", "num_fragments=4")
    training(out, "learner-0")
    assert run_diloco("invite", "first", "lyon", cwd=tmp_path).returncode == 0
    lyon = launch("lyon", "--join", "lyon.invite")
    assert "waiting for the model" in says(first, "lyon adds little") and "[site-idle]" in says(lyon, "adds little")
    cable.change(rate_mbit=100)
    says(first, "lyon counts again")
    assert run_diloco("stop", out, place=hosts["first"]).returncode == 0
    assert first.wait(100) == lyon.wait(100) == 0, logs(out)

    found = json.loads((out / "result.json").read_text())["gain"]
    here, there = found["sites"]
    for row in found["sites"]:
        assert sum(row[key] for key in row if key.endswith("_s")) == pytest.approx(found["seconds"], abs=0.01)
    assert there["downloading_s"] > 6 > here["downloading_s"] and min(there["absent_s"], there["starting_s"]) > 0
    assert 0.1 < here["evaluating_s"] / here["merged_s"] < 0.3  # The script spends a fifth so, or less on a busy host.
    assert f"The run has trained on {found['tokens']:,} tokens" in report_of(out)
    assert 0.8 < found["speed_up"] < 1.1 * found["tokens"] / here["tokens"] and there["tokens"] > 0
    speed = says(first, f"2 sites trained {found['speed_up']:.1f} times as fast")
    assert re.search(r"lyon spent \d+%", says(first, "Of that time")) and says(lyon, "2 sites trained")
    with closing(Browser(installed("chromium-headless-shell"), tmp_path / "profile")) as browser:
        browser.open((out / "report.html").as_uri())
        assert until(lambda: browser.texts("#gain p"))[0] == speed.strip().removeprefix("[diloco] ")
        assert browser.texts("#gain td:first-child") == ["the first site", "lyon"]
        (tmp_path / "report.png").write_bytes(browser.screenshot())
