"""A TCP relay on loopback whose connections each carry a limited rate towards the client, and if asked from it."""

import socket
import socketserver
import threading
import time
from contextlib import contextmanager, suppress


def _pass_on(source, target, bytes_per_s):
    with suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(int(min(4096, bytes_per_s / 16))):
            time.sleep(len(data) / bytes_per_s)
            target.sendall(data)
    with suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


@contextmanager
def slow_downlink(endpoint, bytes_per_s, up_bytes_per_s=float("inf")):
    """Yields the address to use in place of `endpoint`."""

    def serve(client, *_):
        with suppress(OSError), socket.create_connection(("127.0.0.1", int(endpoint.rsplit(":", 1)[1]))) as server:
            threading.Thread(target=_pass_on, args=(client, server, up_bytes_per_s), daemon=True).start()
            _pass_on(server, client, bytes_per_s)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), serve) as relay:
        relay.daemon_threads = True
        threading.Thread(target=relay.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"127.0.0.1:{relay.server_address[1]}"
        finally:
            relay.shutdown()
