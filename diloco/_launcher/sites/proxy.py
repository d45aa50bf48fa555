"""The SOCKS5 or HTTP proxy through which a joined site reaches the syncer."""

from __future__ import annotations

import base64
import http.client
import os
import re
import socket
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from urllib.parse import quote, unquote

from diloco._base.display.command import CommandError
from diloco._launcher.options import checked_address
from diloco._launcher.sites.private import PASSWORD_FILE

PASSWORD_VARIABLE = "DILOCO_PROXY_PASSWORD"
_CONNECT_S = 10.0
_URL = re.compile(r"(?:(socks5h?|http)://|(?!\w+://))(?:([^:]+)(?::(.*))?@)?([^@/]*)/?", re.IGNORECASE)
_FORMS = "--proxy: expected HOST:PORT, socks5://[USER@]HOST:PORT or http://[USER@]HOST:PORT"
_WRONG_PASSWORD = f"expected the right USER@ in --proxy, and its password in {PASSWORD_VARIABLE}"
_SOCKS_FORBIDDEN = 2


class RefusedError(OSError):
    """The proxy will not serve this user or this address, however often it is asked."""


@dataclass(frozen=True)
class Proxy:
    scheme: str
    host: str
    port: int
    user: str = ""
    password: str | None = field(default=None, repr=False)

    @classmethod
    def parse(cls, text: str) -> Proxy:
        """Reads a URL. The error does not quote it, since any part of a malformed one may be a password."""
        with suppress(CommandError):
            if found := _URL.fullmatch(text.strip()):
                scheme = "http" if (found[1] or "").lower() == "http" else "socks5"
                address = checked_address("--proxy", found[4])
                return cls(scheme, *address, unquote(found[2] or ""), found[3] and unquote(found[3]))
        raise CommandError(_FORMS)

    @property
    def url(self) -> str:
        """The URL without the password, which may stand in commands and files."""
        user = f"{quote(self.user, safe='')}@" if self.user else ""
        return f"{self.scheme}://{user}{self.host}:{self.port}"

    def __str__(self) -> str:
        return f"the {'HTTP' if self.scheme == 'http' else 'SOCKS'} proxy {self.host}:{self.port}"

    def connect(self, host: str, port: int) -> socket.socket:
        """Connects through the proxy, which also resolves the name. Raises OSError with a text for the user."""
        try:
            opened = self._by_http(host, port) if self.scheme == "http" else self._by_socks(host, port)
        except RefusedError as error:
            raise RefusedError(f"{self} refuses a connection to {host}:{port}: {error}") from None
        except OSError as error:
            raise OSError(f"{self} gives no connection to {host}:{port}: {error}") from None
        opened.settimeout(None)
        return opened

    def _by_socks(self, host: str, port: int) -> socket.socket:
        from python_socks import ProxyError, ProxyType, sync

        client = sync.Proxy(ProxyType.SOCKS5, self.host.strip("[]"), self.port, self.user, self.password, rdns=True)
        try:
            return client.connect(host.strip("[]"), port, _CONNECT_S)
        except UnicodeError:
            raise RefusedError("expected only ASCII in the user and the password") from None
        except TimeoutError:
            raise OSError("it does not answer. If it is an HTTP proxy, write http:// before it") from None
        except ProxyError as error:
            if "authentication" in str(error).lower():
                raise RefusedError(_WRONG_PASSWORD) from None
            if "version" in str(error).lower():
                raise RefusedError(
                    "it does not speak SOCKS5. If it is an HTTP proxy, write http:// before it"
                ) from None
            raise (RefusedError if error.error_code == _SOCKS_FORBIDDEN else OSError)(str(error)) from None

    def _by_http(self, host: str, port: int) -> socket.socket:
        """Sends CONNECT. The syncer's greeting may arrive together with the reply, so the reply is read without a
        buffer. Both python-socks and set_tunnel() would swallow that greeting."""
        headers = {"Host": f"{host}:{port}"}
        if self.user:
            login = base64.b64encode(os.fsencode(f"{self.user}:{self.password or ''}"))
            headers["Proxy-Authorization"] = f"Basic {login.decode()}"
        with ExitStack() as stack:
            line = stack.enter_context(
                closing(http.client.HTTPConnection(self.host.strip("[]"), self.port, _CONNECT_S))
            )
            try:
                line.request("CONNECT", headers["Host"], headers=headers)
            except OSError as error:
                raise OSError(f"the proxy itself cannot be reached ({error})") from None
            reply = stack.enter_context(http.client.HTTPResponse(line.sock, method="CONNECT"))
            reply.fp = reply.fp.detach()  # type: ignore[assignment]
            try:
                reply.begin()
            except http.client.HTTPException:
                raise OSError("it does not answer in HTTP") from None
            if reply.status == http.HTTPStatus.PROXY_AUTHENTICATION_REQUIRED:
                raise RefusedError(f"{_WRONG_PASSWORD} (status 407)")
            if reply.status == http.HTTPStatus.FORBIDDEN:
                raise RefusedError("its rules forbid it (status 403). Many proxies allow only port 443")
            if reply.status // 100 != 2:
                raise OSError(f"it cannot reach that address (status {reply.status})")
            opened: socket.socket = line.sock.dup()
            return opened


def given_proxy(text: str | None) -> Proxy | None:
    """Reads --proxy. The password leaves the environment, which scripts may log."""
    password = os.environ.pop(PASSWORD_VARIABLE, None)
    if text is None:
        return None
    proxy = Proxy.parse(text)
    if proxy.password is not None:
        raise CommandError(
            f"--proxy: other users can read a command line, so expected the password in {PASSWORD_VARIABLE}"
        )
    if proxy.user and password is None:
        raise CommandError(f"--proxy names a user, so expected the password in the variable {PASSWORD_VARIABLE}")
    return replace(proxy, password=password) if proxy.user else proxy


def stored_proxy(url: str, secrets: Path) -> Proxy:
    """Returns the proxy with the password that lies beside the site's key."""
    file = secrets / PASSWORD_FILE
    return replace(Proxy.parse(url), password=file.read_text() if file.exists() else None)
