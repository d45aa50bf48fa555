"""How the hosts of one learner find each other: torchrun's static rendezvous, on the first of them."""

from __future__ import annotations

import fcntl
import os
import socket
from contextlib import suppress
from typing import NamedTuple

_SIOCGIFADDR = 0x8915


class Nodes(NamedTuple):
    hosts: list[str]  # empty for a learner on one host
    port: int
    rank: int

    @property
    def torchrun_options(self) -> list[str]:
        if not self.hosts:
            return ["--standalone", "--local-addr=127.0.0.1"]
        first = [f"--master-addr={self.hosts[0]}", f"--master-port={self.port}"]
        return [f"--nnodes={len(self.hosts)}", f"--node-rank={self.rank}", *first]

    def choose_interface(self) -> None:
        """Chooses Gloo's interface. It would take that of this host's name, which is often the loopback."""
        if not self.hosts:
            return
        with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:
            probe.connect((self.hosts[self.rank - 1], self.port))  # this only looks the route up
            own = socket.inet_aton(probe.getsockname()[0])
            for _, name in socket.if_nameindex():
                with suppress(OSError):
                    if fcntl.ioctl(probe, _SIOCGIFADDR, name.encode().ljust(40, b"\0"))[20:24] == own:
                        os.environ.setdefault("GLOO_SOCKET_IFNAME", name)


def variables_of_nodes(hosts: dict[str, str], port: int, known_by: str) -> dict[str, str]:
    """Returns the variables by which the nodes meet. `hosts` has the address of each node, by the value that the
    cluster gives the variable `known_by` there."""
    listed = ",".join(f"{name}={address}" for name, address in hosts.items())
    return {"LEARNER_NODES": f"{known_by} {port} {listed}"} if len(hosts) > 1 else {}


def of_this_process() -> Nodes:
    known_by, port, listed = os.environ["LEARNER_NODES"].split()
    hosts = dict(one.split("=") for one in listed.split(","))
    return Nodes(list(hosts.values()), int(port), list(hosts).index(os.environ[known_by]))
