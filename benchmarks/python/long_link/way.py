"""The link between a near and a far host, and its baselines."""

from __future__ import annotations

import json
import select
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from diloco._lab.bench.rows import Op, Row
from diloco._lab.bench.timing import spread
from diloco._lab.testing import Host, Process, connect

PATIENCE_S = 900.0


@dataclass(frozen=True)
class Options:
    millions: float = 12.0  # of parameters
    mbit: float = 100.0
    round_trip_ms: float = 100.0
    step_s: float = 0.4
    seconds: float = 21.0  # of one measurement of a rate; BBR pauses about every 10.5 s
    turns: int = 3

    @property
    def model_bytes(self) -> float:
        return 4e6 * self.millions

    @property
    def model_s(self) -> float:
        return 8e-6 * self.model_bytes / self.mbit


def row(name: str, text: str, values: list[float], unit: str, baseline: tuple[float, str], op: Op, goal: float) -> Row:
    ratio = spread([value / baseline[0] for value in values])
    return Row.beside(name, text, statistics.median(values), unit, *baseline, ratio, op, goal)


class Way(ExitStack):
    """It also owns a scratch folder, and the processes that are started through it."""

    def __init__(self, options: Options) -> None:
        super().__init__()
        self.options = options
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.near, self.far = (self.enter_context(Host(name)) for name in ("near", "far"))
        link = connect(self.near, self.far, rate_mbit=options.mbit, delay_ms=options.round_trip_ms / 2)
        self.link = self.enter_context(link)
        self.address = link.address(self.near)

    def python(self, host: Host, *words: object, env: dict[str, str] | None = None) -> Process:
        process = Process([sys.executable, *map(str, words)], name=host.name, place=host, env=env, cwd=self.folder)
        self.enter_context(process)
        return process

    def far_bytes(self, direction: str) -> int:
        """All that the far host has sent ("tx") or received ("rx"), with the headers of TCP and IP."""
        (device,) = json.loads(self.far.run("ip", "-j", "-s", "link", "show", self.link.device(self.far)))
        return int(device["stats64"][direction]["bytes"])

    def raw_tcp_mbit(
        self,
        *,
        both_ways: bool = False,
        route: Callable[[str], str] = str,
        dial: Callable[[tuple[str, int]], socket.socket] = socket.create_connection,
    ) -> float:
        """Of one connection, in each direction that is used. Its first 20 round trips do not count.

        `route` says by which address the far host reaches one of the near host.
        """
        with ExitStack() as stack:
            listener = stack.enter_context(self.near.call(lambda: socket.create_server((self.address, 0))))
            host, port = route(f"{self.address}:{listener.getsockname()[1]}").split(":")
            far = stack.enter_context(self.far.call(lambda: dial((host, int(port)))))
            near = stack.enter_context(listener.accept()[0])
            writers, data = [near, far] if both_ways else [near], bytearray(1 << 20)
            for writer in writers:
                _enlarge_send_buffer(writer)
            for seconds in (0.02 * self.options.round_trip_ms, self.options.seconds):
                received, end = 0, time.monotonic() + seconds
                while time.monotonic() < end:
                    readable, writable, _ = select.select([near, far], writers, [], 0)
                    received += sum(reader.recv_into(data) for reader in readable)
                    for writer in writable:
                        writer.send(data, socket.MSG_DONTWAIT)
                    time.sleep(0.002)
            for writer in writers:  # What is still unsent must not load the link afterwards.
                writer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, (1).to_bytes(8, "little"))
        return 8e-6 * received / len(writers) / self.options.seconds


def _enlarge_send_buffer(writer: socket.socket) -> None:
    """The library does so too. With the default buffer, the baseline would be half as fast at 300 ms."""
    most, grown = (
        int(Path("/proc/sys/net", name).read_text().split()[-1]) for name in ("core/wmem_max", "ipv4/tcp_wmem")
    )
    if 2 * most > grown:
        writer.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, most)
