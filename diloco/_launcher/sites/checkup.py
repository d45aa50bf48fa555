"""`diloco doctor --join`: tries an invitation as a launch would use it, but joins nothing and keeps no file."""

from __future__ import annotations

import socket
import tempfile
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

from diloco._base.display.units import duration
from diloco._base.light import __version__
from diloco._base.shard_status import Status
from diloco._C_light import SiteMessage
from diloco._launcher.core.contact import reason
from diloco._launcher.core.events import Silence
from diloco._launcher.core.view import LEFT, View, site_of
from diloco._launcher.options import endpoints
from diloco._launcher.sites.admission import secrets_for
from diloco._launcher.sites.client import SyncerClient
from diloco._launcher.sites.invitation import Invitation
from diloco._launcher.sites.private import write_private
from diloco._launcher.sites.proxy import Proxy, RefusedError
from diloco._tools.doctor import LearnerSide, check_learner
from diloco._tools.doctor.report import Report, Wrong

_CONNECT_S = 5.0
_ADMITTED_S = 3.0  # A syncer takes a new invitation into account within this time.


def check_invitation(
    invitation: Invitation, key_file: Path | None, proxy: Proxy | None, asked: LearnerSide, launch: str
) -> Report:
    """Checks the way to the run and its version, and then all that a learner needs. `launch` is the next command."""
    report, files = Report("learner", launch), secrets_for(invitation, key_file, proxy)
    report.add("invitation", "ok", f"for the site {invitation.site}, which dials {invitation.address}")
    if not all(
        report.check("connect", partial(_connect, report, proxy, *one)) for one in endpoints(invitation.address)
    ):
        return report
    with tempfile.TemporaryDirectory(prefix="diloco-keys-") as keys:
        for name, text in (files | {"syncer.public": f"{invitation.syncer_key} syncer\n"}).items():
            write_private(Path(keys, name), text)
        client = SyncerClient(invitation.address, Path(keys, "learner.secret"), proxy=proxy.url if proxy else "")
        if isinstance(view := _view(client), Silence):
            text = reason(view)
            report.wrong("version" if view.code == "other-protocol" else "syncer", Wrong(text, code=view.code))
            return report
        if not isinstance(status := client.status(), Silence):
            _compare_versions(report, status)
        if view.spent or view.final or view.stopping:
            report.wrong("run", Wrong("the run is over or stopping, so a launch would only fetch its model"))
        elif not (view.has_trained(invitation.site) or invitation.site in map(site_of, view.members)):
            client.send(SiteMessage(confirmation=LEFT))  # The run's end would wait for a site that has asked.
        for found in check_learner(replace(asked, syncer=client.address, keys=client.keys, is_invited=True)).checks:
            check = replace(found, text=client.tunnel.with_real_addresses(found.text))
            if check.state == "fail":
                report.wrong(check.name, Wrong(check.text, **check.values))
            else:
                report.checks.append(check)
    return report


def _connect(report: Report, proxy: Proxy | None, host: str, port: int) -> None:
    began = time.monotonic()
    try:
        (proxy.connect(host, port) if proxy else socket.create_connection((host.strip("[]"), port), _CONNECT_S)).close()
    except RefusedError as error:
        raise Wrong(str(error)) from None
    except OSError as error:
        direct = (
            f"expected the first site at {host}:{port}, got '{error.strerror or error}'. Ask whether its launch is "
            "running, and add --proxy if this site has no direct way out"
        )
        raise Wrong(reason(Silence("no-answer", str(error) if proxy else direct))) from None
    took, way = time.monotonic() - began, f" through {proxy}" if proxy else ""
    report.add("connect", "ok", f"{host}:{port} answers in {duration(took)}{way}", connect_s=took)


def _view(client: SyncerClient) -> View | Silence:
    deadline = time.monotonic() + _ADMITTED_S
    while isinstance(view := client.view(), Silence) and time.monotonic() < deadline:
        time.sleep(0.5)
    return view


def _compare_versions(report: Report, status: Status) -> None:
    if (theirs := status.get("release")) == __version__:
        report.add("version", "ok", f"both sites have diloco {theirs}", here=__version__, there=theirs)
    else:
        text = f"this site has diloco {__version__}, and the first one has {theirs or 'an earlier one'}"
        report.add(
            "version",
            "note",
            f"{text}. They speak one protocol, but only equal versions are tested together",
            here=__version__,
            there=theirs,
        )
