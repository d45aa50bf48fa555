"""The test kit: real processes, hosts as network namespaces, and links with faults."""

from diloco._lab.testing.child import Process, ProcessError, child_environment, describe_exit, wait_until
from diloco._lab.testing.fork_server import ForkServer
from diloco._lab.testing.hosts import Host, HostError, missing
from diloco._lab.testing.keys import Keys
from diloco._lab.testing.link import Link, Shape, connect
from diloco._lab.testing.processes import LearnerProcess, SyncerProcess, syncer_program

__all__ = [
    "ForkServer",
    "Host",
    "HostError",
    "Keys",
    "LearnerProcess",
    "Link",
    "Process",
    "ProcessError",
    "Shape",
    "SyncerProcess",
    "child_environment",
    "connect",
    "describe_exit",
    "missing",
    "syncer_program",
    "wait_until",
]
