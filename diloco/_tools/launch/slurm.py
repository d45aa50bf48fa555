"""A run as one Slurm job. The launcher and the syncer are its batch step, and each learner is a step on a node."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from diloco._errors import counted
from diloco._tools.command import CommandError
from diloco._tools.launch.cores import divide
from diloco._tools.launch.going_back import wanted_snapshot
from diloco._tools.launch.keys import make_keys
from diloco._tools.launch.options import LaunchOptions
from diloco._tools.launch.placement import Placement, Seat, dialled_as

_NAMES_GPUS = re.compile(r"-G|--gpus|--gres|--tres-per-task")
_NAMES_MEMORY = re.compile(r"--mem($|=|-per-)")
_SHARES_A_NODE = re.compile(r"-c|--cpus-per-|--oversubscribe|-s$")


def submit(options: LaunchOptions, sbatch: list[str]) -> int:
    if not shutil.which("sbatch"):
        raise CommandError("--slurm: expected sbatch on PATH; run this on a login node of the cluster")
    wanted_snapshot(options)  # a mistyped one is refused before the wait in the queue
    options.make_directory()
    make_keys(options.keys)
    script = Path(options.out, "job.sh")
    if options.gpus is None and not options.syncer_gpus and not any(map(_NAMES_GPUS.match, sbatch)):
        options = _with_gpus_if_offered(options, sbatch, script)
    script.write_text(job_script(options, sbatch))
    job = _ask("sbatch", "--parsable", *sbatch, str(script.absolute())).partition(";")[0]
    print(
        f"Submitted Slurm job {job} with {counted(_nodes(options), 'node')}. Its progress is in "
        f"{options.log('launch')}.\n"
        f"`scancel --batch --signal=TERM {job}` stops it and saves the model."
    )
    return 0


def _with_gpus_if_offered(options: LaunchOptions, sbatch: list[str], script: Path) -> LaunchOptions:
    wanted = replace(options, gpus=options.ranks)
    script.write_text(job_script(wanted, sbatch))
    try:
        _ask("sbatch", "--test-only", *sbatch, str(script.absolute()))
    except CommandError:
        print("Slurm offers this job no GPU for each rank, so it requests none. --gpus N insists on them.")
        return options
    print("The job requests one GPU for each rank. --gpus 0 trains on the CPU.")
    return wanted


def _syncer_is_alone(options: LaunchOptions) -> bool:
    return options.syncer_node or options.syncer_gpus > 0


def _nodes(options: LaunchOptions) -> int:
    return options.learners + _syncer_is_alone(options)


def job_script(options: LaunchOptions, sbatch: list[str]) -> str:
    """Options on sbatch's command line, which are the user's, win over these."""
    log = str(options.log("launch").absolute()).replace("%", "%%")
    wanted = ["--job-name=diloco", f"--nodes={_nodes(options)}", "--ntasks-per-node=1", "--no-kill", "--requeue"]
    wanted += [f"--output={shlex.quote(log)}", "--open-mode=append"]
    wanted.append(f"--signal=B:TERM@{min(65535, round(options.stop_s + options.save_s))}")
    if not any(_SHARES_A_NODE.match(word) for word in sbatch):
        wanted.append("--exclusive")
        if not any(map(_NAMES_MEMORY.match, sbatch)):
            wanted.append("--mem=0")  # all of it; even an exclusive job gets only the cluster's default
    if options.gpus or options.syncer_gpus:
        of_learner = options.ranks if options.gpus is None else options.gpus
        wanted.append(f"--gpus-per-node={max(of_learner, options.syncer_gpus)}")
    command = [sys.executable, "-P", "-m", "diloco._tools.launch", "slurm", options.as_json()]
    lines = ["#!/bin/sh", *(f"#SBATCH {option}" for option in wanted)]
    return "\n".join([*lines, f"cd {shlex.quote(os.getcwd())} || exit 1", f"exec {shlex.join(command)}", ""])


def placement(options: LaunchOptions) -> Placement:
    """Inside the job."""
    nodes = _ask("scontrol", "show", "hostnames", os.environ["SLURM_JOB_NODELIST"]).split()
    if len(nodes) < _nodes(options):
        raise CommandError(f"expected {_nodes(options)} nodes for this run, got {len(nodes)}; drop --nodes")
    here = os.environ["SLURMD_NODENAME"]
    if _syncer_is_alone(options):
        nodes.remove(here)
    has_gpus = options.gpus != 0 and bool(options.gpus or os.environ.get("SLURM_JOB_GPUS"))
    cores = divide(options, options.ranks if here in nodes else 0, has_gpus)
    address = re.search(r"\bNodeAddr=(\S+)", _ask("scontrol", "show", "node", here))
    # --whole: all that the job has on the node. Depending on its version, Slurm would give the task one CPU.
    step = ["srun", "--nodes=1", "--ntasks=1", "--whole", "--cpu-bind=none", "--export=ALL", "--unbuffered"]
    if options.gpus == 0:
        step.append("--gres=none")
    seats = [
        Seat([*step, f"--nodelist={node}", f"--job-name={name}"], cores.variables_of_rank if node == here else {})
        for name, node in zip(options.names, nodes, strict=False)
    ]
    host = dialled_as(address[1] if address else here)
    return Placement(seats, host, options.keys, signals_all=True, cores=cores, preempted=_preempted)


def _preempted() -> bool:
    """During a preemption's GraceTime, Slurm signals only the learners' steps."""
    with suppress(CommandError):
        return bool(re.search(r"\bPreemptTime=\d", _ask("scontrol", "show", "job", os.environ["SLURM_JOB_ID"])))
    return False


def await_requeue(exit_status: int) -> None:
    """Slurm may not requeue a preempted job that ends by itself. Its SIGTERM ends this wait."""
    while exit_status == 128 + signal.SIGTERM and _preempted():
        time.sleep(5)


def _ask(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode != 0:
        raise CommandError(f"`{shlex.join(command)}` failed: {done.stderr.strip()}", 1)
    return done.stdout.strip()
