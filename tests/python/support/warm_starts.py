"""Lets the Python programs that launchers, torchrun and shell scripts start be forks of the fork server, too.

Each new interpreter stops at relay/sitecustomize.py and stands in for a fork, which takes over its descriptors,
environment, directory and namespaces. The fork has another pid and another parent, and SIGSTOP does not reach it
through its stand-in, so tests of process trees must not use this.
"""

import ctypes
import json
import os
import signal
import socket
import socketserver
import sys
import tempfile
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

from scheduling import keep_gloo_from_spinning

from diloco import _launched
from diloco._lab.testing import Process, child_environment
from diloco._lab.testing.fork_parent import _renumber, _run, _run_and_end_quickly

# They hold no learner, so the interpreter's teardown would test nothing.
LAUNCHERS = ("diloco", "diloco._launcher.node.island", "torch.distributed.run")


@contextmanager
def relayed_to(forks):
    """Gives the variables under which a new interpreter becomes a fork. The forks end with the block."""
    path = child_environment()["PYTHONPATH"]
    programs = []

    class Start(socketserver.BaseRequestHandler):
        def handle(self):
            order, fds, _, _ = socket.recv_fds(self.request, 1 << 20, 200, socket.MSG_CMSG_CLOEXEC)
            if not order:
                return
            try:
                argv = [sys.executable, __file__, order.decode(), *map(str, fds)]
                program = Process(argv, name="warm start", env={"PYTHONPATH": path}, pass_fds=fds, forks=forks)
            finally:
                for fd in fds:
                    os.close(fd)
            programs.append(program)
            with program, suppress(ConnectionError):
                self.request.send(b"%d" % program.pid)
                threading.Thread(target=self.tell_end, args=(program,), daemon=True).start()
                self.request.recv(1)  # until the stand-in has ended, or is killed

        def tell_end(self, program):
            with suppress(OSError):
                self.request.send(b"%d" % program.wait(threading.TIMEOUT_MAX))

    class Server(socketserver.ThreadingUnixStreamServer):
        socket_type, daemon_threads, request_queue_size = socket.SOCK_SEQPACKET, True, 64

    with tempfile.TemporaryDirectory() as folder, Server(f"{folder}/orders", Start) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            relay = Path(__file__).with_name("relay")
            yield {"WARM_STARTS": server.server_address, "PYTHONPATH": f"{relay}{os.pathsep}{path}"}
        finally:
            server.shutdown()
            for program in programs:
                program.send_signal(signal.SIGKILL)


def take_over(order, fds):
    _renumber(fds, order["fds"])
    stand_in = Path(f"/proc/{order['stand_in']}")
    directory = (stand_in / "cwd").readlink()
    for kind in ("ns/net", "ns/uts", "ns/mnt"):
        if (stand_in / kind).readlink() != Path("/proc/self", kind).readlink():
            with (stand_in / kind).open() as namespace:
                assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0, f"cannot enter {kind}"
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(order["env"])
    sys.path[:1] = [entry for entry in os.environ["PYTHONPATH"].split(os.pathsep) if entry not in sys.path[1:]]
    _launched.prepare_process()  # what `import diloco` does under this environment
    if os.environ.get("WORLD_SIZE", "1") != "1":
        keep_gloo_from_spinning()
    words = order["words"]
    name = words[1] if words[0] == "-m" else Path(words[0]).name
    (_run_and_end_quickly if name in LAUNCHERS else _run)(words)


if __name__ == "__main__":
    take_over(json.loads(sys.argv[1]), [int(fd) for fd in sys.argv[2:]])
