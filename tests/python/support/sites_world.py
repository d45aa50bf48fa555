"""Launched sites in network namespaces of their own. It gathers the Evidence of sites_rules.py from exit statuses,
files and /proc, and never reads what a launcher says."""

from __future__ import annotations

import hashlib
import json
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from counting import batches_in
from launch import SUPPORT, forks, slow_disk
from safetensors.torch import load_file
from sites_rules import FIRST, Ending, Evidence, Steps

from diloco._lab.testing import Host, Link, Process, connect
from diloco._lab.workload.tail import Tail
from diloco._model.native import _C
from diloco._tools.replay.replay import write_safetensors

SETTINGS = 'num_fragments = 4\nweights = "equal"\n'  # Beside the large last steps, others would be rounded away.
HANG_S, STOP_S, HOSTED_WITHIN_S = 8, 30, 25
SLOW_DISK_BYTES_PER_S = 10e6  # The syncer of a large scenario then stores only about every fifth sync.


class BrokenOff(Exception):
    """The scenario cannot go on, and the Evidence says why."""


@dataclass
class Site:
    name: str
    learners: list[str]
    ranks: int
    out: Path
    host: Host
    options: dict[str, object]
    cable: Link | None = None
    cut_until: float | None = None
    # These describe its present launch.
    launcher: Process | None = None
    expected: set[int] = field(default_factory=set)
    trained: bool = False
    script_failed_late: bool = False
    first_note: int = 0  # of its present launch
    inherited: dict[str, int] = field(default_factory=dict)  # the modification times of the files that it found

    def written_at(self, name: str) -> int:
        return (self.out / name).stat().st_mtime_ns if (self.out / name).exists() else 0

    def has_written(self, name: str) -> bool:
        return self.written_at(name) not in (0, self.inherited[name])

    def processes(self) -> dict[int, list[str]]:
        """Those on this site's host that a launch has started, with their arguments and variables."""
        found = {}
        for one in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if (one / "ns/net").samefile(self.host.path):
                    words = ((one / "cmdline").read_text() + (one / "environ").read_text()).split("\0")
                    if f"LAUNCHED_AT={self.out}" in words:
                        found[int(one.name)] = words
        return found

    def learner(self, name: str) -> int | None:
        return self._child(f"DILOCO_LEARNER_ID={name}")

    def shard(self, index: int) -> int | None:
        return self._child(f"{index}/{self.options['shards']}")

    def _child(self, word: str) -> int | None:
        """The shard or the learner with this argument or variable, and not one of its ranks."""
        found = ((pid, words) for pid, words in self.processes().items() if word in words)
        return next((pid for pid, words in found if not any(one.startswith("RANK=") for one in words)), None)


def checksum(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()[:12] if file.exists() else ""


class World:
    """`shapes` has the learners and ranks of each site. A third site reaches the first through a SOCKS proxy.

    A large run has one shard, which paces its writes, and learners that economise on their copies. With
    `has_host`, the one joined site offers to host a shard.
    """

    patience_s = 200.0

    def __init__(
        self,
        folder: Path,
        shapes: list[tuple[int, int]],
        stack: ExitStack,
        has_trainer: bool,
        is_large: bool,
        has_host: bool = False,
    ) -> None:
        self._script = ["--trainer"] * has_trainer + [SUPPORT / "sites_script.py"] + ["trainer"] * has_trainer
        self._script += ["large"] * is_large
        self.is_large, self.has_host, self.shards = is_large, has_host, 1 if is_large else 2
        self.folder, self._stack, self._began = folder, stack, time.monotonic()
        self.seen, self.sites = Evidence(), []
        self.retired: set[str] = set()  # learners whose loops have ended before the budget
        self.published: Steps = {}  # what the run must not lose
        self.shard_of: dict[int, int] = {}  # by fragment
        self._merges: Counter[tuple[int, int]] = Counter()  # by the pid of a learner's rank 0, and by shard
        self._pids: dict[str, int] = {}  # by incarnation
        self.counted = 0  # the run's tokens when it last ended
        self._open_outages: list[tuple[list[range], int]] = []
        self._notes = Tail(folder / "notes.jsonl")
        self._batches = Tail(folder / "batches.jsonl")
        (folder / "orders").mkdir()
        for name, (learners, ranks) in zip(("paris", "lyon", "oslo"), shapes, strict=False):
            ids = [f"{name}.learner-{index}".removeprefix("paris.") for index in range(learners)]
            options = {"learners": learners, "ranks": ranks, "gpus": 0, "hang-s": HANG_S, "stop-s": STOP_S, "out": name}
            self.sites.append(Site(name, ids, ranks, folder / name, stack.enter_context(Host(name)), options))
        self.first, *self.joined = self.sites
        self._connect()
        (folder / "settings.toml").write_text(SETTINGS)
        self.first.options |= {"preset": "auto", "shards": self.shards, "max-tokens": 10**8}
        self.first.options["config"] = "settings.toml"
        self.follow_new_logs()

    def _connect(self) -> None:
        for site in self.joined:
            site.cable = self._stack.enter_context(connect(site.host, self.first.host))
            site.options["join"] = f"{site.name}.invite"
            site.options.pop("proxy", None)
            if self.has_host:
                site.options["listen"] = f"{site.cable.address(site.host)}:0"
            (self.folder / site.options["join"]).unlink(missing_ok=True)
        public = self.joined[0].cable.address(self.first.host)
        self.first.options["listen"] = f"{public}:0"
        for site in self.joined[1:]:
            site.host.run("ip", "route", "add", public, "dev", site.cable.device(site.host))
            proxy = self._start(site, SUPPORT / "socks_proxy.py", "127.0.0.1", public)
            site.options["proxy"] = proxy.wait_line(":", stream="stdout")

    def hand_over(self, heir: Site) -> None:
        """Gives all sites the commands with which `heir` takes the run over. The settings come from its copy."""
        of_first = {name: self.first.options[name] for name in ("shards", "max-tokens", "stop-s")}
        for site in self.sites:
            site.options = {name: site.options[name] for name in ("learners", "ranks", "gpus", "hang-s", "out")}
            site.options["stop-s"] = STOP_S
            site.learners = [f"{site.name}.learner-{index}" for index in range(len(site.learners))]
        self.first, self.joined = heir, [site for site in self.sites if site is not heir]
        self._connect()
        heir.options |= of_first | {"take-over": None}
        self.retired, self.seen.went_back = set(), False
        self.seen.notes.append({"event": "renewed"})
        self.follow_new_logs()

    def note_outage(self, of_one_shard: bool = False) -> None:
        kinds = [self.seen.outages] + [self.seen.shard_outages] * (of_one_shard and self.shards > 1)
        self._open_outages += [(kind, len(self.seen.batches)) for kind in kinds]

    def end_outages(self) -> None:
        while self._open_outages:
            kind, start = self._open_outages.pop()
            kind.append(range(start, len(self.seen.batches)))

    def follow_new_logs(self) -> None:
        names = ["events.jsonl"] if self.shards == 1 else [f"events-{shard}.jsonl" for shard in range(self.shards)]
        self._logs = [Tail(self.first.out / name) for name in names]

    def state_folders(self) -> list[Path]:
        state, shards = self.first.out / "state", self.shards
        return [state] if shards == 1 else [state / f"shard-{shard}-of-{shards}" for shard in range(shards)]

    def tell(self, text: str) -> None:
        print(f"{time.strftime('%T')} {time.monotonic() - self._began:5.1f} s  {text}", flush=True)

    def order(self, name: str, value: int = 1) -> None:
        """For sites_script.py. The value 0 takes the order back."""
        (self.folder / "orders/draft").write_text(str(value))
        (self.folder / "orders/draft").replace(self.folder / "orders" / name)

    def _start(self, site: Site, *words: object, **env: str) -> Process:
        argv = [sys.executable, *map(str, words)]
        if self.is_large:
            env |= slow_disk(self.folder, site.out / "state", SLOW_DISK_BYTES_PER_S)
        process = Process(argv, name=site.name, place=site.host, cwd=self.folder, env=env, forks=forks())
        self._stack.callback(process.close)
        return process

    def command(self, site: Site, verb: str, *words: object) -> None:
        """Runs `diloco VERB DIRECTORY ...` on the site's host, which must succeed."""
        process = self._start(site, "-m", "diloco", verb, site.name, *words)
        self.until(lambda: not process.running, f"`diloco {verb}` at {site.name}")
        assert process.wait() == 0, process.tail()

    def launch(self, site: Site) -> None:
        self.tell(f"{site.name} is launched")
        site.expected, site.trained, site.script_failed_late = set(), False, False
        site.first_note = len(self.seen.notes)
        site.inherited = {name: site.written_at(name) for name in ("address", "model.safetensors", "result.json")}
        self.order("budget", self.first.options["max-tokens"])
        options = (f"--{name}={value}".removesuffix("=None") for name, value in site.options.items())
        words = "-m", "diloco", "launch", *options, *self._script
        site.launcher = self._start(site, *words, LAUNCHED_AT=str(site.out))

    def close(self) -> None:
        """Ends what a scenario that broke off has left running."""
        for site in self.sites:
            if site.launcher:
                site.launcher.close()
                self._keep_output(site)
            for pid in site.processes():
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def _keep_output(self, site: Site) -> None:
        with (self.folder / f"{site.name}.txt").open("a") as file:
            print("--- a launch", *site.launcher.stdout_lines, *site.launcher.stderr_lines, sep="\n", file=file)

    def rank(self, learner: str, rank: int = 0) -> int | None:
        """The process that has last begun to train as this rank, if it still runs."""
        wanted = {"event": "trains", "learner": learner, "rank": rank}.items()
        pid = next((note["pid"] for note in reversed(self.seen.notes) if wanted <= note.items()), None)
        with suppress(OSError):
            return pid if Path(f"/proc/{pid}/cwd").readlink() == self.folder else None
        return None

    def heal(self) -> None:
        """Launches the sites that have ended, and returns when every shard has merged every learner again."""
        self.until(lambda: all(site.cut_until is None for site in self.sites), "the cuts to end")
        if not self.first.launcher:
            self.launch(self.first)
            self.until(lambda: self.first.has_written("address"), "the syncer to start")
        for site in self.joined:
            if not (self.folder / site.options["join"]).exists():
                self.command(self.first, "invite", site.name, *["--may-host"] * self.has_host)
            if not site.launcher:
                self.launch(site)
        before, start = self._merges.copy(), len(self.seen.batches)
        for site in self.sites:
            for name in sorted(set(site.learners) - self.retired):
                self.until(lambda name=name: self._is_merged(name, before), f"{name} to be merged")
            site.trained = True
        self.seen.recoveries.append(range(start, len(self.seen.batches)))
        self.end_outages()
        self.tell("all sites train")

    def await_host(self) -> None:
        """Gives a shard the time to move. After a fault of the host, or a take-over, it may rightly stay."""
        end = time.monotonic() + (HOSTED_WITHIN_S if self.seen.hosted_acts else self.patience_s)
        self.until(lambda: self._is_hosted() or time.monotonic() > end, "a shard to be hosted")
        self.seen.hosted_acts += self._is_hosted()
        self.heal()

    def _is_hosted(self) -> bool:
        return any((folder / "hosted-log.json").exists() for folder in self.state_folders())

    def await_pacing(self) -> None:
        def is_ahead_of_the_cut() -> bool:
            with suppress(FileNotFoundError):
                return '"later"' in (self.first.out / "state/manifest.json").read_text()

        self.until(is_ahead_of_the_cut, "the syncer to pace its writes")

    def read_lost_samples(self) -> None:
        """Returns when the run has read, without a gap, as many samples as it has begun so far."""
        begun = len({sample for row in self.seen.batches for sample in row["samples"]})
        self.until(
            lambda: (read := self._read())[:1] == [0] and read[1] >= begun, f"the first {begun} samples to be read"
        )

    def _read(self) -> list[int]:
        """Returns the spans of samples that the stored run counts as read."""
        with suppress(FileNotFoundError, LookupError):
            stored = json.loads((self.state_folders()[0] / "manifest.json").read_text())["manifest"]
            newest = max(stored.get("later", ()), key=lambda records: records["versions"], default=stored)
            return json.loads(newest["data"])["datasets"][0]["read"]
        return []

    def batches_in_model(self) -> list[set[int]]:
        return batches_in(load_file(self.first.out / "model.safetensors"))

    def _is_merged(self, learner: str, before: Counter[tuple[int, int]]) -> bool:
        """A learner that is about to end may still get one contribution into each fragment."""
        pid, new = self.rank(learner), self._merges - before
        return all(new[pid, shard] > list(self.shard_of.values()).count(shard) for shard in range(self.shards))

    def await_end(self, *sites: Site) -> None:
        for site in sites:
            self.until(lambda site=site: not site.launcher, f"{site.name} to end")
        if len(sites) == len(self.sites):
            last = {end.site: end for end in self.seen.endings}
            self.seen.joint_endings.append({FIRST: last.pop(self.first.name), **last})

    def pass_time(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        self.until(lambda: time.monotonic() >= end, "time to pass")

    def until(self, holds: Callable[[], Any], what: str) -> Any:
        deadline = time.monotonic() + self.patience_s
        while True:
            self.look()
            if found := holds():
                return found
            if time.monotonic() > deadline:
                self.seen.waited_in_vain = what
                raise BrokenOff
            time.sleep(0.05)

    def look(self) -> None:
        ended = [site for site in self.sites if site.launcher and not site.launcher.running]
        self.seen.notes += self._notes.read()
        self.seen.batches += self._batches.read()
        for shard, log in enumerate(self._logs):
            for event in log.read():
                self._take(shard, event)
        for site in self.joined:
            if site.cut_until is not None and time.monotonic() > site.cut_until:
                self.tell(f"{site.name} is connected again")
                site.cable.plug()
                site.cut_until = None
        for site in ended:
            self._note_ending(site)

    def _take(self, shard: int, event: dict[str, Any]) -> None:
        if event["event"] == "join":
            self._pids[event["incarnation"]] = event["pid"]
        elif event["event"] == "merge":
            self._merges.update((self._pids[member["incarnation"]], shard) for member in event["members"])
        elif event["event"] == "end":
            self.counted = event["tokens"]
        elif event["event"] in ("init", "published"):
            fragment, steps = event["fragment"], event["version"][1]
            if event["event"] == "init":
                self.seen.beginnings.append((fragment, steps, self.published.get(fragment, 0)))
            self.published[fragment], self.shard_of[fragment] = steps, shard

    def _note_ending(self, site: Site) -> None:
        end = Ending(
            site.name,
            site.launcher.wait(),
            site.expected | ({1} if site.expected and site.script_failed_late else set()),
            site.trained,
            json.loads((site.out / "result.json").read_text()) if site.has_written("result.json") else None,
            checksum(site.out / "model.safetensors"),
            site.has_written("model.safetensors"),
            [" ".join(words[:5]) for words in site.processes().values() if site.trained],
        )
        # The first site does not wait for a learner elsewhere that is still restarting when the budget is spent.
        is_done = any(
            one["event"] == "done" and one["learner"].startswith(f"{site.name}.")
            for one in self.seen.notes[site.first_note :]
        )
        if (
            site is not self.first
            and site.expected
            and not is_done
            and (end.result or {}).get("codes") == ["files-not-kept"]
        ):
            end.expected = {1}
        if site is self.first and end.status >= 0:
            end.published = dict(self.published)
            end.stored, end.stored_model = self.stored()
            self.seen.read = self._read()
        self.tell(f"{site.name} has ended with status {end.status}")
        self.seen.endings.append(end)
        self._keep_output(site)
        site.launcher = None
        if end.status not in end.expected:
            raise BrokenOff

    def stored(self) -> tuple[Steps, str]:
        """The weights that the first site has on a disk, and the checksum of the model that they make."""
        rescued = self.first.out / "rescued"
        try:
            weights, versions, _ = _C.read_stored_weights(
                str(rescued if rescued.exists() else self.first.out / "state")
            )
        except (OSError, ValueError):
            return {}, ""
        write_safetensors(self.folder / "stored.safetensors", weights)
        return dict(enumerate(steps for _, steps in versions)), checksum(self.folder / "stored.safetensors")
