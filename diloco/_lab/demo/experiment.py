"""One run from start to end: training with a kill and a return, the audit, the two baselines, the paired run."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import diloco
from diloco._base.display.command import CommandError, handling
from diloco._lab.demo.cluster import ONE_THREAD, DemoCluster, last_words
from diloco._lab.demo.evaluate import CurveThread, Evaluator, Place, weight_files
from diloco._lab.demo.plan import REFERENCE, SLOWDOWN, VICTIM
from diloco._lab.demo.record import DemoRecord, KillRecord, LossPoint, Paired
from diloco._lab.demo.table import DemoPhase, DemoScreen
from diloco._lab.demo.watch import StatusPoller, Watcher
from diloco._lab.testing import ForkServer, Process, ProcessError
from diloco._lab.workload.tail import Tail

POLL_S = 0.1
CLOSE_PATIENCE_S = 30.0
STEP_PATIENCE_S = 60.0
MERGE_PATIENCE_S = 120.0  # includes the start of an interpreter that imports torch
PACE_STEPS = 8  # the speed of the slower learners follows the mean of so many steps of the fastest
PAIRS, QUICK_PAIRS = 60, 30
BASELINES_SHARE = 1.2  # guess for the estimate of the rest: the time of both baselines over that of the training


def run_experiment(
    seed: int, steps: int, quick: bool, folder: Path, screen: DemoScreen, all_baselines: bool = True
) -> DemoRecord:
    """Makes one run, and returns its record. Whatever happens, no child is alive afterwards.

    Without `whole`, the data-parallel baseline and the paired run are left out.
    """
    if (folder / "events.jsonl").exists():  # its steps and rounds would be read as this run's
        raise CommandError(f"--keep: {folder} has the files of an earlier run; name a new directory")
    with ForkServer(env=ONE_THREAD) as forks:
        experiment = DemoExperiment(seed, steps, quick, folder, screen, forks)
        try:
            return experiment.run(all_baselines)
        finally:
            # A second signal must not cut this short.
            with handling(signal.SIG_IGN, signal.SIGINT, signal.SIGTERM):
                experiment.cluster.end_all()
                for thread in experiment.threads:
                    thread.stop()


@dataclass
class Baseline:
    """A running baseline and how far it is."""

    name: str
    child: Process
    progress: Tail
    curve: CurveThread
    steps: int = 0
    tokens: int = 0

    def poll(self) -> None:
        for line in self.progress.read():
            if line["event"] == "step":
                self.steps, self.tokens = line["step"], line["tokens"]


class DemoExperiment:
    def __init__(self, seed: int, steps: int, quick: bool, folder: Path, screen: DemoScreen, forks: ForkServer) -> None:
        self.quick = quick
        self.screen = screen
        self.record = DemoRecord(seed=seed, steps=steps, reference=REFERENCE)
        self.cluster = DemoCluster(folder, seed, forks)
        self.watcher = Watcher(self.record, self.cluster.events)
        self.threads: list[StatusPoller | CurveThread] = []

    def start_curve(self, folder: Path, curve: list[LossPoint], place: Place) -> CurveThread:
        thread = CurveThread(folder, curve, place)
        thread.start()
        self.threads.append(thread)
        return thread

    def run(self, all_baselines: bool) -> DemoRecord:

        record = self.record
        syncer, self.cluster.endpoint = self.cluster.start_syncer("syncer", "--event-log", str(self.cluster.events))
        self.watcher.syncer_is_up_for(diloco.status(self.cluster.endpoint, timeout_s=10.0)["uptime_s"])
        poller = StatusPoller(self.cluster.endpoint)
        poller.start()
        self.threads.append(poller)
        curve = self.start_curve(self.cluster.weights, record.losses.curve, self.place)
        self.train(poller)
        poller.stop()
        self.finish_syncer(syncer)
        curve.finish()
        self.audit()
        self.baselines(all_baselines)
        if all_baselines:
            self.paired()
        self.final_losses()
        record.wall_s = self.watcher.now()
        return record

    def place_baseline(self, point: LossPoint) -> LossPoint:
        return replace(point, t=point.t - self.watcher.origin)

    def place(self, point: LossPoint) -> LossPoint:
        """Dates a copy of the global weights by the run's time and by the tokens of all learners then."""
        at = point.t - self.watcher.origin
        return replace(point, t=at, tokens=self.record.tokens(until=at))

    def reference_steps(self) -> int:
        return len(self.record.steps_of(REFERENCE))

    def train(self, poller: StatusPoller) -> None:
        for name in sorted(SLOWDOWN):
            self.watcher.follow(*self.cluster.start_learner(name, 0, self.watcher.now()))
        self.until("training", self.record.steps // 3, poller)
        self.kill(VICTIM)
        self.until("training, one learner killed", self.record.steps // 2, poller)
        restarted = self.cluster.start_learner(VICTIM, 1, self.watcher.now())
        self.watcher.follow(*restarted)
        self.screen.say(f"{VICTIM} is started again (pid {restarted[0].pid})")
        self.until("training, all back", self.record.steps, poller)
        self.cluster.stop_file.touch()
        self.record.trained_s = self.watcher.now()
        deadline = time.monotonic() + CLOSE_PATIENCE_S
        while not self.cluster.ended(self.record.processes):
            if time.monotonic() > deadline:
                raise ProcessError(f"a learner did not end within {CLOSE_PATIENCE_S:.0f} s of being asked to")
            time.sleep(POLL_S)
        self.watcher.poll()
        self.cluster.check_alive(self.record.processes)
        self.complete_kill()

    def until(self, text: str, steps: int, poller: StatusPoller) -> None:
        """Watches until the reference learner has made `steps` steps, and then until all who run have been merged into
        every fragment since the call. How long that takes depends on the machine. If it never comes, a check fails."""
        began, record = self.watcher.now(), self.record
        self.watch(text, poller, lambda: self.reference_steps() >= steps)
        running = [process for process in record.processes if process.ended_s is None]
        deadline = time.monotonic() + MERGE_PATIENCE_S

        def all_merged() -> bool:
            return all(record.fragments_with(process, began) == record.fragments for process in running)

        self.watch(text, poller, lambda: all_merged() or time.monotonic() > deadline)

    def watch(self, text: str, poller: StatusPoller, done: Callable[[], bool]) -> None:
        seen, since = self.reference_steps(), time.monotonic()
        while not done():
            self.cluster.check_alive(self.record.processes)
            if self.reference_steps() > seen:
                seen, since = self.reference_steps(), time.monotonic()
            elif time.monotonic() - since > STEP_PATIENCE_S:
                raise ProcessError(f"{REFERENCE} made no step for {STEP_PATIENCE_S:.0f} s after step {seen}")
            self.watcher.poll()
            self.tell_pace()
            self.record.status = poller.latest
            self.screen.show_run(self.record, DemoPhase(text, self.reference_steps(), self.record.steps, self.rest_s()))
            time.sleep(POLL_S)

    def tell_pace(self) -> None:
        recent = self.record.processes_of(REFERENCE)[0].steps[-PACE_STEPS:]
        if recent:
            self.cluster.tell_pace(sum(step.busy_s for step in recent) / len(recent))

    def rest_s(self) -> float | None:
        """Estimates the seconds until the whole demo ends."""
        done = self.record.processes_of(REFERENCE)[0].steps
        if len(done) < 8:
            return None
        pace = (done[-1].t - done[0].t) / (len(done) - 1)
        return pace * max(0, self.record.steps - len(done)) + BASELINES_SHARE * pace * self.record.steps

    def kill(self, name: str) -> None:
        process = self.record.processes_of(name)[-1]
        at = self.watcher.now()
        status = self.cluster.kill(process)
        process.ended_s, process.state = at, "killed"
        self.record.kill = KillRecord(name, process.pid, int(signal.SIGKILL), status, at, at)
        self.screen.say(f"{name} (pid {process.pid}) is killed with SIGKILL after {at:.0f} s")

    def complete_kill(self) -> None:
        kill = self.record.kill
        process = self.record.processes_of(VICTIM)[-1]
        if kill is None or process.joined_s is None:
            raise ProcessError(f"{VICTIM} was started again but never joined")
        again = min((one.t for one in self.record.rounds_with(process.incarnation)), default=None)
        self.record.kill = replace(
            kill, back_at_s=process.joined_s, back_incarnation=process.incarnation, merged_again_at_s=again
        )

    def finish_syncer(self, syncer: Process) -> None:
        """Takes a last status and stops the syncer, which completes its event log."""

        self.record.status = diloco.status(self.cluster.endpoint, timeout_s=10.0)
        syncer.terminate()
        code = syncer.wait(CLOSE_PATIENCE_S)
        if code != 0:
            raise ProcessError(f"the syncer ended with {code}:\n{last_words(syncer)}")
        self.watcher.poll()

    def audit(self) -> None:
        """Runs the audit script in a process of its own, which imports nothing of the package."""
        script = Path(__file__).resolve().parents[2] / "audit.py"
        out = self.cluster.folder / "audit.json"
        command = [sys.executable, "-I", str(script), str(self.cluster.events)]
        command += ["--ledger-dir", str(self.cluster.ledgers), "--json", str(out)]
        run = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        if run.returncode not in (0, 1) or not out.exists():
            raise ProcessError(f"the audit did not run: {run.stderr.strip()}")
        self.record.audit = json.loads(out.read_text())
        if (run.returncode == 0) != self.record.audit["ok"]:
            raise ProcessError(f"the audit's exit status {run.returncode} contradicts its report")

    def baselines(self, data_parallel: bool) -> None:
        """Runs one learner alone beside data-parallel training, each for as many steps as the fastest made."""
        record, cluster, steps = self.record, self.cluster, self.reference_steps()
        child, progress = cluster.start_alone(steps)
        curve = self.start_curve(cluster.alone_weights, record.losses.alone_curve, self.place_baseline)
        alone = Baseline("one learner alone", child, Tail(progress), curve)
        if data_parallel:
            child, progress = cluster.start_data_parallel(record.batch_order(), steps)
            points = record.losses.data_parallel_curve
            curve = self.start_curve(cluster.data_parallel_weights, points, self.place_baseline)
            together = Baseline("data-parallel on the same tokens", child, Tail(progress), curve)
            self.wait_for([alone, together], steps)
            record.data_parallel_steps, record.data_parallel_tokens = together.steps, together.tokens
        else:
            self.wait_for([alone], steps)
        record.alone_steps = alone.steps

    def wait_for(self, baselines: list[Baseline], steps: int) -> None:
        text, began = "baselines: " + ", ".join(one.name for one in baselines), time.monotonic()
        while running := [one for one in baselines if not self.has_ended(one.child, f'the baseline "{one.name}"')]:
            for one in running:
                one.poll()
            done = min(one.steps for one in running)
            rest = (time.monotonic() - began) / done * (steps - done) if done else None
            self.screen.show_run(self.record, DemoPhase(text, done, steps, rest))
            time.sleep(POLL_S)
        for one in baselines:
            one.poll()
            one.curve.finish()

    def paired(self) -> None:
        """Times the paired steps with a free core, as a training machine has one for the network threads."""
        pairs = QUICK_PAIRS if self.quick else PAIRS
        child, out = self.cluster.start_paired(pairs)
        while not self.has_ended(child, "the paired run"):
            self.screen.show_run(self.record, DemoPhase(f"wrapped and bare steps in turn, {pairs} pairs", 0, 0))
            time.sleep(POLL_S)
        values = json.loads(out.read_text())
        self.record.paired = Paired(free_steps=values.pop("free_steps"), **{k: tuple(v) for k, v in values.items()})

    def has_ended(self, child: Process, what: str) -> bool:
        if (code := child.returncode) not in (None, 0):
            raise ProcessError(f"{what} failed:\n{last_words(child)}")
        return code == 0

    def final_losses(self) -> None:
        """Evaluates the first and last global weights, and each baseline's last, on the large held-out set."""
        evaluator = Evaluator()
        ours, alone = weight_files(self.cluster.weights), weight_files(self.cluster.alone_weights)
        losses = self.record.losses
        losses.start, losses.end, losses.alone = (
            evaluator.evaluate(path, final=True).loss for path in (ours[0], ours[-1], alone[-1])
        )
        if self.record.data_parallel_steps:
            last = weight_files(self.cluster.data_parallel_weights)[-1]
            losses.data_parallel = evaluator.evaluate(last, final=True).loss
