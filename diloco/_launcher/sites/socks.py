"""Loopback ports that lead to the syncer through a SOCKS5 proxy. The traffic stays encrypted from end to end."""

from __future__ import annotations

import ipaddress
import socket
import threading
import time
from contextlib import suppress

from diloco._launcher.options import endpoints

_CONNECT_S = 10.0
_BYTES = 1 << 18


class Tunnel:
    """Forwards through a proxy until the process ends. Without one, `address` is the syncer's own."""

    def __init__(self, syncer: str, proxy: str) -> None:
        self._proxy = proxy
        self.error = ""  # of the last attempt to connect
        self.address = ",".join(self._open(*one) for one in endpoints(syncer)) if proxy else syncer

    def _open(self, host: str, port: int) -> str:
        server = socket.create_server(("127.0.0.1", 0))
        threading.Thread(target=self._serve, args=(server, host, port), name="diloco-socks", daemon=True).start()
        return f"127.0.0.1:{server.getsockname()[1]}"

    def _serve(self, server: socket.socket, host: str, port: int) -> None:
        while True:
            try:
                threading.Thread(target=self._carry, args=(server.accept()[0], host, port), daemon=True).start()
            except (OSError, RuntimeError):  # descriptors or threads are used up for the moment
                time.sleep(0.1)

    def _carry(self, near: socket.socket, host: str, port: int) -> None:
        ((proxy_host, proxy_port),) = endpoints(self._proxy)
        fault = "cannot be reached"
        with near:
            try:
                with socket.create_connection((proxy_host.strip("[]"), proxy_port), _CONNECT_S) as far:
                    fault = f"gives no connection to {host}:{port}"
                    _request(far, host.strip("[]"), port)
                    self.error = ""
                    far.settimeout(None)
                    back = threading.Thread(target=_copy, args=(far, near), daemon=True)
                    back.start()
                    _copy(near, far)
                    back.join()
            except OSError as error:
                self.error = f"the SOCKS proxy {self._proxy} {fault}: {error}"


def _request(proxy: socket.socket, host: str, port: int) -> None:
    """Asks the proxy to connect by name, since a node without a route out often has no name service."""
    proxy.sendall(b"\5\1\0")
    if _read(proxy, 2) != b"\5\0":
        raise OSError("expected SOCKS5 without a password, as `ssh -D` offers it")
    try:
        address = ipaddress.ip_address(host)
        target = bytes([1 if address.version == 4 else 4]) + address.packed
    except ValueError:
        target = bytes([3, len(host)]) + host.encode()
    proxy.sendall(b"\5\1\0" + target + port.to_bytes(2))
    _, reply, _, kind = _read(proxy, 4)
    if reply:
        raise OSError("its rules forbid it" if reply == 2 else f"it cannot reach that address (SOCKS reply {reply})")
    _read(proxy, ({1: 4, 4: 16}.get(kind) or _read(proxy, 1)[0]) + 2)


def _read(source: socket.socket, count: int) -> bytes:
    got = b""
    while len(got) < count:
        if not (more := source.recv(count - len(got))):
            raise OSError("it closed the connection")
        got += more
    return got


def _copy(source: socket.socket, sink: socket.socket) -> None:
    with suppress(OSError):
        sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while piece := source.recv(_BYTES):
            sink.sendall(piece)
    for end in (source, sink):
        with suppress(OSError):
            end.shutdown(socket.SHUT_RDWR)
