"""One run from start to end: a launch with a kill and a return, the audit, the two baselines, and the paired run."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from diloco._base.display.command import CommandError, handling
from diloco._checkpoint.atomic import replace_text
from diloco._lab.demo.evaluate import evaluate
from diloco._lab.demo.plan import PRESET, REFERENCE, SLOWDOWN, VICTIM, DemoFolder, DemoOptions, data_stream
from diloco._lab.demo.record import DataParallelConfig, DemoRecord, KillRecord, Paired
from diloco._lab.demo.watch import Watcher
from diloco._lab.testing import Process, ProcessError
from diloco._lab.testing.child import child_environment
from diloco._lab.testing.processes import start_syncer
from diloco._lab.workload.tail import Tail

POLL_S, LINE_EVERY_S = 0.1, 10.0
CLOSE_PATIENCE_S = 120.0
MERGE_PATIENCE_S = 120.0  # includes the start of an interpreter that imports torch
PACE_STEPS = 8  # the speed of the slower learners follows the mean of so many steps of the fastest
PAIRS, QUICK_PAIRS = 60, 30
ONE_THREAD = {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}
DILOCO = [sys.executable, "-m", "diloco"]
LAUNCH = ["--learners", str(len(SLOWDOWN)), "--gpus", "0", "--preset", PRESET, "--hang-s", "60", "--stop-s", "10"]


def run_experiment(options: DemoOptions, path: Path, all_baselines: bool = True) -> DemoRecord:
    """Makes one run, and returns its record. Whatever happens, no child is alive afterwards.

    Without `all_baselines`, the data-parallel baseline and the paired run are left out.
    """
    folder, record = DemoFolder(path.resolve()), DemoRecord(options.seed, options.step_count(), reference=REFERENCE)
    if folder.run.exists():  # The launch would continue that run.
        raise CommandError(f"--keep: {path} has the files of an earlier run; name a new directory")
    watcher = Watcher(record, folder)
    with _launched(folder, options) as launch:
        _Training(folder, watcher, launch).run()
    record.audit = _audit(folder)
    _train_baselines(folder, record, all_baselines)
    if all_baselines:
        record.paired = _paired(folder, QUICK_PAIRS if options.quick else PAIRS, options.seed)
    evaluate(folder, record, watcher.origin)
    record.wall_s = watcher.now()
    return record


@contextmanager
def _launched(folder: DemoFolder, options: DemoOptions) -> Iterator[subprocess.Popen[bytes]]:
    """Runs `diloco launch` on the demo's own output. It gets none of the user's settings, and dies with the demo."""
    script = ["-m", "diloco._lab.demo.learner_process", str(folder.path), "{learner_dir}", str(options.seed)]
    command = ["setpriv", "--pdeathsig", "KILL", "--", *DILOCO, "launch", *LAUNCH, "--out", str(folder.run), *script]
    env = child_environment(ONE_THREAD | ({"TERM": "dumb"} if options.plain else {}))
    launch = subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, start_new_session=True)
    try:
        yield launch
    finally:
        with handling(signal.SIG_IGN, signal.SIGINT, signal.SIGTERM):  # A second signal must not cut this short.
            launch.terminate()
            with suppress(subprocess.TimeoutExpired):
                launch.wait(CLOSE_PATIENCE_S)
            launch.kill()
            launch.wait()


class _Training:
    """Kills a learner of the launch, lets it return, and tells all when to end. The launcher does the rest."""

    def __init__(self, folder: DemoFolder, watcher: Watcher, launch: subprocess.Popen[bytes]) -> None:
        self._folder, self._watcher, self._record, self._launch = folder, watcher, watcher.record, launch

    def run(self) -> None:
        record, now = self._record, self._watcher.now
        self._train(record.steps // 3, set(SLOWDOWN))
        victim = record.processes_of(VICTIM)[0]
        os.kill(victim.pid, signal.SIGKILL)
        victim.ended_s = now()
        record.kill = kill = KillRecord(VICTIM, victim.pid, int(signal.SIGKILL), victim.ended_s, victim.ended_s)
        self._train(record.steps // 2, SLOWDOWN.keys() - {VICTIM})
        self._folder.may_return.touch()
        self._train(record.steps, set(SLOWDOWN))
        record.status, record.trained_s = json.loads(_output(*DILOCO, "status", self._folder.run, "--json", "-")), now()
        self._folder.stop.touch()
        deadline = time.monotonic() + CLOSE_PATIENCE_S
        self._watch(lambda: self._launch.poll() == 0 or time.monotonic() > deadline)
        back = record.processes_of(VICTIM)[-1]
        if self._launch.returncode is None:
            raise ProcessError(f"the launch did not end within {CLOSE_PATIENCE_S:.0f} s of the end of training")
        if back is victim or back.joined_s is None:
            raise ProcessError(f"{VICTIM} has not joined again")
        again = min((one.t for one in record.rounds_with(back.incarnation)), default=None)
        record.kill = replace(kill, back_at_s=back.joined_s, back_incarnation=back.incarnation, merged_again_at_s=again)

    def _train(self, steps: int, learners: set[str]) -> None:
        """Waits for the reference learner's step, and then until these learners are merged into every fragment anew.

        How long that takes depends on the machine. If it never comes, a check fails.
        """
        began, record = self._watcher.now(), self._record
        self._watch(lambda: len(record.steps_of(REFERENCE)) >= steps and set(record.learners()) >= learners)
        deadline = time.monotonic() + MERGE_PATIENCE_S

        def is_merged(name: str) -> bool:
            last = record.processes_of(name)[-1]
            return last.ended_s is None and record.fragments_with(last, began) == record.fragments

        self._watch(lambda: all(map(is_merged, learners)) or time.monotonic() > deadline)

    def _watch(self, done: Callable[[], bool]) -> None:
        record, is_done = self._record, False
        while not is_done:
            time.sleep(POLL_S)
            code, is_done = self._launch.poll(), done()
            gone = [one for one in record.processes if not Path(f"/proc/{one.pid}").exists()]
            self._watcher.poll()  # It reads which of them have closed in order.
            if name := next((one.learner for one in gone if one.ended_s is None), None):
                lines = (self._folder.run / "logs" / f"{name}.log").read_text(errors="replace").splitlines()
                raise ProcessError("\n".join([f"{name} has failed, and its log ends with:", *lines[-40:]]))
            if code is not None and not is_done:
                raise ProcessError(f"diloco launch has ended with {code}")
            if recent := record.steps_of(REFERENCE)[-PACE_STEPS:]:
                replace_text(self._folder.pace, repr(sum(one.busy_s for one in recent) / len(recent)), durable=False)


def _output(*command: object, statuses: tuple[int, ...] = (0,)) -> str:
    words = list(map(str, command))
    done = subprocess.run(words, env=child_environment(), capture_output=True, text=True, check=False)
    if done.returncode not in statuses:
        raise ProcessError(f"`{' '.join(words)}` has ended with {done.returncode}: {done.stderr.strip()}")
    return done.stdout


def _audit(folder: DemoFolder) -> dict[str, Any]:
    """Runs the audit script in a process of its own, which imports nothing of the package."""
    script, out = Path(__file__).resolve().parents[2] / "audit.py", folder.path / "audit.json"
    options = "--ledger-dir", folder.run / "ledgers", "--json", out
    said = _output(sys.executable, "-I", script, folder.events, *options, statuses=(0, 1))
    if not out.exists():
        raise ProcessError(f"the audit has left no report: {said}")
    return dict(json.loads(out.read_text()))


def _start(folder: DemoFolder, name: str, module: str, *arguments: object) -> Process:
    command = [sys.executable, "-m", f"diloco._lab.demo.{module}", *map(str, arguments)]
    return Process(command, name=name, env=ONE_THREAD, stderr_copy=folder.path / f"{name}.log")


def _has_ended(child: Process) -> bool:
    if (code := child.returncode) not in (None, 0):
        raise ProcessError(f"{child.name} has failed:\n{child.tail()}")
    return code == 0


def data_parallel_config(folder: DemoFolder, record: DemoRecord) -> DataParallelConfig:
    """Describes the baseline on the batches that the learners have processed."""
    return DataParallelConfig(
        [
            data_stream(record.seed, one.learner, record.processes_of(one.learner).index(one))
            for one in record.processes
        ],
        record.batch_order(),
        len(record.steps_of(REFERENCE)),
        record.seed,
        str(folder.progress("data-parallel")),
        str(folder.weights("data-parallel")),
    )


def _train_baselines(folder: DemoFolder, record: DemoRecord, with_data_parallel: bool) -> None:
    """Runs one learner alone beside data-parallel training, each for as many steps as the fastest learner made."""
    steps, names = len(record.steps_of(REFERENCE)), ["alone", "data-parallel"][: 1 + with_data_parallel]
    tails, last = {name: Tail(folder.progress(name)) for name in names}, {name: (0, 0) for name in names}
    with ExitStack() as stack:
        children = [
            stack.enter_context(_start(folder, "alone", "learner_process", folder.path, "alone", record.seed, steps))
        ]
        if with_data_parallel:
            (file := folder.path / "data-parallel.json").write_text(
                json.dumps(asdict(data_parallel_config(folder, record)))
            )
            children.append(stack.enter_context(_start(folder, "data-parallel", "data_parallel", file)))
        line_at, have_ended = 0.0, False
        while not have_ended:
            time.sleep(POLL_S)
            have_ended = sum(map(_has_ended, children)) == len(children)
            for name, tail in tails.items():
                for line in tail.read():
                    last[name] = (line["step"], line["tokens"]) if line["event"] == "step" else last[name]
            if time.monotonic() >= line_at:
                line_at = time.monotonic() + LINE_EVERY_S
                print(
                    "baselines: " + ", ".join(f"{name} at step {last[name][0]} of {steps}" for name in names),
                    flush=True,
                )
    record.alone_steps = last["alone"][0]
    record.data_parallel_steps, record.data_parallel_tokens = last.get("data-parallel", (0, 0))


def _paired(folder: DemoFolder, pairs: int, seed: int) -> Paired:
    """Times the paired steps with a syncer of their own, whose heartbeat timeout must not free a step that waits."""
    print(f"timing {pairs} pairs of a wrapped and a bare step", flush=True)
    settings, out = {"bind": "127.0.0.1:0", "preset": PRESET}, folder.path / "paired.json"
    syncer, endpoint = start_syncer(settings, "--heartbeat-timeout-s", "3600", name="syncer", env=ONE_THREAD)
    with syncer, _start(folder, "paired", "paired", endpoint, syncer.pid, pairs, seed, out) as child:
        while not _has_ended(child):
            time.sleep(POLL_S)
    values = json.loads(out.read_text())
    return Paired(free_steps=values.pop("free_steps"), **{name: tuple(times) for name, times in values.items()})
