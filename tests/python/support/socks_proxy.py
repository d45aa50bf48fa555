"""A SOCKS5 proxy for one IPv4 target: python socks_proxy.py BIND TARGET [NAME_OF_TARGET]. It prints its port.

With LOGIN=USER:PASSWORD in its environment it demands those.
"""

import os
import select
import socket
import socketserver
import sys
from contextlib import suppress


class Connection(socketserver.BaseRequestHandler):
    def read(self, count: int) -> bytes:
        return self.request.recv(count, socket.MSG_WAITALL)

    def admits(self) -> bool:
        (version, methods), wanted = self.read(2), 2 if "LOGIN" in os.environ else 0
        is_offered = version == 5 and wanted in self.read(methods)
        self.request.sendall(bytes([5, wanted if is_offered else 255]))
        if not (is_offered and wanted):
            return is_offered
        is_right = self.read(self.read(2)[1]) + b":" + self.read(self.read(1)[0]) == os.environb[b"LOGIN"]
        self.request.sendall(bytes([1, not is_right]))
        return is_right

    def handle(self) -> None:
        if not self.admits():
            return
        assert self.read(3) == b"\5\1\0"
        host = socket.inet_ntoa(self.read(4)) if self.read(1) == b"\1" else self.read(self.read(1)[0]).decode()
        port = int.from_bytes(self.read(2), "big")
        with socket.socket() as far, suppress(OSError):
            reply = 2 if host not in sys.argv[2:] else 5 if far.connect_ex((sys.argv[2], port)) else 0
            self.request.sendall(bytes([5, reply, 0, 1]) + bytes(6))
            other = {far: self.request, self.request: far}
            while not reply:
                for end in select.select(list(other), [], [])[0]:
                    if not (piece := end.recv(65536)):
                        return
                    other[end].sendall(piece)


class Server(socketserver.ThreadingTCPServer):
    request_queue_size = 64


with Server((sys.argv[1], 0), Connection) as server:
    print(f"{sys.argv[1]}:{server.server_address[1]}", flush=True)
    server.serve_forever()
