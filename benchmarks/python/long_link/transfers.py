"""The rows that need only a syncer and learners: downloads, a restart of the syncer, and the rounds."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from way import PATIENCE_S, Options, Way, row

import diloco
from diloco._lab.bench.rows import Row
from diloco._lab.testing import Host, Keys, Process, ProcessError, SyncerProcess


class Exported(NamedTuple):
    seconds: float
    peak_bytes: int  # of one of the commands


class Run:
    """A syncer on the near host, and a learner on each of `hosts`. It begins once all fragments have been merged."""

    def __init__(self, way: Way, *hosts: Host, stored: bool = False, route: Callable[[str], str] = str) -> None:
        self.way, self.keys = way, Keys(way.folder, "near", "far", "@operator")
        options = ["--state-dir", str(way.folder / "state")] if stored else []
        self.syncer = way.enter_context(
            SyncerProcess(bind=f"{way.address}:0", place=way.near, keys=self.keys, preset="auto", options=options)
        )
        self.learners = [self._start(host, route if host is way.far else str) for host in hosts]
        self.await_all(lambda version: version[1] > 0)

    def _start(self, host: Host, route: Callable[[str], str]) -> Process:
        words = route(self.syncer.endpoint), host.name, self.way.options.millions, self.way.options.step_s
        script = Path(__file__).resolve().with_name("learner.py")
        return self.way.python(host, script, *words, env=self.keys.environment(host.name))

    def await_all(self, reached: Callable[[list[int]], bool] = bool) -> dict[str, Any]:
        """The last learner's next step at which it holds such versions of all fragments."""
        last = self.learners[-1]
        return last.wait_for(
            "step", lambda step: all(map(reached, step["versions"])), start=last.mark(), timeout_s=PATIENCE_S
        )

    def await_complete_rounds(self) -> None:
        """Returns once no whole fragment has been sent for three syncs. Those would fill the link too."""
        before = None
        while before != (before := self.syncer.status()["downlink"]["images"]):
            self.syncer.wait_merges("far", 48, timeout_s=PATIENCE_S)

    def pause(self) -> None:
        """Returns once no round is under way."""
        self.way.near.call(lambda: diloco.ctl(self.syncer.endpoint, "pause", **self.keys.files("@operator")))
        while True:
            status = self.syncer.status()
            held = self.await_all()["versions"]
            if not status["rounds"] and held == [fragment["version"] for fragment in status["fragments"]]:
                return

    def export(self, *flags: str, at_once: int = 1) -> Exported:
        """On the far host, from the start of the processes to their end."""
        began, peak, env = time.monotonic(), 0, self.keys.environment("far")
        words = "-m", "diloco", "export", *flags, self.syncer.endpoint
        commands = [self.way.python(self.way.far, *words, f"model-{index}", env=env) for index in range(at_once)]
        while any(command.running for command in commands):
            with suppress(OSError, ProcessError):  # It has just ended.
                peak = max(peak, commands[0].memory_bytes("VmHWM"))
            time.sleep(0.01)
        seconds = time.monotonic() - began
        for command in commands:
            command.wait_success(PATIENCE_S)
        return Exported(seconds, peak)

    def restart(self) -> float:
        """Kills the syncer. Returns what the last learner receives until it has all fragments of the next one."""
        self.syncer.kill()
        time.sleep(2e-3 * self.way.options.round_trip_ms)
        before = self.await_all()
        self.syncer = self.way.enter_context(self.syncer.restart())
        after = self.await_all(lambda version: version[0] > before["versions"][0][0])
        return float(after["bytes_in"] - before["bytes_in"])

    def rounds_mbit(self) -> float:
        """What the last learner moves in its busier direction."""
        first = self.await_all()
        time.sleep(self.way.options.seconds)
        last = self.await_all()
        return float(8e-6 * max(last[key] - first[key] for key in ("bytes_in", "bytes_out")) / (last["t"] - first["t"]))


def download(options: Options) -> Iterator[Row]:
    turns, model = range(options.turns), (1e-6 * options.model_bytes, "the model in f32")
    with Way(options) as way:
        raw, run = (way.raw_tcp_mbit(), "raw TCP"), Run(way, way.near)
        rates = [16e-6 * options.model_bytes / run.export(at_once=2).seconds for _ in turns]
        yield row("two_downloads", "Two downloads while the run trains", rates, "Mb/s", raw, ">=", 0.8)
        run.pause()
        times = [run.export().seconds for _ in turns]
        yield row("download", "One download", times, "s", (options.model_s, "the link's time in f32"), "<=", 1.5)
        before = way.far_bytes("rx")
        run.export("--reuse", "model-0")
        moved = [1e-6 * (way.far_bytes("rx") - before)]
        yield row("reuse", "A download of weights that are held", moved, "MB", model, "<=", 0.01)


def restart(options: Options) -> Iterator[Row]:
    """A kill during the rounds leaves the learner without the versions that were on their way, two at most."""
    model, moved = (1e-6 * options.model_bytes, "the model in f32"), []
    with Way(options) as way:
        run = Run(way, way.near, way.far, stored=True)
        for _ in range(options.turns):
            moved.append(1e-6 * run.restart())
            run.syncer.wait_merges("far", 16)
        yield row("restart", "Received after a kill during rounds", moved, "MB", model, "<=", 0.15)
        run.pause()
        yield row("restart_at_rest", "The same between rounds", [1e-6 * run.restart()], "MB", model, "<=", 0.01)


def rounds(options: Options) -> Iterator[Row]:
    """With four times the parameters and a quarter of the step, a sync needs more than its 16 steps."""
    for trip_ms in (0.2 * options.round_trip_ms, options.round_trip_ms, 3 * options.round_trip_ms):
        bound = replace(options, millions=4 * options.millions, step_s=options.step_s / 4, round_trip_ms=trip_ms)
        with Way(bound) as way:
            raw, run = (way.raw_tcp_mbit(), "raw TCP in one direction"), Run(way, way.near, way.far)
            run.await_complete_rounds()
            rates = [run.rounds_mbit() for _ in range(options.turns)]
        yield row(f"rounds_{trip_ms:g}", f"Rounds at {trip_ms:g} ms", rates, "Mb/s", raw, ">=", 0.9)


def scale(options: Options) -> Iterator[Row]:
    small, large = (_costs(replace(options, millions=times * options.millions)) for times in (1, 10))
    for (name, text, unit), cost in small.items():
        baseline = 10 * cost, "ten times that of the small model"
        yield row(f"scale_{name}", f"Ten times the size: {text}", [large[name, text, unit]], unit, baseline, "<=", 1.1)


def _costs(options: Options) -> dict[tuple[str, str, str], float]:
    with Way(options) as way:
        run = Run(way, way.near, stored=True)
        whole = run.export()
        run.pause()
        keys = run.keys.environment("near")
        way.python(way.near, "-m", "diloco", "export", run.syncer.endpoint, "held", env=keys).wait_success(PATIENCE_S)
        reused, peak = run.export("--reuse", "held"), run.syncer.memory_bytes("VmHWM")
        began = time.monotonic()
        run.restart()
        return {
            ("download", "a download", "s"): whole.seconds,
            ("reuse", "one of weights that are held", "s"): reused.seconds,
            ("restart", "a restart of the syncer", "s"): time.monotonic() - began,
            ("export_memory", "memory of the download", "MB"): 1e-6 * whole.peak_bytes,
            ("syncer_memory", "memory of the syncer", "MB"): 1e-6 * peak,
        }
