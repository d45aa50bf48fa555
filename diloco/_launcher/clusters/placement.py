"""Where the syncer listens and how each learner is started: all that differs between one machine and a cluster."""

from __future__ import annotations

import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from diloco._base.config import OWN_SETTINGS
from diloco._base.launch import Launch
from diloco._base.old_python import module_command
from diloco._launcher.clusters.cores import Cores
from diloco._launcher.clusters.pods import cores_of
from diloco._launcher.core.process import IN_A_ROW
from diloco._launcher.options import LaunchOptions, learner_name
from diloco._launcher.sites.invitation import FIRST_SITE
from diloco._launcher.sites.keys import LEARNER_FILES


@dataclass(frozen=True)
class Slot:
    """How one learner is started: words before its command, and variables of its own."""

    prefix: list[str] = field(default_factory=list)
    variables: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class ShardHost:
    """Where a shard runs that is not on the launcher's host."""

    host: str
    prefix: list[str] | None  # words before its command; None if the cluster starts it


@dataclass(frozen=True)
class Placement:
    slots: list[Slot]  # empty if the cluster starts and restarts the learners
    keys: Path
    host: str = "127.0.0.1"  # of the syncer, for the learners
    ports: list[int] = field(default_factory=list)  # of the shards; the kernel chooses those that are missing or 0
    signals_all: bool = False  # whether the cluster ends a run with SIGTERM to all of its processes at once
    cores: Cores = field(default_factory=lambda: Cores(1, 1))
    shard_gpus: list[str] = field(default_factory=list)  # empty if the shards see what the launcher sees
    preempted: Callable[[], bool] = bool  # whether the cluster is about to take the job's nodes away
    in_pod: bool = False
    interface: str = ""  # to listen on, in place of all that are of the kind of `host`
    shard_hosts: dict[int, ShardHost] = field(default_factory=dict)
    allow_list: Path | None = None  # in place of the one in `keys`
    terminate: Callable[[str], bool] = lambda _: False  # It returns whether the cluster has sent that learner SIGTERM.
    unused_gpus: int = 0  # that the launcher sees

    @property
    def on_cluster(self) -> bool:
        """Whether a scheduler may end the launch, and then kills what has not ended in time."""
        return self.signals_all or self.in_pod

    @property
    def bind(self) -> str:
        return self.interface or ("[::]" if self.host.startswith("[") else "0.0.0.0")


def dialled_as(node: str) -> str:
    """Returns the name by which to dial a node. Without an IPv4 address, that is its IPv6 address in brackets."""
    found = socket.getaddrinfo(node, None)
    return node if any(family == socket.AF_INET for family, *_ in found) else f"[{found[0][4][0]}]"


def variables_of_learner(
    options: LaunchOptions,
    index: int | str,
    syncer: str,
    keys: Path,
    out: Path | None,
    volume: str = "",
    owner: tuple[int, int] = (0, 0),
) -> dict[str, str]:
    """Returns a learner's environment. `out` is the run's directory. A pod that cannot reach it has a `volume`."""
    key_file, syncer_key_file = (str(keys / name) for name in LEARNER_FILES)
    launch = Launch(
        syncer,
        learner_name(index, options.site),
        key_file,
        syncer_key_file,
        share=f"{index}/{options.learners}",
        is_launched=True,
        site=(options.site or FIRST_SITE) if options.listen or options.join else "",
        is_joined=bool(options.join),
        run_dir=str(out or ""),
        volume=volume,
        owner=owner[0],
        handovers=owner[1],
    )
    given = options.given_settings
    own_settings = {f"DILOCO_{name.upper()}": given[name] for name in OWN_SETTINGS if name in given}
    return options.accelerate | own_settings | launch.variables()


def island_command(python: str, options: LaunchOptions, *, in_pod: bool = False, patient: bool = False) -> list[str]:
    own = [f"--hang-s={options.hang_s}", f"--stop-s={options.stop_s}"]
    if in_pod:
        own += ["--in-pod", f"--cores={cores_of(options, 'learner')}"]
    if in_pod and options.max_restarts is None:  # Otherwise its Job counts the failures.
        own.append(f"--restarts={IN_A_ROW}")
    if options.join:
        own += [f"--proxy={options.proxy}", f"--alone-s={options.alone_s if in_pod else 0}"]
    if patient:
        own.append("--patient")
    if options.nodes > 1:
        own.append("--nodes")
    if options.trainer:
        own.append("--trainer")
    return [*module_command(python), "diloco._launcher.node.island", *own, str(options.ranks), *options.program]
