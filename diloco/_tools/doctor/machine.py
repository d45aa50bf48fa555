"""What this machine has: memory, addresses, descriptors. Linux; the files are read below `root`."""

from __future__ import annotations

import array
import fcntl
import ipaddress
import resource
import socket
import struct
from pathlib import Path
from typing import NamedTuple

from diloco._model.native import _C

_SIOCGIFCONF = 0x8912
_IFREQ = struct.Struct("16s16s8x")  # struct ifreq on 64-bit Linux: name, sockaddr, rest of the union
EVERYWHERE = ("*", "0.0.0.0", "::")  # hosts that can only be bound


class Memory(NamedTuple):
    """Bytes that can still be had, and what bounds them."""

    available: int
    bound: str  # "the machine" or the control group's folder


class Interface(NamedTuple):
    """One address of this machine. A link-local IPv6 address ends with "%" and the name."""

    name: str
    address: str


def memory(root: Path = Path("/")) -> Memory:
    """The least of what the kernel says is available and of what every control group around us leaves."""
    kibibytes = (root / "proc/meminfo").read_text().partition("MemAvailable:")[2].split()[0]
    best = Memory(1024 * int(kibibytes), "the machine")
    for folder, limit, used in _C.memory_groups(str(root)):
        left = max(0, limit - used)
        if left < best.available:
            best = Memory(left, f"control group {folder} (limit {limit} bytes)")
    return best


def _read(path: Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""


def interfaces(*, ipv6: bool = False) -> list[Interface]:
    """Every IPv4 address of this machine, of interfaces that are up, and with `ipv6` those of IPv6 after them."""
    return _ipv4_interfaces() + (_ipv6_interfaces() if ipv6 else [])


def _ipv6_interfaces() -> list[Interface]:
    found = []
    for line in _read(Path("/proc/thread-self/net/if_inet6")).splitlines():
        digits, *_, name = line.split()
        address = ipaddress.IPv6Address(int(digits, 16))
        found.append(Interface(name, f"{address}%{name}" if address.is_link_local else str(address)))
    return found


def _ipv4_interfaces() -> list[Interface]:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
        size = 1 << 14
        while True:
            buffer = array.array("B", bytes(size))
            asked = struct.pack("iL", size, buffer.buffer_info()[0])
            length = struct.unpack("iL", fcntl.ioctl(any_socket, _SIOCGIFCONF, asked))[0]
            if length < size:
                break
            size *= 2
    found = []
    for name, address in _IFREQ.iter_unpack(buffer[:length]):
        family = struct.unpack_from("=H", address)[0]
        if family == socket.AF_INET:
            found.append(Interface(name.split(b"\0")[0].decode(), socket.inet_ntoa(address[4:8])))
    return found


def interface_of(address: str) -> str:
    """Name of the interface that has this address, or ""."""
    return next((one.name for one in interfaces(ipv6=True) if one.address == address), "")


def is_loopback(address: str) -> bool:
    return address.startswith(("127.", "::ffff:127.")) or address == "::1"


def is_ipv6(host: str) -> bool:
    return ":" in host


def all_addresses_like(address: str) -> str:
    """What --bind takes for every address of the same kind."""
    return "[::]" if is_ipv6(address) else "0.0.0.0"


def split_endpoint(text: str) -> tuple[str, int]:
    """Host, without brackets, and port. ValueError if it is malformed."""
    host, port = _C.parse_endpoint(text).removeprefix("tcp://").rsplit(":", 1)
    return host.strip("[]"), int(port)


def endpoint(host: str, port: int) -> str:
    return f"[{host}]:{port}" if is_ipv6(host) else f"{host}:{port}"


def open_files_limit() -> int:
    """How many descriptors a process may have."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return 1 << 62 if soft == resource.RLIM_INFINITY else soft


def resolve(host: str) -> list[str]:
    """The addresses of a name that syncer and learners go by. OSError whose text says why there are none."""
    addresses, why = _C.resolve_host(host)
    if not addresses:
        raise OSError(0, why)
    return addresses
