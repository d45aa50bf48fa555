"""One learner as a torchrun job: python -m diloco._launcher.node.island [OPTION ...] RANKS SCRIPT ARGUMENT ...

It differs from the plain `torchrun` in four ways. No process outlives it, a hung learner is ended, the script's error
is the last thing in the log, and a report tells how the learner has ended.
"""

from __future__ import annotations

import gc
import importlib
import logging
import mmap
import os
import signal
import socket
import sys
import tempfile
import threading
import time
from contextlib import closing, nullcontext, suppress
from functools import partial
from itertools import count, takewhile
from pathlib import Path

from diloco._base.around import around_all
from diloco._base.errors import coded, log_warning
from diloco._base.launch import this_launch, update_launch
from diloco._base.light import light
from diloco._base.log_lines import print_lines
from diloco._base.old_python import module_command
from diloco._base.patience import WHILE_PROGRESSING_S
from diloco._checkpoint.run_directory import RunDirectory, of_this_learner
from diloco._launcher.clusters.placement import dialled_as
from diloco._launcher.core import grace
from diloco._launcher.core.events import Outcome, Silence, ending_of
from diloco._launcher.core.process import HEALTHY_S, IN_A_ROW
from diloco._launcher.core.ranks import CUT_SHORT, HALTED, LEFT_LOOP, UNDELIVERED, RankTracker
from diloco._launcher.core.view import View, site_of
from diloco._launcher.node import nodes
from diloco._launcher.node.gpus import claim_gpus
from diloco._launcher.node.listener import Listener
from diloco._launcher.node.output import relayed_output
from diloco._launcher.node.strays import no_process_left
from diloco._launcher.node.tied import tied
from diloco._launcher.node.watchdog import Watchdog
from diloco._launcher.node.working_files import mirrored_in
from diloco._launcher.sites.client import SyncerClient
from diloco._launcher.sites.follower import FollowingClient
from diloco._launcher.state.endings import ALWAYS_AGAIN, NEVER_AGAIN, STATUS_OF, EndingReport, Reports, task_of

_LEDGER_BYTES = 1 << 20
_WAIT_FOR_SYNCER_S = 600.0
_ENDED_WITHOUT_POD = (
    "the budget is spent, and the script has not run to its end, so its folders lack its last files. A launch with a "
    "slightly larger --max-tokens runs the end of the script again"
)


def _say(text: str) -> None:
    with suppress(OSError):
        print(f"diloco launch: {text}", file=sys.stderr)


def _run_directory() -> RunDirectory:
    """Returns the run's directory, or in a pod that shares none, a folder on the pod's own volume."""
    return of_this_learner() or RunDirectory(Path(this_launch().volume))


def _keep_a_ledger() -> None:
    """Puts the ledger into the run's directory, unless the user has named another or the disk is full."""
    if (run := of_this_learner()) and not this_launch().ledger_dir:
        try:
            run.ledgers.mkdir(exist_ok=True)
            with tempfile.TemporaryFile(dir=run.ledgers) as file:
                os.posix_fallocate(file.fileno(), 0, _LEDGER_BYTES)
                mmap.mmap(file.fileno(), 0).close()  # not every network file system can
            update_launch(ledger_dir=str(run.ledgers))
        except OSError as error:
            log_warning("files-not-kept", "[%s] its ledger is not kept: %s", this_launch().learner_id, error)


def _enter_timeline(timeline: str, joined: bool) -> None:
    """Tells the script the run's timeline. A joined site keeps a separate directory for each."""
    if timeline:
        update_launch(run_id=timeline)
    if joined and (run := of_this_learner()):
        update_launch(run_dir=str(run.of_timeline(timeline).path))
        with suppress(OSError):  # the learner reports what it cannot keep
            run.of_timeline(timeline).learner_states.parent.mkdir(parents=True, exist_ok=True)
    elif joined:
        update_launch(volume=str(_run_directory().of_timeline(timeline).path))


def _with_own_directory(program: list[str]) -> list[str]:
    """Makes the learner's directory, and puts it into the script's arguments."""
    name, run = this_launch().learner_id, _run_directory()
    own = str(run.learners / name)
    update_launch(learner_dir=own)
    try:
        os.makedirs(own, exist_ok=True)
    except OSError as error:
        log_warning("files-not-kept", "[%s] its own files are not kept: %s", name, error)
    return [word.replace("{learner_dir}", own) for word in program]


def _wait_for_syncer(client: SyncerClient, by_service: bool) -> View | None:
    """Waits until the syncer can give a learner the run's weights, and returns its state, or None after a timeout."""
    deadline, shards = time.monotonic() + _WAIT_FOR_SYNCER_S, [one.rpartition(":") for one in client.address.split(",")]
    for attempt in count():
        with suppress(socket.gaierror):
            if by_service:  # it may have only an IPv6 address
                client.address = ",".join(f"{dialled_as(host)}:{port}" for host, _, port in shards)
        update_launch(syncer=client.address)
        answer = client.view()
        if not isinstance(answer, Silence) and answer.can_seed:
            return answer
        why = answer.text if isinstance(answer, Silence) else answer.waiting
        if time.monotonic() > deadline:
            break
        if not attempt:
            _say(f"waiting for the syncer: {why}")
        time.sleep(0.5)
    _say(f"no syncer within {_WAIT_FOR_SYNCER_S:g} s: {why}")
    return None


def _import_torchrun() -> None:
    gc.disable()  # Searching torch's objects for garbage, now and at the exit, would delay every restart.
    importlib.import_module("torch.distributed.run")
    gc.freeze()
    gc.enable()


def _torchrun(ranks: int, program: list[str], scratch: str, hosts: nodes.Nodes, pipe: str) -> int:
    """Returns 0, 1 if a rank has failed, or 128 plus the signal that has ended it."""
    from torch.distributed import run
    from torch.distributed.elastic.multiprocessing import api
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError

    grace_s = this_launch().grace_s

    def stop_once(signum: int, frame: object) -> None:
        """Raises only at the first signal. Linux may signal a launcher's death once for each of its threads. At the
        third signal torchrun would no longer wait for the ranks, which are saving their state."""
        signal.signal(signum, lambda *_: None)
        # The torchrun of torch 2.9 has no option for the time between SIGTERM and SIGKILL.
        around_all(api.PContext, "close", lambda close, ranks, death_sig=None, *_: close(ranks, death_sig, grace_s))
        raise api.SignalException("the learner is being stopped", signal.Signals(signum))

    api._terminate_process_handler = stop_once
    python, *arguments = tied([sys.executable, "-u", *program], signal.SIGKILL, pipe)
    for name in [name for name in logging.root.manager.loggerDict if name.startswith("torch")]:
        logging.getLogger(name).disabled = True
    with hosts.meeting() as meeting:
        own = [*meeting, f"--nproc-per-node={ranks}", f"--log-dir={scratch}", "--no-python"]
        parsed = run.parse_args([*own, python])  # type: ignore[no-untyped-call]
        # The script's arguments bypass torchrun's parser, which would take some of them for its own. Each $ is
        # doubled, because torchrun expands macros.
        parsed.training_script_args = [argument.replace("$", "$$") for argument in arguments]
        try:
            run.run(parsed)  # type: ignore[no-untyped-call]
        except api.SignalException as error:
            return 128 + error.sigval
        except ChildFailedError:
            return 1
    return 0


def _status_of_pod(status: int, name: str, watchdog: Watchdog) -> int:
    """Returns a failed pod's exit status. Its Job's limit on failures must not end a run that has trained."""
    view = watchdog.view
    if watchdog.judge.spent or view.stopping or view.final:
        return NEVER_AGAIN
    if watchdog.judge.trained_s >= HEALTHY_S:
        return ALWAYS_AGAIN
    if status < 128 and view.has_trained(site_of(name)):
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(ALWAYS_AGAIN))
        _say(f"the run has trained, so this learner starts again in {HEALTHY_S:g} s")
        time.sleep(HEALTHY_S)
        return ALWAYS_AGAIN
    return status


def _restart_in_pod(own: dict[str, str], variables: dict[str, str], has_trained: bool) -> None:
    """Starts this program anew, because a Job waits twice as long for each further pod, however long the last has run.

    It returns after several failures in a row. Their cause may be the node, which only a new pod can leave.
    """
    left = IN_A_ROW if has_trained else int(own["--restarts"])
    if left:
        _say("the learner starts again in this pod")
        words = [f"{name}={value}" for name, value in (own | {"--restarts": str(left - 1)}).items()]
        command = [*module_command(), "diloco._launcher.node.island", *words, *sys.argv[1 + len(own) :]]
        os.execve(sys.executable, command, variables)


def main() -> int:
    variables = dict(os.environ)
    print_lines(logging.WARNING)  # in the form that the launcher passes on
    claim_gpus(meanwhile=_import_torchrun)
    own = dict(word.partition("=")[::2] for word in takewhile(lambda word: word.startswith("--"), sys.argv[1:]))
    size, *program = sys.argv[1 + len(own) :]
    launch, in_pod = this_launch(), "--in-pod" in own
    name, joined, address = launch.learner_id, launch.is_joined, launch.syncer
    hosts = nodes.of_this_process() if "--nodes" in own else nodes.Nodes([], 0, 0)
    client = (
        FollowingClient(address, None, own.get("--proxy", ""), of_this_learner())
        if joined
        else SyncerClient(address, None)
    )
    if (view := _wait_for_syncer(client, in_pod and not joined)) is None:
        return STATUS_OF[Outcome.LOST_THE_RUN] if joined else 1
    reports = Reports(_run_directory(), name, len(hosts.hosts) or 1)
    task, failed_at = task_of(program, view), 0.0
    has_finished = of_this_learner() and reports.has_finished(task)
    folder = _run_directory().of_timeline(view.timeline) if joined else _run_directory()
    must_end_script = launch.is_owner and folder.unfinished_script.exists()
    if in_pod and must_end_script and view.spent:  # The syncer's pod would not wait for the script.
        _say(coded("files-not-kept", _ENDED_WITHOUT_POD))
        return NEVER_AGAIN
    if in_pod and (view.spent or view.stopping or view.final or (has_finished and not must_end_script)):
        _say("the run is ending or this learner has finished, so the script is not started")
        return 0

    def report(ranks: RankTracker, outcome: Outcome | None = None) -> None:
        nonlocal failed_at
        lost_state = outcome is not None and ranks.were_cut_short  # Until the end, some may still close.
        if ranks.first_failure and not failed_at:  # at once, since srun kills this process when another host fails
            failed_at, outcome = time.time(), watchdog.verdict or ranks.outcome(succeeded=False)
        finished = ranks.finished or outcome is Outcome.FINISHED or (outcome is Outcome.FAILED and ranks.lost_work)
        done = task if finished and not (ranks.saw_the_budget or ranks.lost_work) else ""
        at = failed_at or time.time()
        reports.write(hosts.rank, EndingReport(finished, done, outcome or "", at, lost_state, ranks.gave_up_step))

    lost_files = threading.Event()
    rewrite = client.tunnel.with_real_addresses if own.get("--proxy") else None
    with tempfile.TemporaryDirectory(prefix="diloco-torchrun-") as scratch, relayed_output(rewrite):
        listener = Listener(scratch, report)
        hang_s, stop_s, alone_s = (float(own.get(f"--{one}-s", 0)) for one in ("hang", "stop", "alone"))
        grace_s = WHILE_PROGRESSING_S if "--patient" in own else grace.of_ranks(stop_s)
        update_launch(grace_s=grace_s, lockstep=view.lockstep, reports=listener.pipe)
        # On a cluster only the node knows its cores. torchrun would give each rank one thread.
        cores = min(light.usable_cores(), int(own.get("--cores", sys.maxsize)))
        os.environ.setdefault("OMP_NUM_THREADS", str(max(1, cores // int(size))))
        os.environ.setdefault("PYTHONHASHSEED", "0")  # Scripts number their labels and words in the order of a set.
        watchdog = Watchdog(
            client, hang_s, stop_s, alone_s, view, listener, hosts.rank == 0, partial(reports.touch, hosts.rank)
        )
        with closing(listener), no_process_left(), closing(watchdog):
            _keep_a_ledger()
            _enter_timeline(view.timeline, joined)
            program = (
                [*module_command()[1:], "diloco.integrations._unchanged", *program] if "--trainer" in own else program
            )
            saved = _run_directory().saved / (f"{name}.{hosts.rank}" if hosts.rank else name)
            with mirrored_in(saved, lost_files.set) if in_pod else nullcontext():
                code = _torchrun(int(size), _with_own_directory(program), scratch, hosts, listener.pipe)
        ranks = listener.ranks
        outcome = watchdog.verdict or ranks.outcome(succeeded=code == 0)
        if code == 0 and ranks.is_in_loop:
            _say(coded("refused-loop", LEFT_LOOP))
        elif ranks.were_cut_short:
            log_warning("stop-cut-short", "[%s] it %s", name, CUT_SHORT)
        elif ranks.gave_up_step:
            _say(f"{name} {HALTED}")
        elif ranks.lost_work:
            _say(f"{name} {UNDELIVERED}")
        if ranks.first_failure and code == 1:
            who = f"rank {ranks.first_failure[0]} of this learner" if int(size) > 1 or hosts.hosts else "the script"
            _say(f"{who} {ending_of(ranks.first_failure[1]).text}")
    report(ranks, outcome)
    if in_pod and launch.is_owner and outcome is Outcome.FINISHED:  # No launcher sees how a pod has ended.
        folder.mark_finished()
    code, is_evicted = STATUS_OF.get(outcome, code), code >= 128
    if outcome not in (Outcome.FAILED, Outcome.KILLED, Outcome.HUNG):
        return NEVER_AGAIN if lost_files.is_set() and code == 0 else code
    if ranks.finished or not in_pod:
        return NEVER_AGAIN if ranks.finished else code
    code = _status_of_pod(code, name, watchdog)
    if code == ALWAYS_AGAIN and "--restarts" in own and not (is_evicted or lost_files.is_set()):
        _restart_in_pod(own, variables, watchdog.judge.trained_s >= HEALTHY_S)
    return code


if __name__ == "__main__":
    sys.exit(main())
