"""A launch ends: every wait has a limit, a second SIGTERM insists, and absurd input is refused at once."""

import base64
import json
import signal
import zlib
from itertools import count
from types import SimpleNamespace

import pytest
from launch import run_diloco, run_python

from diloco._C_light import LearnerState, Order, ShardPlacement
from diloco._launcher.clusters import local
from diloco._launcher.core.events import Command, Ending, Exit, Kill, Observation, Open, Outcome, Rescue, Say, Terminate
from diloco._launcher.core.machine import Machine
from diloco._launcher.core.view import View
from diloco._launcher.hosting.host_shell import HostShell
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell import signals, status_feed
from diloco._launcher.sites.client import SyncerClient

TERM, HOUR = signal.SIGTERM, 3600
TRAINED = View(max_learners=9, versions={0: (1, 5)}, tokens=5, paused=True)


def end_of(seen_at, learners=0, frozen=True):
    """Returns when a first site ends, and how. Its processes end when it tells them to, unless they are `frozen`."""
    machine = Machine(LaunchOptions([], "run", learners, 1, 1, 0, None, 60, listen="a:1", patient=True), in_pod=False)
    start = Observation(answer=TRAINED, stored={0: 4}, results={Open(): Ending(Outcome.FINISHED)})
    ended, results = {}, {}
    for now in count(step=5):
        seen = start if now < 100 else seen_at(now)._replace(results=results)
        actions = machine.handle(seen._replace(ended=ended | dict(seen.ended)), now)
        ended = {one.name: Ending(Outcome.KILLED) for one in actions if isinstance(one, Kill if frozen else Terminate)}
        results = {one: Ending(Outcome.FAILED) for one in actions if one == Rescue()}
        if ends := [one for one in actions if isinstance(one, Exit)]:
            return now - 100, {failure.code for failure in ends[0].failures}
        assert now < 7 * HOUR


@pytest.mark.parametrize(
    ("facts", "learners", "limit_s"),
    [
        ({"signals": [TERM]}, 0, 180),
        ({"signals": [TERM]}, 1, 180),
        ({"signals": [TERM, TERM]}, 0, 0),
        ({"signals": [TERM, TERM]}, 1, 10),
        ({"signals": [signal.SIGINT]}, 1, HOUR),
        ({"stop_asked": True}, 0, HOUR),
        ({}, 1, 6 * HOUR),
        ({"answer": View(awaits_weights=True)}, 0, 6 * HOUR),
        ({"answer": TRAINED._replace(storage_error="no space"), "stop_asked": True}, 0, 6 * HOUR),
    ],
)
def test_a_syncer_that_cannot_be_used_is_given_up(facts, learners, limit_s):
    took_s, codes = end_of(lambda _: Observation(stored={0: 4}, **facts), learners)
    assert limit_s <= took_s <= limit_s + 150 and "weights-lost" in codes
    assert ("syncer-lost" in codes) == (limit_s > 0)


@pytest.mark.parametrize(("invited", "waited_s"), [(["lyon"], 300), ([], 0)])
def test_a_revoked_site_is_not_awaited(invited, waited_s):
    """Lyon's launcher still asks, so its vanished learner might be restarting."""

    def seen_at(now):
        member = LearnerState("1", 9, False, False, True, silent_s=now - 100)
        view = TRAINED._replace(members={"lyon.learner-0": member}, asked_s={"lyon": 0})
        view = view._replace(confirmed={"lyon": view.saved})
        ended = {"learner-0": Ending(Outcome.FINISHED)} if now == 105 else {}
        return Observation(ended, view, {0: 5}, invited=["lyon"] if now == 100 else invited)

    assert waited_s <= end_of(seen_at, learners=1, frozen=False)[0] <= waited_s + 50


@pytest.mark.parametrize(("by_scheduler", "pause_s", "counted"), [(False, 2, 2), (False, 0.1, 1), (True, 2, 1)])
def test_a_second_sigterm_insists_unless_it_is_an_echo(by_scheduler, pause_s, counted, monkeypatch):
    with signals.counted_signals(by_scheduler=by_scheduler) as received:
        for now in (100, 100 + pause_s):
            monkeypatch.setattr(signals.time, "monotonic", lambda now=now: now)
            signal.raise_signal(TERM)
    assert received == [TERM] * counted


@pytest.mark.parametrize(
    "words",
    [
        "--learners 1e9",
        "--gpus 1e9",
        "--ranks 1e9",
        "--slurm --nodes 1e9",
        "--stop-s nan",
        "--learners 200 --ranks 200",
    ],
)
def test_an_absurd_number_is_refused(words, tmp_path):
    done = run_diloco("launch", *words.split(), "-m", "train", cwd=tmp_path)
    assert done.returncode == 2 and words.split()[-2] in done.stderr and not any(tmp_path.iterdir()), done.stderr


@pytest.mark.parametrize("damage", ["nested", "twice"])
def test_an_absurd_invitation_is_refused(damage, nobody, tmp_path):
    fields = {"format": 1, "site": "lyon", "address": f"{nobody},{nobody}"}
    fields |= {"syncer_key": "a", "public_key": "b", "secret_key": "c"}
    body = b"[" * 200000 + b"]" * 200000 if damage == "nested" else json.dumps(fields).encode()
    letters = base64.b32encode(body + zlib.crc32(body).to_bytes(4, "big")).decode().rstrip("=")
    (tmp_path / "file").write_text(f"-----BEGIN DILOCO INVITATION-----\n{letters}\n-----END DILOCO INVITATION-----\n")
    done = run_diloco("launch", "--join", "file", "-m", "train", cwd=tmp_path)
    assert done.returncode == 2 and done.stderr.startswith("diloco launch: --join"), done.stderr


def test_an_offer_to_a_first_site_that_keeps_its_shards_is_declined(nobody, tmp_path):
    options = LaunchOptions([], str(tmp_path), 1, 1, 1, 0, None, 60, join=nobody, site="lyon", hosts_at=["a:1"])
    view = View(max_learners=9, placement=ShardPlacement())
    seen = HostShell(options, local.placement(options), SyncerClient(nobody, None)).add_to(Observation(answer=view))
    (said,) = (one for one in Machine(options, in_pod=False).handle(seen, 0) if isinstance(one, Say))
    assert said.code == "may-not-host" and "--may-host" not in said.text


def test_a_users_pause_outlasts_a_restart_of_the_syncer():
    machine = Machine(LaunchOptions([], "run", 0, 1, 1, 0, None, 60, listen="a:1"), in_pod=False)
    paused, resumed = Observation(answer=TRAINED), Observation(answer=TRAINED._replace(paused=False))
    seen = [paused, paused._replace(results={Open(): Ending(Outcome.FINISHED)}), paused]
    seen += [Observation({"syncer": Ending(Outcome.KILLED)}), Observation(), resumed, resumed, paused, resumed]
    assert [now for now, one in enumerate(seen) if Command(Order.PAUSE) in machine.handle(one, now)] == [5, 6]


@pytest.mark.parametrize(("is_shown", "in_second_minute"), [(False, 2), (True, 30)])
def test_the_status_is_read_after_news_and_otherwise_only_to_show_it(monkeypatch, is_shown, in_second_minute):
    """The launcher looks four times a second, and a round is merged every second."""
    clock, read_at, feed = SimpleNamespace(now=0.0), [], status_feed.StatusFeed()
    monkeypatch.setattr(status_feed, "time", SimpleNamespace(monotonic=lambda: clock.now))
    client = SimpleNamespace(poller=SimpleNamespace(status_pause_s=0), status=lambda of_all: read_at.append(clock.now))
    for turn in range(484):
        clock.now = turn / 4
        feed.follow(client, View(rounds_merged=turn // 4, paused=turn > 480), None, is_shown=is_shown)
    assert sum(60 <= at < 120 for at in read_at) == in_second_minute and read_at[-3:] == [120.25, 120.5, 120.75]


STOPS_A_STUBBORN_RANK = """
import sys
from diloco._base.launch import update_launch
from diloco._launcher.node import island, nodes
from torch.distributed.elastic.multiprocessing.api import SubprocessContext

close = SubprocessContext._close
SubprocessContext._close = lambda ranks, death_sig, timeout: (print("waits", timeout), close(ranks, death_sig, 0))
update_launch(grace_s=240)
rank = "import os, time; os.kill(os.getppid(), 15); time.sleep(100)"
print("status", island._torchrun(1, ["-c", rank], sys.argv[1], nodes.Nodes([], 0, 0), ""))
"""


def test_torchrun_leaves_a_signalled_rank_the_launchs_time_and_not_its_own(tmp_path):
    assert run_python("-c", STOPS_A_STUBBORN_RANK, tmp_path, cold=True).stdout == "waits 240\nstatus 143\n"
