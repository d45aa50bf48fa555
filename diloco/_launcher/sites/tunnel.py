"""Loopback ports that lead to the syncer through a proxy. The traffic stays encrypted from end to end."""

from __future__ import annotations

import re
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from diloco._launcher.options import endpoints
from diloco._launcher.sites.proxy import Proxy

_BYTES = 1 << 18


class Tunnel:
    """Forwards through a proxy until the process ends. Without one, `address` is the syncer's own."""

    def __init__(self, syncer: str, proxy: Proxy | None) -> None:
        self.error: OSError | None = None  # of the last attempt to connect
        shards = {self._open(partial(proxy.connect, *one)): one for one in endpoints(syncer)} if proxy else {}
        self._names = {near: f"{host}:{port}" for near, (host, port) in shards.items()}
        self.address = ",".join(shards) or syncer

    def with_real_addresses(self, message: str) -> str:
        """Returns the message with the syncer's addresses in place of the loopback ports that lead there."""
        return re.sub(r"127\.0\.0\.1:\d+", lambda near: self._names.get(near[0], near[0]), message)

    def _open(self, connect: Callable[[], socket.socket]) -> str:
        server = socket.create_server(("127.0.0.1", 0))
        threading.Thread(target=self._serve, args=(server, connect), name="diloco-tunnel", daemon=True).start()
        return f"127.0.0.1:{server.getsockname()[1]}"

    def _serve(self, server: socket.socket, connect: Callable[[], socket.socket]) -> None:
        while True:
            try:
                threading.Thread(target=self._carry, args=(server.accept()[0], connect), daemon=True).start()
            except (OSError, RuntimeError):  # descriptors or threads are used up for the moment
                time.sleep(0.1)

    def _carry(self, near: socket.socket, connect: Callable[[], socket.socket]) -> None:
        with near:
            try:
                with connect() as far:
                    self.error = None
                    back = threading.Thread(target=_copy, args=(far, near), daemon=True)
                    back.start()
                    _copy(near, far)
                    back.join()
            except OSError as error:
                self.error = error


def _copy(source: socket.socket, sink: socket.socket) -> None:
    with suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while piece := source.recv(_BYTES):
            sink.sendall(piece)
    for end in (source, sink):
        with suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)
