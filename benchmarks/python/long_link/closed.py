"""The rounds of a far site that reaches the syncer through squid, or through `ssh -R`."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

from transfers import Run
from way import Options, Way, row

from diloco._lab.bench.rows import Row
from diloco._lab.testing import Process
from diloco._lab.testing.gateways import Squid, Sshd, ssh_command
from diloco._launcher.sites.proxy import Proxy
from diloco._launcher.sites.tunnel import Tunnel


def proxy(options: Options) -> Iterator[Row]:
    """The baseline passes through squid too, but not through the launcher's tunnel."""
    with Way(_bound_by_the_link(options)) as way:
        way.enter_context(Squid(way.far, way.folder))
        squid = replace(Proxy.parse(f"http://{Squid.ADDRESS}"), user=Squid.USER, password=Squid.PASSWORD)
        raw = way.raw_tcp_mbit(dial=lambda address: squid.connect(*address))
        yield _rounds("proxy", "squid", way, raw, lambda syncer: way.far.call(lambda: Tunnel(syncer, squid)).address)


def ssh(options: Options) -> Iterator[Row]:
    """One SSH connection crosses the long link, and carries all of the site's connections."""
    with Way(_bound_by_the_link(options)) as way:
        way.enter_context(Sshd(way.far, way.folder))
        command = ssh_command(way.folder, {"relay": way.link.address(way.far)})

        def forward(address: str) -> str:
            client = Process([*command, "-N", "-R", f"127.0.0.1:0:{address}", "relay"], name="ssh", place=way.near)
            return f"127.0.0.1:{way.enter_context(client).wait_line('Allocated port').split()[2]}"

        raw = way.raw_tcp_mbit(route=forward)
        yield _rounds("ssh", "ssh -R", way, raw, forward)


def _bound_by_the_link(options: Options) -> Options:
    return replace(options, millions=4 * options.millions, step_s=options.step_s / 4)


def _rounds(name: str, through: str, way: Way, raw_mbit: float, route: Callable[[str], str]) -> Row:
    run = Run(way, way.near, way.far, route=route)
    run.await_complete_rounds()
    rates = [run.rounds_mbit() for _ in range(way.options.turns)]
    return row(
        f"rounds_{name}", f"Rounds through {through}", rates, "Mb/s", (raw_mbit, "raw TCP through it"), ">=", 0.9
    )
