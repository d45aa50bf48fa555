"""A link with faults for those who are not root: a TCP relay on loopback, in this process' event loop."""

from __future__ import annotations

import asyncio
import random
import time
from contextlib import suppress
from dataclasses import dataclass

RETRANSMISSION_S = 0.2  # the shortest timeout of Linux


@dataclass(eq=False)
class _Direction:
    """One direction of a connection."""

    carried: int = 0  # bytes
    silent: bool = False


class Relay:
    """Has the faults of diloco._lab.testing.Link, as the two ends of a TCP connection see them: what is lost comes a
    retransmission later and holds up what is behind it, and nothing passes a pulled cable, not even a close."""

    def __init__(self) -> None:
        self._delay_s = self._loss = 0.0
        self._dice = random.Random(0)
        self._plugged = asyncio.Event()
        self._plugged.set()
        self._servers: list[asyncio.Server] = []
        self._connections: set[asyncio.Task[None]] = set()
        self._open: list[tuple[_Direction, _Direction]] = []  # up and down

    async def listen(self, target_port: int) -> int:
        """Relays to this port of 127.0.0.1 from now on, beside others; returns its own."""

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = asyncio.create_task(self._connect(reader, writer, target_port))
            self._connections.add(task)
            task.add_done_callback(self._connections.discard)

        self._servers.append(await asyncio.start_server(accept, "127.0.0.1", 0))
        return int(self._servers[-1].sockets[0].getsockname()[1])

    def change(self, *, delay_ms: float, loss: float) -> None:
        """Sets the delay and the loss of both directions. `loss` is a probability for each piece that is read."""
        self._delay_s, self._loss = delay_ms / 1e3, loss

    def unplug(self) -> None:
        self._plugged.clear()

    def plug(self) -> None:
        self._plugged.set()

    def silence_bulk(self, up: bool) -> bool:
        """Silences one direction of the connection that has carried most downwards. Returns False without any."""
        if self._open:
            max(self._open, key=lambda ways: ways[1].carried)[0 if up else 1].silent = True
        return bool(self._open)

    def close(self) -> None:
        while self._servers:
            self._servers.pop().close()
        for task in self._connections:
            task.cancel()

    async def _connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, port: int) -> None:
        up, down = _Direction(), _Direction()
        self._open.append((up, down))
        try:
            await self._plugged.wait()
            with suppress(OSError):
                far_reader, far_writer = await asyncio.open_connection("127.0.0.1", port)
                await asyncio.gather(self._carry(reader, far_writer, up), self._carry(far_reader, writer, down))
        finally:
            self._open.remove((up, down))
            writer.close()

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, way: _Direction) -> None:
        under_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def take() -> None:
            with suppress(OSError):
                while data := await reader.read(1 << 16):
                    lost = self._dice.random() < self._loss
                    under_way.put_nowait((time.monotonic() + self._delay_s + lost * RETRANSMISSION_S, data))
            under_way.put_nowait((0.0, b""))

        taking = asyncio.create_task(take())
        try:
            while True:
                due, data = await under_way.get()
                await asyncio.sleep(due - time.monotonic())
                await self._plugged.wait()
                if not data or writer.is_closing():
                    return
                if not way.silent:
                    way.carried += len(data)
                    writer.write(data)
        finally:
            taking.cancel()
            writer.close()
