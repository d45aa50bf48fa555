"""A real Slurm with two nodes of two CPUs, inside one network namespace."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

from launch import run_program
from launched import until

from diloco._lab.testing import Host, Process

NODES = ("n1", "n2")


class Cluster:
    def __init__(self, directory: Path, host: Host, process: Callable[..., Any]) -> None:
        self.host, self.env = host, {"SLURM_CONF": str(directory / "slurm.conf")}
        # Slurm resolves names only where an interface besides loopback has an address.
        host.run("ip", "link", "add", "here", "type", "veth", "peer", "name", "there")
        host.run("ip", "address", "add", "10.99.0.1/24", "dev", "here")
        for device in ("here", "there"):
            host.run("ip", "link", "set", device, "up")
        for name in ("state", *NODES):
            (directory / name).mkdir(parents=True)
        (directory / "slurm.conf").write_text(_configuration(directory))
        (directory / "key").touch(mode=0o600)
        (directory / "key").write_bytes(os.urandom(256))

        def daemon(*argv: str) -> Process:
            return process(Process, argv, name=" ".join(argv[:4]), env=self.env, place=host)

        files = {"key-file": "key", "socket": "munge", "pid-file": "munge.pid", "seed-file": "seed"}
        flags = [f"--{flag}={directory / name}" for flag, name in files.items()]
        munge = daemon("/usr/sbin/munged", "-F", "-f", *flags)
        until((directory / "munge").exists, munge.tail)
        controller = daemon("/usr/sbin/slurmctld", "-D")
        for node in NODES:
            daemon("/usr/sbin/slurmd", "-D", "-N", node)
        until(lambda: self.ask("sinfo", "-h", "-t", "idle", "-o", "%D") == "2", controller.tail)

    def ask(self, *argv: object) -> str:
        done = run_program(*argv, env=self.env, place=self.host)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def close(self) -> None:
        """Job steps are in sessions of their own, so ending the daemons would leave them."""
        self.ask("scancel", "--full", "--signal=KILL", "--partition=all")
        until(lambda: not self.ask("squeue", "-h", "-t", "running,completing"))


def _configuration(directory: Path) -> str:
    name = socket.gethostname().partition(".")[0]
    settings = {
        "ClusterName": "test",
        "SlurmctldHost": f"{name}(127.0.0.1)",
        "SlurmUser": "root",
        "AuthInfo": f"socket={directory}/munge,cred_expire=5",  # a requeued job waits this long
        "ProctrackType": "proctrack/linuxproc",
        "TaskPlugin": "task/none",
        "PreemptType": "preempt/partition_prio",
        "PreemptMode": "REQUEUE",
        "DefMemPerNode": 100,
        "MpiDefault": "none",
        "SelectType": "select/cons_tres",
        "SchedulerParameters": "sched_interval=1,batch_sched_delay=0",
        "SlurmdParameters": "config_overrides",
        "StateSaveLocation": directory / "state",
        "SlurmdSpoolDir": directory / "%n",
        "SlurmctldPidFile": directory / "controller.pid",
        "SlurmdPidFile": directory / "%n.pid",
    }
    lines = [f"{key}={value}" for key, value in settings.items()]
    for index, node in enumerate(NODES):
        lines.append(
            f"NodeName={node} NodeHostname={name} NodeAddr=127.0.0.1 Port={17001 + index} CPUs=2 RealMemory=900"
        )
    lines.append("PartitionName=urgent Nodes=ALL PriorityTier=2 State=UP")
    return "\n".join([*lines, "PartitionName=all Nodes=ALL Default=YES State=UP GraceTime=10", ""])
