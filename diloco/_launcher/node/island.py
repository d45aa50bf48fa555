"""One learner as a torchrun job: python -m diloco._launcher.node.island [OPTION ...] RANKS SCRIPT ARGUMENT ...

It differs from the plain `torchrun` in four ways. No rank outlives it, a hung learner is ended, the script's own error
is the last thing in the log, and the exit status tells an error of the script from a kill.
"""

from __future__ import annotations

import gc
import logging
import mmap
import os
import re
import signal
import socket
import sys
import tempfile
import time
from contextlib import closing, suppress
from itertools import takewhile
from pathlib import Path

import diloco
from diloco import config
from diloco._errors import logger
from diloco._launcher.clusters.placement import dialled_as
from diloco._launcher.core.hang import budget_is_spent
from diloco._launcher.core.restarts import HEALTHY_S
from diloco._launcher.node import nodes
from diloco._launcher.node.output import lossy_output
from diloco._launcher.node.watchdog import LOST_THE_RUN, WENT_BACK, Watchdog
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.line import FAR_S, timeline_of
from diloco._launcher.shell.tied import tied
from diloco._launcher.sites.socks import Tunnel
from diloco._run_directory import RunDirectory, of_this_learner
from diloco._shards import Status

SCRIPT_FAILED = 70
ENDED_AFTER_BUDGET, ENDED_AFTER_TRAINING = 72, 73  # failures of a pod, which its Job tells apart by the status alone
FINISHED = "diloco launch: all ranks have finished"  # srun ends with status 0 when its node is lost, too
_KILLED = 1
_NODE_ENDS = "diloco launch: this node ends with status"
_LEDGER_BYTES = 1 << 20
_WAIT_FOR_SYNCER_S = 600.0


def command(python: str, options: LaunchOptions, *, in_pod: bool = False) -> list[str]:
    own = [f"--hang-s={options.hang_s}", f"--stop-s={options.stop_s}", *(["--in-pod"] if in_pod else [])]
    if options.join:
        own += ["--joined", f"--proxy={options.proxy}", f"--alone-s={options.alone_s if in_pod else 0}"]
    if options.nodes > 1:
        own.append("--nodes")
    return [python, "-P", "-m", __spec__.name, *own, str(options.ranks), *options.program]


def describe_end(returncode: int) -> str:
    if returncode >= 0:
        return f"exited with status {returncode}"
    return f"was killed by signal {-returncode} ({signal.strsignal(-returncode)})"


def first_status_in(log: str) -> int:
    """Why a learner of several nodes has ended, or 0. srun reports only that it has killed the other nodes."""
    found = [int(status) for status in re.findall(rf"{_NODE_ENDS} (\d+)", log)]
    return WENT_BACK if WENT_BACK in found else found[0] if found else 0


def _keep_a_ledger() -> None:
    """In the run's directory, unless the user has named another. On a full disk the training matters more."""
    if (run := of_this_learner()) and not config.variable("DILOCO_LEDGER_DIR"):
        try:
            run.ledgers.mkdir(exist_ok=True)
            with tempfile.TemporaryFile(dir=run.ledgers) as file:
                os.posix_fallocate(file.fileno(), 0, _LEDGER_BYTES)
                mmap.mmap(file.fileno(), 0).close()  # not every network file system can
            os.environ["DILOCO_LEDGER_DIR"] = str(run.ledgers)
        except OSError as error:
            logger.warning("[%s] its ledger is not kept: %s", os.environ["DILOCO_LEARNER_ID"], error)


def _enter_timeline(timeline: str, joined: bool) -> None:
    if timeline:
        os.environ["DILOCO_RUN_ID"] = timeline
    if joined and (run := of_this_learner()):
        os.environ["DILOCO_RUN_DIR"] = str(run.of_timeline(timeline).path)
        with suppress(OSError):  # the learner reports what it cannot keep
            run.of_timeline(timeline).parting_states.parent.mkdir(parents=True, exist_ok=True)


def _with_own_directory(program: list[str]) -> list[str]:
    """Makes the learner's directory, and puts it into the script's arguments. A pod may have no lasting place."""
    name = os.environ["DILOCO_LEARNER_ID"]
    run = of_this_learner() or RunDirectory(Path(tempfile.gettempdir(), "diloco"))
    own = os.environ["DILOCO_LEARNER_DIR"] = str(run.learners / name)
    try:
        os.makedirs(own, exist_ok=True)
    except OSError as error:
        logger.warning("[%s] its own files are not kept: %s", name, error)
    return [word.replace("{learner_dir}", own) for word in program]


def _wait_for_syncer(tunnel: Tunnel, in_pod: bool, joined: bool) -> Status:
    """A learner that started without its syncer would train alone, from weights of its own."""
    deadline = time.monotonic() + _WAIT_FOR_SYNCER_S
    said = False
    address = os.environ["DILOCO_SYNCER"] = tunnel.address
    while True:
        try:
            if in_pod and not joined:  # the Service may have only an IPv6 address
                shards = (one.rpartition(":") for one in address.split(","))
                os.environ["DILOCO_SYNCER"] = ",".join(f"{dialled_as(host)}:{port}" for host, _, port in shards)
            status = diloco.status(os.environ["DILOCO_SYNCER"], FAR_S)
            if errors := [one["error"] for one in status.get("shards", []) if one["error"]]:
                raise ConnectionError(errors[0])
            return status
        except (ConnectionError, socket.gaierror) as error:
            if time.monotonic() > deadline:
                print(
                    f"diloco launch: no syncer within {_WAIT_FOR_SYNCER_S:g} s: {tunnel.error or error}",
                    file=sys.stderr,
                )
                sys.exit(LOST_THE_RUN if joined else 1)
            if not said:
                said = True
                print(f"diloco launch: waiting for the syncer: {tunnel.error or error}", file=sys.stderr)
        time.sleep(0.5)


def _torchrun(ranks: int, program: list[str], scratch: str, hosts: nodes.Nodes) -> int:
    # On a cluster only the node knows its cores. torchrun would give each rank one thread.
    os.environ.setdefault("OMP_NUM_THREADS", str(max(1, len(os.sched_getaffinity(0)) // ranks)))
    hosts.choose_interface()
    gc.disable()  # Searching torch's objects for garbage, now and at the exit, would delay every restart.
    from torch.distributed import run
    from torch.distributed.elastic.multiprocessing.api import SignalException
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError

    gc.freeze()
    gc.enable()
    python, *arguments = tied([sys.executable, "-u", *program], signal.SIGKILL)
    own = [*hosts.torchrun_options, f"--nproc-per-node={ranks}", f"--log-dir={scratch}", "--no-python"]
    parsed = run.parse_args([*own, python])  # type: ignore[no-untyped-call]
    # Past torchrun's parser, which takes some of a script's options for its own, and its macros, which begin with $.
    parsed.training_script_args = [argument.replace("$", "$$") for argument in arguments]
    logging.disable(logging.ERROR)
    try:
        run.run(parsed)  # type: ignore[no-untyped-call]
    except SignalException as error:
        return 128 + error.sigval
    except ChildFailedError as error:
        failures = sorted(error.failures.items())
        for rank, failure in failures:
            who = f"rank {rank} of this learner" if ranks > 1 or hosts.hosts else "the script"
            print(f"diloco launch: {who} {describe_end(failure.exitcode)}", file=sys.stderr)
        codes = [failure.exitcode for _, failure in failures]
        # torchrun ends the other ranks with SIGTERM. After any other signal, their errors are only its consequence.
        by_itself = max(codes) > 0 and all(code > 0 or code == -signal.SIGTERM for code in codes)
        return SCRIPT_FAILED if by_itself else _KILLED
    print(FINISHED, file=sys.stderr)
    return 0


def main() -> int:
    own = dict(word.partition("=")[::2] for word in takewhile(lambda word: word.startswith("--"), sys.argv[1:]))
    ranks, *program = sys.argv[1 + len(own) :]
    hosts = nodes.of_this_process() if "--nodes" in own else nodes.Nodes([], 0, 0)
    tunnel = Tunnel(os.environ["DILOCO_SYNCER"], own.get("--proxy", ""))
    status = _wait_for_syncer(tunnel, "--in-pod" in own, "--joined" in own)
    if "--in-pod" in own and budget_is_spent(status):
        print("diloco launch: the run has spent its budget, so the script is not started", file=sys.stderr)
        return 0
    watchdog = Watchdog(
        float(own.get("--hang-s", 0)),
        float(own.get("--stop-s", 60)),
        status,
        float(own.get("--alone-s", 0)),
        hosts.rank == 0,
    )
    with closing(watchdog), tempfile.TemporaryDirectory(prefix="diloco-torchrun-") as scratch, lossy_output():
        _keep_a_ledger()
        _enter_timeline(timeline_of(status), "--joined" in own)
        code = _torchrun(int(ranks), _with_own_directory(program), scratch, hosts)
    code = watchdog.exit_status or code
    if code and hosts.hosts:
        print(_NODE_ENDS, code, file=sys.stderr)
    if code in (WENT_BACK, LOST_THE_RUN):
        return code
    if "--in-pod" in own and code and watchdog.judge.spent:
        return ENDED_AFTER_BUDGET
    return ENDED_AFTER_TRAINING if "--in-pod" in own and code and watchdog.judge.trained_s >= HEALTHY_S else code


if __name__ == "__main__":
    sys.exit(main())
