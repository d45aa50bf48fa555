"""Two sites of sites_world.py that stand for a large model. Theirs is small, and their link and disks are slower by
the same factor. They are launched with the defaults, and go through EVENTS in order."""

from __future__ import annotations

import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from itertools import product
from pathlib import Path
from random import Random

import sites_events
from launch import SUPPORT, slow_disk
from quiet import warnings_in
from sites_rules import Evidence
from sites_world import BrokenOff, Site, World

from diloco import audit
from diloco._checkpoint.run_directory import RunDirectory
from diloco._lab.testing import Process, connect

LINK_MBIT, DISK_BYTES_PER_S = 1000, 250e6
EVALUATION_S_PER_BILLION = 40
# With the default sizes, half of the small model would be in flight at once. Packets keep their size, so these shrink
# less than the model, and the link's queue is long enough for a few of each connection.
SCALED_SETTINGS, QUEUE_MS = "chunk_bytes = 8192\ncredit_window_bytes = 32768\n", 500
_ALWAYS_GIVEN = ("learners", "ranks", "gpus", "out")


class Stage(World):
    """A million parameters stand for a billion, on a link of 1 Mbit/s. A slower one would be full of heartbeats."""

    SCALE = 1000

    def __init__(self, folder: Path, stack: ExitStack, billions: float, step_s: float) -> None:
        super().__init__(folder, [(1, 2), (1, 2)], stack, has_trainer=True, is_large=True)
        sizes = 1e9 * billions / self.SCALE, step_s, EVALUATION_S_PER_BILLION * billions
        self._script = ["--trainer", SUPPORT / "rehearsal_script.py", *sizes]
        self.patience_s = 600 * billions + 200 * step_s
        for site in self.sites:
            site.options = {key: one for key, one in site.options.items() if key in (*_ALWAYS_GIVEN, "listen", "join")}
        (folder / "settings.toml").write_text(SCALED_SETTINGS)
        self.first.options |= {"max-tokens": 10**6, "config": "settings.toml"}

    def _connect(self) -> None:
        (site,) = self.joined
        cable = connect(site.host, self.first.host, rate_mbit=LINK_MBIT / self.SCALE, queue_ms=QUEUE_MS)
        site.cable = self._stack.enter_context(cable)
        site.options["join"] = f"{site.name}.invite"
        self.first.options["listen"] = f"{site.cable.address(self.first.host)}:0"

    def hand_over(self, heir: Site) -> None:
        budget = self.first.options["max-tokens"]
        for site in self.sites:
            site.options = {name: site.options[name] for name in _ALWAYS_GIVEN}
            site.learners = [f"{site.name}.learner-0"]
        self.first, self.joined = heir, [self.first]
        self._connect()
        heir.options |= {"max-tokens": budget, "take-over": None}
        self.follow_new_logs()

    def _start(self, site: Site, *words: object, **env: str) -> Process:
        env |= slow_disk(self.folder, site.out, DISK_BYTES_PER_S / self.SCALE)
        argv = [sys.executable, *map(str, words)]
        return self._stack.enter_context(Process(argv, name=site.name, place=site.host, cwd=self.folder, env=env))

    def said(self) -> Counter[str]:
        """Returns all lines of the launchers so far."""
        running = [line for site in self.sites if site.launcher for line in list(site.launcher.stdout_lines)]
        return Counter(running + [line for file in self.folder.glob("*.txt") for line in file.read_text().splitlines()])


def start(stage: Stage, _: Random) -> None:
    stage.launch(stage.first)
    stage.until(lambda: stage.published and all(stage.published.values()), "the first sync")
    stage.order("begun")


def join(stage: Stage, _: Random) -> None:
    stage.heal()


def evaluation(stage: Stage, _: Random) -> None:
    stage.order(f"evaluate-{stage.rank('learner-0')}")
    stage.until(lambda: any(note["event"] == "evaluated" for note in stage.seen.notes), "the evaluation")


def snapshot(stage: Stage, _: Random) -> None:
    """Takes the one that the launcher takes every hour, which has the moments for the learner that is killed next."""
    folder = RunDirectory(stage.first.out).next_snapshot(tokens=0)
    stage.command(stage.first, "snapshot", "--learners=learner-*", folder)


def kill(stage: Stage, dice: Random) -> None:
    sites_events.kill_rank(stage, dice)
    stage.heal()


def stop(stage: Stage, dice: Random) -> None:
    sites_events.stop_run(stage, dice)


def continuation(stage: Stage, _: Random) -> None:
    for site in stage.sites:
        stage.launch(site)
    stage.heal()


def take_over(stage: Stage, _: Random) -> None:
    """The first site is lost, and later joins the other. What was still on the link is lost with it."""
    (heir,) = stage.joined
    sites_events.power_off(stage, stage.first)
    heir.expected = {1}
    heir.launcher.send_signal(signal.SIGINT)
    stage.await_end(heir)
    sites_events.continue_at(stage, heir)


def end(stage: Stage, dice: Random) -> None:
    stage.read_lost_samples()
    sites_events.spend_budget(stage, dice)


OF_THE_LINK = {"slow-sync"}  # It cannot quite carry a sync of 8 B parameters in 16 steps of 2 s.
# Each event has the codes of the warnings that are true of it.
EVENTS: dict[Callable[[Stage, Random], None], set[str]] = {
    start: set(),
    join: set(),
    evaluation: set(),
    snapshot: set(),
    kill: set(),
    stop: set(),
    continuation: set(),
    take_over: {"work-not-delivered"},
    end: set(),
}


def bad_starts(seen: Evidence) -> Iterator[str]:
    """Every process begins with all of the run's weights, and all but the first of each rank with optimizer state.

    A site that joins has no state on its disk, and takes no moments across its slow link.
    """
    may_be_fresh = set(product(("learner-0", "lyon.learner-0"), (0, 1)))
    for note in (note for note in seen.notes if note["event"] == "trains"):
        rank, is_fresh = (note["learner"], note["rank"]), not note["adam_steps"]
        if note["foreign"] or note["dtype"] != "torch.bfloat16" or (is_fresh and rank not in may_be_fresh):
            yield f"a process began with {note}"
        if is_fresh:
            may_be_fresh.discard(rank)


def dropped_work(seen: Evidence) -> Iterator[str]:
    """No event cuts the link of a learner that goes on, so a process may lose only its last steps."""
    merged = set.intersection(*seen.parts or [set()])
    for pid in {row["pid"] for row in seen.batches}:
        own = {row["number"] for row in seen.batches if row["pid"] == pid}
        if dropped := sum(number < max(own & merged, default=0) for number in own - merged):
            yield f"process {pid} lost {dropped} of its {len(own)} steps while it trained"


def rehearse(folder: Path, billions: float, step_s: float) -> tuple[Evidence, dict[str, float], list[str]]:
    """Returns the evidence, the seconds of each event, and the warnings that were not true."""
    times, false = {}, []
    with ExitStack() as stack, suppress(BrokenOff):
        stage = Stage(folder, stack, billions, step_s)
        stack.callback(stage.close)
        for event, true in EVENTS.items():
            began, before = time.monotonic(), stage.said()
            event(stage, Random(0))
            times[event.__name__] = time.monotonic() - began
            false += (new := warnings_in(stage.said() - before, true, OF_THE_LINK))
            stage.tell("\n".join([f"-- {event.__name__} took {times[event.__name__]:.0f} s", *new]))
        stage.seen.parts = stage.batches_in_model()
        stage.seen.audit = audit.audit_files([site.out for site in stage.sites])
    return stage.seen, times, false
