"""A hub and one host for each learner, as network namespaces. The hub routes between the learners' links."""

from __future__ import annotations

import json
from contextlib import ExitStack

from diloco._lab.testing import Host, connect

QUEUE_MS = 1000.0  # A queue this long drops no packet, so no contestant waits for a retransmission.


class Star:
    def __init__(self, learners: int, rate_mbit: float, stack: ExitStack) -> None:
        self.hub = stack.enter_context(Host("hub"))
        self.hub.run("sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
        self.hosts = [stack.enter_context(Host(f"learner-{rank}")) for rank in range(learners)]
        links = [stack.enter_context(connect(self.hub, h, rate_mbit=rate_mbit, queue_ms=QUEUE_MS)) for h in self.hosts]
        self.addresses = [link.address(link.b) for link in links]
        self.devices = [link.device(link.b) for link in links]
        self.gateways = [link.address(self.hub) for link in links]  # the hub's address, as each learner knows it
        for host, own, gateway in zip(self.hosts, self.addresses, self.gateways, strict=True):
            host.hostname = own  # torchft advertises its host name, which the other hosts must be able to resolve.
            for other in set(self.addresses) - {own}:
                host.run("ip", "route", "add", other, "via", gateway)

    def traffic(self) -> dict[str, int]:
        """The bytes that learner 0 has sent and received, with all headers, and the packets that any link dropped."""
        queues = [json.loads(host.run("tc", "-s", "-j", "qdisc", "show")) for host in (self.hosts[0], self.hub)]
        sent, received = (next(q["bytes"] for q in some if q["dev"] == self.devices[0]) for some in queues)
        queues += [json.loads(host.run("tc", "-s", "-j", "qdisc", "show")) for host in self.hosts[1:]]
        return {"sent": sent, "received": received, "drops": sum(q["drops"] for some in queues for q in some)}
