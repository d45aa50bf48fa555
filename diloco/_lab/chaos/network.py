"""One link between each learner and the syncer: network namespaces as root, relays in this process elsewhere."""

from __future__ import annotations

import re
from contextlib import ExitStack, closing
from functools import partial
from typing import Any

from diloco._base import shard_status
from diloco._lab.chaos.job import LEARNERS
from diloco._lab.chaos.relay import Relay
from diloco._lab.testing import Host, Link, connect

DELAY_MS = 1.0  # of a healthy link, one way


class Network:
    """Links the learners to the syncer until `stack` ends. Raises HostError if it cannot make its namespaces."""

    def __init__(self, namespaces: bool, stack: ExitStack) -> None:
        self.syncer_host = stack.enter_context(Host("syncer")) if namespaces else None
        self.links: dict[str, Link | Relay] = {}
        for name in LEARNERS:
            if self.syncer_host:
                host = stack.enter_context(Host(name))
                self.links[name] = stack.enter_context(connect(self.syncer_host, host, delay_ms=DELAY_MS))
            else:
                self.links[name] = stack.enter_context(closing(Relay()))
                self.shape(name)

    def bind_options(self, port: int) -> list[str]:
        """Returns the options with which diloco-syncer listens.

        Nothing but the learners' links leads into its namespace.
        """
        return ["--bind", f"0.0.0.0:{port}", "--insecure"] if self.syncer_host else ["--bind", f"127.0.0.1:{port}"]

    async def route(self, learner: str, ports: list[int]) -> tuple[str, str]:
        """Returns the addresses at which a learner finds the shards on `ports`, and its namespace, or ""."""
        link = self.links[learner]
        if isinstance(link, Relay):
            link.close()  # what led to an earlier run
            return ",".join([f"127.0.0.1:{await link.listen(port)}" for port in ports]), ""
        return ",".join(f"{link.address(link.a)}:{port}" for port in ports), link.b.path

    def status(self, ports: list[int], timeout_s: float) -> dict[str, Any]:
        """Returns what `diloco status` shows on the syncer's machine."""
        ask = partial(
            shard_status.ask, ",".join(f"127.0.0.1:{port}" for port in ports), timeout_s, ("", ""), need_all=True
        )
        return shard_status.joined(self.syncer_host.call(ask) if self.syncer_host else ask())

    def silence_bulk(self, learner: str, up: bool) -> bool:
        """Silences one direction of a learner's bulk connection. Returns False if it has none at present."""
        link = self.links[learner]
        if isinstance(link, Relay):
            return link.silence_bulk(up)
        # A learner that has been merged has got the weights, so the busiest connection is a bulk one.
        listing = link.b.run("ss", "--tcp", "--info", "--numeric", "--no-header", "--oneline", "state", "established")
        found = re.findall(r"^\d+\s+\d+\s+\S+:(\d+)\s.* bytes_received:(\d+)", listing, re.MULTILINE)
        if not found:
            return False
        port, _ = max(found, key=lambda one: int(one[1]))
        receiver, side = (link.a, "--sport") if up else (link.b, "--dport")
        # Acknowledgements and keepalives are shorter and still pass, so TCP does not end the connection for us.
        with_data = ("-m", "length", "--length", "100:")
        receiver.iptables("-I", "INPUT", "-i", link.device(receiver), "-p", "tcp", side, port, *with_data, "-j", "DROP")
        return True

    def shape(self, learner: str, delay_ms: float = DELAY_MS, loss: float = 0.0) -> None:
        """Sets the delay and the loss of a learner's link. The defaults make it healthy again."""
        self.links[learner].change(delay_ms=delay_ms, loss=loss)
