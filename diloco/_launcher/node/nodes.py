"""How the ranks of one learner find each other: torchrun's static rendezvous, at a store on the first of its hosts.

Neither that store nor the backends of torch.distributed have keys, so they listen only where the ranks need them.
"""

from __future__ import annotations

import fcntl
import ipaddress
import os
import socket
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

_SIOCGIFADDR = 0x8915
_LOOPBACK = "127.0.0.1"
_INTERFACE_VARIABLES = ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME", "TP_SOCKET_IFNAME")
_RESOLVE_S = 600.0  # The name of a new pod is known only after a while.


class Nodes(NamedTuple):
    hosts: list[str]  # empty for a learner on one host
    port: int
    rank: int

    @contextmanager
    def meeting(self) -> Iterator[list[str]]:
        """Chooses the interfaces, runs the store if this is the first host, and yields torchrun's options.

        A store that torchrun starts listens on all interfaces, but it shares one that already has its port.
        """
        from torch._C._distributed_c10d import TCPStore

        self._choose_interfaces()
        host, port, store = self.hosts[0] if self.rank else self._address_for_peers(), self.port, None
        if self.rank == 0:
            server = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
            port = server.getsockname()[1]
            store = TCPStore(
                host, port, is_master=True, wait_for_workers=False, multi_tenant=True, master_listen_fd=server.detach()
            )
        size = [f"--nnodes={len(self.hosts)}"] if self.hosts else [f"--rdzv-id={uuid.uuid4()}"]
        yield [*size, f"--node-rank={self.rank}", f"--master-addr={host}", f"--master-port={port}"]
        del store

    def _address_for_peers(self) -> str:
        """Returns the first host's address. On the host itself, its name often leads to the loopback."""
        if not self.hosts:
            return _LOOPBACK
        named = _resolved(self.hosts[0])
        return routed if _is_loopback(named) and not _is_loopback(routed := self._address_on_route()) else named

    def _address_on_route(self) -> str:
        """Returns the address from which this host reaches another of the learner."""
        peer = _resolved(self.hosts[self.rank - 1])
        with socket.socket(socket.AF_INET6 if ":" in peer else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((peer, self.port))  # this only looks the route up
            return str(probe.getsockname()[0])

    def _choose_interfaces(self) -> None:
        """Keeps the backends of one host on the loopback. On several, Gloo gets the interface that leads to the others.

        It would take that of this host's name. NCCL chooses among the fast networks itself.
        """
        if not self.hosts:
            for variable in _INTERFACE_VARIABLES:
                os.environ.setdefault(variable, "lo")
            return
        with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as probe:
            own = socket.inet_aton(self._address_on_route())
            for _, name in socket.if_nameindex():
                with suppress(OSError):
                    if fcntl.ioctl(probe, _SIOCGIFADDR, name.encode().ljust(40, b"\0"))[20:24] == own:
                        os.environ.setdefault("GLOO_SOCKET_IFNAME", name)


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback


def _resolved(host: str) -> str:
    """Returns a host's IPv4 address, or else its IPv6 address. Raises OSError if its name stays unknown."""
    deadline = time.monotonic() + _RESOLVE_S
    while True:
        try:
            return str(min(socket.getaddrinfo(host, None), key=lambda found: found[0] != socket.AF_INET)[4][0])
        except socket.gaierror:
            if time.monotonic() > deadline:
                raise
            time.sleep(1)


def variables_of_nodes(hosts: dict[str, str], port: int, known_by: str) -> dict[str, str]:
    """Returns the variables by which the nodes meet. `hosts` has the address of each node, by the value that the
    cluster gives the variable `known_by` there."""
    listed = ",".join(f"{name}={address}" for name, address in hosts.items())
    return {"LEARNER_NODES": f"{known_by} {port} {listed}"} if len(hosts) > 1 else {}


def of_this_process() -> Nodes:
    known_by, port, listed = os.environ["LEARNER_NODES"].split()
    hosts = dict(one.split("=") for one in listed.split(","))
    return Nodes(list(hosts.values()), int(port), list(hosts).index(os.environ[known_by]))
