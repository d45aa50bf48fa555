"""One tab of headless Chromium, driven through its DevTools pipe."""

from __future__ import annotations

import base64
import json
import socket
from pathlib import Path
from typing import Any

from diloco._lab.testing import Process

_FLAGS = (
    "--remote-debugging-pipe",
    "--no-sandbox",  # Chromium has none for root
    "--no-proxy-server",
    "--disable-gpu",
    "--disable-background-networking",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--window-size=1200,600",
)


class Browser:
    def __init__(self, program: str, profile: Path) -> None:
        # Chromium reads commands from descriptor 3 and answers on 4.
        self._line, theirs = socket.socketpair()
        with theirs:
            command = ["bash", "-c", f'exec "$@" 3<&{theirs.fileno()} 4>&3', "bash", program, *_FLAGS]
            self._process = Process(
                [*command, f"--user-data-dir={profile}"], name="browser", pass_fds=[theirs.fileno()]
            )
        self._unread, self._calls = b"", 0
        self._session: dict[str, str] = {}
        self._events: list[dict[str, Any]] = []

    def open(self, url: str) -> None:
        target = self._call("Target.createTarget", url="about:blank")["targetId"]
        self._session = {"sessionId": self._call("Target.attachToTarget", targetId=target, flatten=True)["sessionId"]}
        for domain in ("Network", "Runtime", "Log"):
            self._call(f"{domain}.enable")
        self._call("Page.navigate", url=url)

    def evaluate(self, expression: str) -> Any:
        return self._call("Runtime.evaluate", expression=expression, returnByValue=True)["result"].get("value")

    def texts(self, selector: str) -> list[str]:
        """As they are rendered."""
        return self.evaluate(f"[...document.querySelectorAll({json.dumps(selector)})].map(e => e.innerText ?? '')")

    def screenshot(self) -> bytes:
        return base64.b64decode(self._call("Page.captureScreenshot")["data"])

    def requested(self) -> set[str]:
        return {event["request"]["url"] for event in self._of("Network.requestWillBeSent")}

    def complaints(self) -> list[Any]:
        """Exceptions of scripts, failed requests, and violations of the content security policy."""
        return self._of("Runtime.exceptionThrown") + self._of("Log.entryAdded")

    def close(self) -> None:
        self._process.close()
        self._line.close()

    def _of(self, method: str) -> list[Any]:
        return [event["params"] for event in self._events if event.get("method") == method]

    def _call(self, method: str, **params: Any) -> Any:
        self._calls += 1
        command = {"id": self._calls, "method": method, "params": params, **self._session}
        self._line.sendall(json.dumps(command).encode() + b"\0")
        while (message := self._next()).get("id") != self._calls:
            self._events.append(message)
        assert "error" not in message, message
        return message["result"]

    def _next(self) -> dict[str, Any]:
        while b"\0" not in self._unread:
            more = self._line.recv(1 << 16)
            assert more, self._process.tail()
            self._unread += more
        text, _, self._unread = self._unread.partition(b"\0")
        return json.loads(text)
