"""A SOCKS5 proxy for one IPv4 target: python socks_proxy.py BIND TARGET [NAME_OF_TARGET]. It prints its port."""

import select
import socket
import socketserver
import sys
from contextlib import suppress


class Connection(socketserver.BaseRequestHandler):
    def read(self, count: int) -> bytes:
        return self.request.recv(count, socket.MSG_WAITALL)

    def handle(self) -> None:
        version, methods = self.read(2)
        assert version == 5 and 0 in self.read(methods)
        self.request.sendall(b"\5\0")
        assert self.read(3) == b"\5\1\0"
        host = socket.inet_ntoa(self.read(4)) if self.read(1) == b"\1" else self.read(self.read(1)[0]).decode()
        port = int.from_bytes(self.read(2))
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
