"""A run as one Slurm job. The launcher and the syncer are its batch step, and each learner is a step on its nodes."""

from __future__ import annotations

import math
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from diloco._base.display.command import CommandError
from diloco._base.errors import coded, counted
from diloco._base.old_python import module_command
from diloco._launcher.clusters.cores import divide
from diloco._launcher.clusters.placement import Placement, ShardHost, Slot, dialled_as
from diloco._launcher.node.nodes import variables_of_nodes
from diloco._launcher.options import LaunchOptions, endpoints
from diloco._launcher.sites.admission import record_address
from diloco._launcher.sites.private import keeps_secrets, secrets_of, write_private
from diloco._launcher.sites.provision import provide_keys
from diloco._launcher.state.file_system import check_file_system
from diloco._launcher.state.going_back import wanted_snapshot

_MEETING_PORTS = range(20000, 29000)  # below those that the kernel hands out
_EARLY_SIGNAL_S = 60  # Slurm may send --signal this much earlier than it was asked to.
_ANSWER_S = 300  # sbatch itself retries for two minutes.
_NAMES_GPUS = re.compile(r"(^| )(-G|--gpus|--(gres|tres-per-task)[= ]\S*(gpu|mps|shard|none))")
_NAMES_MEMORY = re.compile(r"--mem($|=|-per-)")
_SHARES_A_NODE = re.compile(r"-c|--cpus-per-|--oversubscribe|-s$")


def submit(options: LaunchOptions, sbatch: list[str]) -> int:
    if not shutil.which("sbatch"):
        raise CommandError("--slurm: expected sbatch on PATH; run this on a login node of the cluster")
    if re.search(r"[\x00-\x1f\x7f\\]", path := os.path.abspath(options.out)):
        raise CommandError(
            f"--out: Slurm cannot log to a path with a backslash or a control character, got {path!r}; choose another"
        )
    wanted_snapshot(options)  # a mistyped one is refused before the wait in the queue
    if pinned := _listening_nodes(options):
        sbatch = [f"--nodelist={','.join(dict.fromkeys(pinned))}", *sbatch]
    options.make_directory()
    check_file_system(options.directory.path)
    if not options.join:
        provide_keys(options, print)
    if options.listen:
        record_address(options.keys, options.listen)
    # The script's arguments may hold a token.
    script = (Path(options.out) if keeps_secrets(Path(options.out)) else secrets_of(options.keys)) / "job.sh"
    if options.learners and options.gpus is None and not options.syncer_gpus and not _names_gpus(sbatch):
        options = _with_gpus_if_offered(options, sbatch, script)
    write_private(script, job_script(options, sbatch))
    job = _ask("sbatch", "--parsable", *sbatch, str(script.absolute())).partition(";")[0]
    print(
        f"Submitted Slurm job {job} with {counted(_nodes(options), 'node')}. Its progress is in "
        f"{options.log('launch')}.\n"
        f"Once it runs, `diloco stop {shlex.quote(options.out)}` stops it and saves the model."
    )
    reserve_s = options.stop_s + options.save_s + _EARLY_SIGNAL_S
    if _time_limit_s(job) <= reserve_s:
        text = (
            f"Warning: the job may not train at all, because it begins to stop up to {reserve_s:g} s before its time "
            "limit. Raise --time in --sbatch, or lower --stop-s and --save-s."
        )
        print(coded("short-job", text))
    return 0


def _names_gpus(sbatch: list[str]) -> bool:
    return bool(_NAMES_GPUS.search(" ".join(sbatch)))


def _time_limit_s(job: str) -> float:
    with suppress(CommandError):
        if found := re.search(r"\bTimeLimit=(?:(\d+)-)?(\d+):(\d+):(\d+)", _ask("scontrol", "show", "job", job)):
            days, hours, minutes, seconds = map(int, found.groups("0"))
            return 60 * (60 * (24 * days + hours) + minutes) + seconds
    return math.inf


def _with_gpus_if_offered(options: LaunchOptions, sbatch: list[str], script: Path) -> LaunchOptions:
    wanted = replace(options, gpus=options.ranks)
    write_private(script, job_script(wanted, sbatch))
    try:
        _ask("sbatch", "--test-only", *sbatch, str(script.absolute()))
    except CommandError:
        print("Slurm offers this job no GPU for each rank, so it requests none. --gpus N insists on them.")
        return options
    print("The job requests one GPU for each rank. --gpus 0 trains on the CPU.")
    return wanted


def _listening_nodes(options: LaunchOptions) -> list[str]:
    """Returns each shard's node from --bind or --listen. Every job asks for these, so that the address stays."""
    if not options.listen:
        return []
    known = [line.split() for line in _ask("sinfo", "--all", "-h", "-N", "-o", "%N %n %o").splitlines()]
    flag, nodes = "--bind" if options.bind else "--listen", []
    for host, _ in endpoints(options.bound):
        names = [host.strip("[]"), host.partition(".")[0]]
        with suppress(OSError):
            canonical, aliases, addresses = socket.gethostbyaddr(names[0])
            names += [canonical, canonical.partition(".")[0], *aliases, *addresses]
        if not (node := next((row[0] for name in names for row in known if name in row), None)):
            raise CommandError(
                f"{flag}: expected a node of this cluster, got '{host}'. To listen on another host, launch there "
                "with --learners 0 and without --slurm, and let the cluster --join that run"
            )
        nodes.append(node)
    if len(set(nodes)) != (wanted := options.shards if options.shard_nodes else 1):
        raise CommandError(f"{flag}: expected {counted(wanted, 'node')}, got {', '.join(nodes)}; see --shard-nodes")
    return nodes


def _nodes_of_syncer(options: LaunchOptions) -> int:
    """Returns how many nodes the syncer has to itself."""
    if options.shard_nodes:
        return options.shards
    return int(options.syncer_node or options.syncer_gpus > 0 or not options.learners)


def _nodes(options: LaunchOptions) -> int:
    return options.learners * options.nodes + _nodes_of_syncer(options)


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
    if (options.gpus or options.syncer_gpus) and not _names_gpus(sbatch):  # sbatch refuses two requests.
        of_learner = options.ranks if options.gpus is None else options.gpus
        wanted.append(f"--gpus-per-node={max(of_learner, options.syncer_gpus)}")
    command = [*module_command(), "diloco._launcher", "slurm", options.as_json()]
    lines = ["#!/bin/sh", *(f"#SBATCH {option}" for option in wanted)]
    return "\n".join([*lines, f"cd {shlex.quote(os.getcwd())} || exit 1", f"exec {shlex.join(command)}", ""])


def placement(options: LaunchOptions) -> Placement:
    """Returns the placement as seen from inside the job."""
    nodes = _ask("scontrol", "show", "hostnames", os.environ["SLURM_JOB_NODELIST"]).split()
    if len(nodes) < _nodes(options):
        raise CommandError(
            f"expected {_nodes(options)} nodes for this run, got {len(nodes)}; drop --nodes from --sbatch"
        )
    here = os.environ["SLURMD_NODENAME"]
    os.environ.pop("SLURM_GPUS", None)  # It is the whole job's --gpus, which each srun would demand for its own step.
    of_shards = [] if options.join else [here] * options.shards
    if options.listen:
        of_shards = _listening_nodes(options)
    elif options.shard_nodes:
        of_shards = sorted(nodes, key=lambda node: node != here)[: options.shards]
    if missing := set(of_shards) - set(nodes):
        raise CommandError(f"--listen names {', '.join(missing)}, which this job lacks; add it to your --nodelist")
    if _nodes_of_syncer(options):
        nodes = [node for node in nodes if node not in of_shards]
    has_gpus = options.gpus != 0 and bool(options.gpus or os.environ.get("SLURM_JOB_GPUS"))
    cores = divide(options, 0 if _nodes_of_syncer(options) else options.ranks, has_gpus)
    slots = []
    for index, name in enumerate(options.names):
        own = nodes[index * options.nodes : (index + 1) * options.nodes]
        variables = cores.variables_of_rank if set(own) & set(of_shards) else {}
        step = [*_step(name, own), *(["--gres=none"] if options.gpus == 0 else [])]
        if options.nodes > 1:
            port = _MEETING_PORTS[int(os.environ["SLURM_JOB_ID"]) % len(_MEETING_PORTS)]  # jobs may share a node
            variables |= variables_of_nodes({node: _address_of(node) for node in own}, port, "SLURMD_NODENAME")
            step.append("--kill-on-bad-exit")
        slots.append(Slot(step, variables))
    # With --disable-status, srun passes on the SIGINT that stops a shard.
    elsewhere = {
        index: ShardHost(dialled_as(_address_of(node)), [*_step("syncer", [node]), "--overlap", "--disable-status"])
        for index, node in enumerate(of_shards)
        if node != here
    }
    host, ports = dialled_as(_address_of(here)), [port for _, port in endpoints(options.bound)]
    return Placement(
        slots,
        options.keys,
        host,
        ports,
        signals_all=True,
        cores=cores,
        preempted=_preempted,
        shard_hosts=elsewhere,
        terminate=_terminate,
    )


def _step(name: str, nodes: list[str]) -> list[str]:
    # --whole: all that the job has on the node. Depending on its version, Slurm would give the task one CPU.
    size = [f"--nodes={len(nodes)}", f"--ntasks={len(nodes)}", "--whole", "--cpu-bind=none"]
    return ["srun", *size, "--export=ALL", "--unbuffered", f"--nodelist={','.join(nodes)}", f"--job-name={name}"]


def _address_of(node: str) -> str:
    found = re.search(r"\bNodeAddr=(\S+)", _ask("scontrol", "show", "node", node))
    return found[1] if found else node


def _preempted() -> bool:
    """Whether the job is being preempted. During the GraceTime, Slurm signals only the learners' steps."""
    with suppress(CommandError):
        return bool(re.search(r"\bPreemptTime=\d", _ask("scontrol", "show", "job", os.environ["SLURM_JOB_ID"])))
    return False


def _terminate(learner: str) -> bool:
    """Sends SIGTERM to a learner's step. If srun itself got that signal, it would kill the ranks at once."""
    with suppress(CommandError):
        steps = _ask("squeue", "--steps", "-h", "-j", os.environ["SLURM_JOB_ID"], "-o", "%i %j").splitlines()
        for step in (line.split()[0] for line in steps if line.endswith(f" {learner}")):
            _ask("scancel", "--signal=TERM", step)
            return True
    return False


def await_requeue(exit_status: int) -> None:
    """Waits for Slurm's SIGTERM, since a preempted job that ends by itself may not be requeued."""
    while exit_status == 128 + signal.SIGTERM and _preempted():
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        time.sleep(5)


def _ask(*command: str) -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=_ANSWER_S, check=False)
    except subprocess.TimeoutExpired:
        raise CommandError(f"`{shlex.join(command)}` has not answered in {_ANSWER_S} s; check Slurm", 1) from None
    if done.returncode != 0:
        raise CommandError(f"`{shlex.join(command)}` failed: {done.stderr.strip()}", 1)
    return done.stdout.strip()
