"""A slow link on the loopback interface, which needs no privileges."""

from __future__ import annotations

import socket
import threading
import time
from contextlib import suppress

PIECE_BYTES = 1 << 15
BURST_S = 0.01  # A sleep can be this late without a loss of bandwidth.


class Direction:
    """The bandwidth that all connections share in one direction."""

    def __init__(self, bytes_per_s: float) -> None:
        self._bytes_per_s, self._busy_until, self._lock = bytes_per_s, 0.0, threading.Lock()

    def carry(self, source: socket.socket, target: socket.socket) -> None:
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(OSError):
            while piece := source.recv(PIECE_BYTES):
                with self._lock:
                    begins = max(self._busy_until, time.monotonic() - BURST_S)
                    arrives = self._busy_until = begins + len(piece) / self._bytes_per_s
                time.sleep(max(0.0, arrives - time.monotonic()))
                target.sendall(piece)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


def shallow_socket() -> socket.socket:
    """The loopback's usual buffers would hold seconds of a slow link's traffic."""
    made = socket.socket()
    made.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4 * PIECE_BYTES)
    return made


class Link:
    """Forwards the connections to its `address` to a port of this host."""

    def __init__(self, port: int, bytes_per_s: float) -> None:
        self._port, self._up, self._down = port, Direction(bytes_per_s), Direction(bytes_per_s)
        self._listener = shallow_socket()
        self._listener.bind(("127.0.0.1", 0))
        self._listener.listen()
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._forward, args=(self._listener.accept()[0],), daemon=True).start()

    def _forward(self, client: socket.socket) -> None:
        with client, shallow_socket() as server, suppress(OSError):
            server.connect(("127.0.0.1", self._port))
            down = threading.Thread(target=self._down.carry, args=(server, client), daemon=True)
            down.start()
            self._up.carry(client, server)
            down.join()
