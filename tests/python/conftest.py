"""Fixtures every Python test may use: factories for real processes and for hosts.

    def test_x(syncer, learner): s = syncer(min_quorum=2); a = learner(s, "a", steps=100); ...
    @pytest.mark.netns
    def test_y(host): a, b = host("a"), host("b"); ...
    def test_z(sized): for _ in range(sized("kills", 6, 100)): ...

What a factory made is ended after the test, newest first; if the test failed, its output is part of the report.
"""

from __future__ import annotations

import functools
import gc
import json
import logging
import math
import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

# Models this small are slower with more threads, on a busy machine many times: OpenMP's threads spin while they wait.
os.environ.setdefault("OMP_NUM_THREADS", "1")

import durations
import pytest
import torch
from launch import FRAMEWORKS, forks, output_of
from recovering import Trainer
from slow import is_slow
from tap import Tap
from tiny_learner import TinyLearner
from toys import dead_address
from warm_starts import relayed_to

import diloco
from diloco._lab.testing import Host, LearnerProcess, Link, Process, SyncerProcess, connect, missing

# Started in the background of a shell, pytest inherits an ignored SIGINT, and would hand it on to every child.
if signal.getsignal(signal.SIGINT) == signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
if signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:  # Under nohup, the launchers would inherit that too.
    signal.signal(signal.SIGHUP, lambda *_: None)

SOAK = os.environ.get("DILOCO_SOAK") == "1"
SOAK_LIMIT_S = 1800
_processes = pytest.StashKey[list[Process]]()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Any:
    """The frameworks that the tests import make a million lasting objects, which no garbage collection need visit."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "netns: needs network namespaces (root); with CI=true a skip is a failure")
    config.addinivalue_line("markers", "frameworks: its warm starts have transformers, Lightning and PEFT imported")
    config.addinivalue_line("markers", "device: uses the fixture `device`; nobody writes this mark")
    config.addinivalue_line("markers", "gpu: its `device` is cuda; nobody writes this mark")
    config.addinivalue_line("markers", "soak: uses the fixture `sized`; nobody writes this mark")
    config.addinivalue_line("markers", "slow: tests/suites.toml leaves it to `make soak`; nobody writes this mark")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """The slowest files first, after those that have no record yet."""
    seconds = durations.recorded()
    items.sort(key=lambda item: -seconds.get(item.path.stem, math.inf))


def pytest_itemcollected(item: pytest.Item) -> None:
    """`-m soak` selects the tests that are larger with DILOCO_SOAK=1; their time limit is then larger too. `-m device`
    selects those that run on every device, `-m gpu` their cases for CUDA, and `-m slow` those that CI leaves out."""
    if is_slow(item.path, item.name):
        item.add_marker("slow")
    if "device" in getattr(item, "fixturenames", ()):
        item.add_marker("device")
        if hasattr(item, "callspec") and item.callspec.params.get("device") == "cuda":
            item.add_marker("gpu")
    if "sized" in getattr(item, "fixturenames", ()):
        item.add_marker("soak")
        if SOAK:
            item.add_marker(pytest.mark.timeout(SOAK_LIMIT_S), append=False)


@functools.cache
def _why_no_hosts() -> str:
    return missing()


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("netns") and (why := _why_no_hosts()):
        if os.environ.get("CI") == "true":
            pytest.fail(f"network tests must run in CI: {why}", pytrace=False)
        pytest.skip(why)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Any:
    report = yield
    if report.when == "call" and report.failed:
        for process in item.stash.get(_processes, []):
            report.sections.append((f"output of {process.name}", process.tail()))
    return report


@pytest.fixture(autouse=True)
def loggers_as_they_were() -> Iterator[None]:
    """A level or filter that outlived its test would hide lines from whichever tests the worker takes next."""
    loggers = [one for one in (logging.root, *logging.root.manager.loggerDict.values()) if hasattr(one, "level")]
    before = [(one, one.level, one.filters.copy(), one.propagate) for one in loggers]
    yield
    for logger, level, filters, propagate in before:
        logger.filters, logger.propagate = filters, propagate
        if logger.level != level:  # Setting it clears the cache of every logger.
            logger.setLevel(level)


@pytest.fixture
def sized(record_property: Callable[[str, object], None]) -> Callable[[str, int, int], int]:
    """sized("kills", 6, 100): how many; the second with DILOCO_SOAK=1. It is part of the soak report."""

    def choose(what: str, ci: int, soak: int) -> int:
        size = soak if SOAK else ci
        record_property(what, size)
        return size

    return choose


@functools.cache
def _why_no_cuda() -> str:
    if not torch.cuda.is_available():
        return "no CUDA device that this torch can use"
    if not torch._C._dispatch_has_kernel_for_dispatch_key("diloco::rda_merge", "CUDA"):
        return "this build of diloco has no CUDA kernels (CMAKE_ARGS=-DDILOCO_USE_CUDA=ON)"
    return ""


@pytest.fixture(params=["cpu", "cuda"])
def device(request: pytest.FixtureRequest) -> str:
    """The same test on the CPU and on a GPU. `make test-gpu` runs those that use it, and there a skip is a failure."""
    name: str = request.param
    if name == "cuda" and (why := _why_no_cuda()):
        if os.environ.get("REQUIRE_GPU") == "1":
            pytest.fail(why, pytrace=False)
        pytest.skip(why)
    return name


@pytest.fixture
def nobody() -> Iterator[str]:
    """An address where connecting is refused."""
    with dead_address() as address:
        yield address


@pytest.fixture
def cleanup() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def process(request: pytest.FixtureRequest, cleanup: ExitStack) -> Callable[..., Any]:
    """process(SyncerProcess, ...): starts one, and ends it after the test."""
    started = request.node.stash.setdefault(_processes, [])

    def start(kind: Callable[..., Any], *arguments: Any, **options: Any) -> Process:
        new: Process = kind(*arguments, **options)
        started.append(new)
        cleanup.callback(new.close)
        return new

    return start


@pytest.fixture
def syncer(process: Callable[..., Any]) -> Callable[..., SyncerProcess]:
    """syncer(min_quorum=2, ...): a running native syncer on a port the kernel chose."""
    return functools.partial(process, SyncerProcess)


@pytest.fixture
def learner(process: Callable[..., Any]) -> Callable[..., TinyLearner]:
    """learner(syncer or endpoint, "a", steps=100, ...): a running tiny_learner.py."""

    def start(at: SyncerProcess | Tap | str, learner_id: str, **options: Any) -> TinyLearner:
        endpoint = at if isinstance(at, str) else at.endpoint
        new: TinyLearner = process(TinyLearner, endpoint, learner_id, forks=forks(), **options)
        return new

    return start


@pytest.fixture
def program(process: Callable[..., Any]) -> Callable[..., LearnerProcess]:
    """program(code="...") or program(script=path) or program(module=name): any Python program, as a fork. With
    `forks=None` it is a new interpreter."""
    return functools.partial(process, LearnerProcess, forks=forks())


@pytest.fixture
def warm_starts(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Python programs that other programs start are forks, too. warm_starts.py says how they differ."""
    with relayed_to(forks(FRAMEWORKS) if request.node.get_closest_marker("frameworks") else forks()) as variables:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        yield


@pytest.fixture
def warm_scripts(warm_starts: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only scripts are forks. Launchers and torchrun, which are modules, keep their places in the process tree."""
    monkeypatch.setenv("WARM_SCRIPTS_ONLY", "1")


@pytest.fixture
def trainer(cleanup: ExitStack) -> Callable[..., Trainer]:
    """trainer(syncer, "a"): a learner in this process, with AdamW, a scheduler and a position in its data."""

    def start(*arguments: Any, **options: Any) -> Trainer:
        new = Trainer(*arguments, **options)
        cleanup.callback(new.opt.close, 0.5)
        return new

    return start


@pytest.fixture
def tap(cleanup: ExitStack) -> Callable[[SyncerProcess | str], Tap]:
    """tap(syncer): a relay in front of it that can freeze a connection at a chosen byte."""

    def start(target: SyncerProcess | str) -> Tap:
        return cleanup.enter_context(Tap(target if isinstance(target, str) else target.endpoint))

    return start


@pytest.fixture
def audit(tmp_path: Path) -> Callable[..., dict[str, Any]]:
    """audit(log, ..., ledgers=dir): the report of diloco/audit.py over what a run left; fails if it is not exact."""

    def run(*logs: Path, ledgers: Path) -> dict[str, Any]:
        report = tmp_path / "audit.json"
        script = Path(diloco.__file__).parent / "audit.py"
        output_of(sys.executable, "-I", script, *logs, "--ledger-dir", ledgers, "--json", report, timeout_s=60)
        result: dict[str, Any] = json.loads(report.read_text())
        return result

    return run


class Run:
    """A whole run in one folder: event logs of every incarnation of the syncer, ledger files of every learner."""

    def __init__(self, folder: Path, process: Callable[..., Any], audit: Callable[..., dict[str, Any]]) -> None:
        self.ledgers = folder / "ledgers"
        self.ledgers.mkdir()
        self.logs: list[Path] = []
        self._folder, self._process, self._audit = folder, process, audit

    def _next_log(self) -> Path:
        self.logs.append(self._folder / f"events-{len(self.logs)}.jsonl")
        return self.logs[-1]

    def syncer(self, **options: Any) -> SyncerProcess:
        """Short heartbeats and a round every few steps, so that tests are quick."""
        quick = {"sync_every": 8, "num_fragments": 4, "heartbeat_interval_s": 0.2, "heartbeat_timeout_s": 1.5}
        new: SyncerProcess = self._process(SyncerProcess, event_log=self._next_log(), **quick | options)
        return new

    def restart(self, old: SyncerProcess) -> SyncerProcess:
        """A syncer without any state on the port of the old one."""
        new: SyncerProcess = self._process(old.restart, event_log=self._next_log())
        return new

    def learner(self, at: SyncerProcess | Tap | str, learner_id: str, **options: Any) -> TinyLearner:
        endpoint = at if isinstance(at, str) else at.endpoint
        options = {"dir": self.ledgers, "width": 64, **options}
        new: TinyLearner = self._process(TinyLearner, endpoint, learner_id, forks=forks(), **options)
        return new

    def end(self, syncer: SyncerProcess, *learners: TinyLearner) -> dict[str, Any]:
        """Lets everybody leave in good order; the audit's report, which must be exact."""
        for one in learners:
            one.close_stdin()
        for one in learners:
            one.finish()
        assert syncer.stop() == 0, syncer.tail()
        return self._audit(*self.logs, ledgers=self.ledgers)


@pytest.fixture
def run(tmp_path: Path, process: Callable[..., Any], audit: Callable[..., dict[str, Any]]) -> Run:
    return Run(tmp_path, process, audit)


@pytest.fixture(scope="session")
def ranks() -> Iterator[Callable[..., Any]]:
    """ranks("train", 2, how="fsdp", ...): a job of so many processes that run an island_*.py program."""
    from island_ranks import jobs

    with jobs() as start:
        yield start


@pytest.fixture
def host(cleanup: ExitStack) -> Callable[..., Host]:
    """host("a"): a new network namespace. Tests that use it carry the marker `netns`."""
    return lambda *arguments, **options: cleanup.enter_context(Host(*arguments, **options))


@pytest.fixture
def link(cleanup: ExitStack) -> Callable[..., Link]:
    """link(a, b, delay_ms=20, ...): a connection between two hosts."""
    return lambda *arguments, **options: cleanup.enter_context(connect(*arguments, **options))
