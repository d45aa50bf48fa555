"""One learner as a torchrun job: python -m diloco._tools.launch.island RANKS SCRIPT ARGUMENT ...

It differs from the plain `torchrun` in three ways. No rank outlives it, the script's own error is the last thing in the
log, and the exit status tells an error of the script from a kill.
"""

from __future__ import annotations

import gc
import logging
import os
import signal
import sys
import tempfile
import time

import diloco
from diloco._tools.launch.output import lossy_output
from diloco._tools.launch.tied import tied

SCRIPT_FAILED = 70
FINISHED = "diloco launch: all ranks have finished"  # srun ends with status 0 when its node is lost, too
_KILLED = 1
_WAIT_FOR_SYNCER_S = 600.0


def command(python: str, ranks: int, program: list[str]) -> list[str]:
    return [python, "-P", "-m", __spec__.name, str(ranks), *program]


def describe_end(returncode: int) -> str:
    if returncode >= 0:
        return f"exited with status {returncode}"
    return f"was killed by signal {-returncode} ({signal.strsignal(-returncode)})"


def _wait_for_syncer(address: str) -> None:
    """A learner that started without its syncer would train alone, from weights of its own."""
    deadline = time.monotonic() + _WAIT_FOR_SYNCER_S
    for attempt in range(sys.maxsize):
        try:
            diloco.status(address)
            return
        except ConnectionError as error:
            if time.monotonic() > deadline:
                sys.exit(f"diloco launch: no syncer within {_WAIT_FOR_SYNCER_S:g} s: {error}")
            if attempt == 0:
                print(f"diloco launch: waiting for the syncer: {error}", file=sys.stderr)
        time.sleep(0.5)


def _torchrun(ranks: int, program: list[str], scratch: str) -> int:
    # On a cluster only the node knows its cores. torchrun would give each rank one thread.
    os.environ.setdefault("OMP_NUM_THREADS", str(max(1, len(os.sched_getaffinity(0)) // ranks)))
    gc.disable()  # Searching torch's objects for garbage, now and at the exit, would delay every restart.
    from torch.distributed import run
    from torch.distributed.elastic.multiprocessing.api import SignalException
    from torch.distributed.elastic.multiprocessing.errors import ChildFailedError

    gc.freeze()
    gc.enable()
    python, *arguments = tied([sys.executable, "-u", *program], signal.SIGKILL)
    own = ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}", f"--log-dir={scratch}", "--no-python"]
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
            who = f"rank {rank} of this learner" if ranks > 1 else "the script"
            print(f"diloco launch: {who} {describe_end(failure.exitcode)}", file=sys.stderr)
        codes = [failure.exitcode for _, failure in failures]
        # torchrun ends the other ranks with SIGTERM. After any other signal, their errors are only its consequence.
        by_itself = max(codes) > 0 and all(code > 0 or code == -signal.SIGTERM for code in codes)
        return SCRIPT_FAILED if by_itself else _KILLED
    print(FINISHED, file=sys.stderr)
    return 0


def main() -> int:
    ranks, program = int(sys.argv[1]), sys.argv[2:]
    os.environ.setdefault("OMP_NUM_THREADS", str(max(1, len(os.sched_getaffinity(0)) // ranks)))
    _wait_for_syncer(os.environ["DILOCO_SYNCER"])
    with tempfile.TemporaryDirectory(prefix="diloco-torchrun-") as scratch, lossy_output():
        return _torchrun(ranks, program, scratch)


if __name__ == "__main__":
    sys.exit(main())
