"""What the tests of the syncer's page, its metrics and `diloco status --watch` share."""

from __future__ import annotations

import http.client
import json
import os
import shutil
import sys
from typing import Any
from urllib.parse import urlsplit

import pytest

from diloco._lab.testing import SyncerProcess

ODD_IDS = ("a[/x]", "node[a-c]", "<img src=x>&amp;  :smile:", "q\"u'o\\n\\{0}%s ü")
QUICK = {"sync_every": 8, "num_fragments": 4, "heartbeat_interval_s": 0.2}


def url_of(syncer: SyncerProcess) -> str:
    return syncer.wait_line("dashboard at ", stream="stdout").split()[-1]


def fetch(url: str, method: str = "GET", **headers: str) -> tuple[int, str]:
    parts = urlsplit(url)
    connection = http.client.HTTPConnection(parts.netloc, timeout=60)
    try:
        connection.request(method, f"{parts.path}?{parts.query}", headers=headers)
        reply = connection.getresponse()
        return reply.status, reply.read().decode()
    finally:
        connection.close()


def view_at(url: str) -> dict[str, Any]:
    code, text = fetch(f"{url}view.json")
    assert code == 200, text
    return json.loads(text)


def two_shards(syncer: Any, **settings: object) -> list[SyncerProcess]:
    """The page of the first shows both."""
    second = syncer(options=["--shard", "1/2", "--http", "127.0.0.1:0"], **QUICK | settings)
    options = ["--shard", "0/2", "--http", "127.0.0.1:0", "--http-shards", urlsplit(url_of(second)).netloc]
    return [syncer(options=options, **QUICK | settings), second]


def installed(name: str) -> str:
    """The path of a program that `tools/setup.sh test` provides. Without it the test is skipped, and in CI it fails."""
    found = shutil.which(name, path=os.pathsep.join([os.path.dirname(sys.executable), os.environ["PATH"]]))
    if found is None:
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(f"no {name}; run tools/setup.sh test as root")
    return found
