"""A real squid and a real sshd inside a `Host`. Each has its own configuration and keys in the given folder."""

from __future__ import annotations

import os
import secrets
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from diloco._lab.testing.child import Process
from diloco._lab.testing.hosts import Host

# As root, both would need the users and directories that only their installed packages make. A PID namespace
# ends their helpers and sessions with them.
_AS_NOBODY = ("unshare", "--map-user=65534", "--map-group=65534", "--pid", "--kill-child")


class Squid(Process):
    """An HTTP proxy on the host's loopback. It needs a password, and allows CONNECT only to ports from 1024 on."""

    ADDRESS, USER, PASSWORD = "127.0.0.1:3128", "ada", "open:s3same@/ %"
    _HASH = "$apr1$diloco$OoJ7eBmpb6HMrEmw6oOqY1"  # by `openssl passwd -apr1`

    def __init__(self, host: Host, folder: Path) -> None:
        (folder / "squid.users").write_text(f"{self.USER}:{self._HASH}\n")
        (folder / "squid.conf").write_text(
            f"""http_port {self.ADDRESS}
            auth_param basic program {_program("basic_ncsa_auth")} {folder}/squid.users
            acl users proxy_auth REQUIRED
            acl high port 1024-65535
            http_access deny !high
            http_access allow CONNECT users
            http_access deny all
            visible_hostname proxy
            dns_nameservers 127.0.0.1
            pinger_enable off
            cache_mem 0
            max_filedescriptors 1024
            pid_filename none
            access_log none
            cache_log /dev/null
            mime_table /dev/null
            icon_directory {folder}
            error_directory {folder}
            unlinkd_program /bin/true
            logfile_daemon /bin/true
            """
        )
        self._service = f"diloco{secrets.token_hex(4)}"
        words = [_program("squid"), "-N", "-d1", "-n", self._service, "-f", f"{folder}/squid.conf"]
        super().__init__([*_AS_NOBODY, *words], name="squid", place=host, cwd=folder)
        self.wait_line("Accepting HTTP")

    def close(self) -> None:
        super().close()
        for segment in Path("/dev/shm").glob(f"{self._service}-*"):
            segment.unlink()


class Sshd(Process):
    """An SSH server on port 22 of the host. It admits the clients of `ssh_command()` for the same folder."""

    def __init__(self, host: Host, folder: Path) -> None:
        if not (key := folder / "ssh_key").exists():
            subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
        settings = [f"HostKey={key}", f"AuthorizedKeysFile={key}.pub", "StrictModes=no", "PidFile=none"]
        settings += ["PasswordAuthentication=no", "GatewayPorts=clientspecified"]
        host.call(lambda: Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").write_text("22"))
        words = [_program("sshd"), "-4De", "-f", "/dev/null", *(f"-o{one}" for one in settings)]
        super().__init__([*_AS_NOBODY, *words], name="sshd", place=host, cwd=folder)
        self.wait_line("Server listening")


def ssh_command(folder: Path, addresses: Mapping[str, str]) -> list[str]:
    """Returns the first words of an ssh that knows these hosts by name, and uses none of the user's files."""
    (folder / "known_hosts").write_text(f"* {(folder / 'ssh_key.pub').read_text()}")
    lines = ["User nobody", f"IdentityFile {folder}/ssh_key", "IdentityAgent none", "BatchMode yes"]
    lines += [f"UserKnownHostsFile {folder}/known_hosts", "UpdateHostKeys no"]
    lines += [f"Host {name}\nHostName {address}" for name, address in addresses.items()]
    (file := folder / f"ssh-{secrets.token_hex(4)}.conf").write_text("\n".join(lines))
    return ["ssh", "-v", "-F", str(file)]


def _program(name: str) -> str:
    path = os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"], "/usr/lib/squid"])
    if not (found := shutil.which(name, path=path)):
        raise FileNotFoundError(f"expected the program {name}; run tools/setup.sh test as root")
    return found
