"""`diloco simulate table` and `diloco simulate run`: the lab."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

Json = Annotated[str | None, typer.Option("--json", metavar="FILE", help="Write the report as JSON; - for stdout.")]
Picture = Annotated[str | None, typer.Option("--picture", metavar="FILE", help="Write a picture.")]
Seed = Annotated[int, typer.Option(min=0, max=2**31, metavar="S", help="Of everything that is drawn.")]
Workers = Annotated[int, typer.Option(min=0, max=1024, metavar="N", help="Simulations at a time; 0 = one per core.")]


def add_to(app: typer.Typer) -> None:
    @app.command("table")
    def _table(
        name: Annotated[
            str,
            typer.Argument(
                metavar="TABLE",
                help="1a, 1b, 11, hetero, scavenge, bandwidth, bandwidth-scaling or bandwidth-eager.",
            ),
        ],
        seed: Seed = 0,
        json_file: Json = None,
        picture: Picture = None,
        workers: Workers = 0,
        min_quorum: Annotated[
            int, typer.Option(min=1, max=256, metavar="K", help="Tables 1a, 1b, 11: another K, at most M in each row.")
        ] = 1,
        no_returns: Annotated[
            bool, typer.Option("--no-returns", help="Tables 1a, 1b, 11: slices that failed never come back.")
        ] = False,
    ) -> None:
        """Print a table of the papers: ours beside theirs, the difference, and whether it is within the limits."""
        from diloco._tools.lab.command import run_table
        from diloco._tools.lab.goodput import Switches

        switches = Switches(returns=not no_returns, quorum=min_quorum)
        raise typer.Exit(run_table(name, seed, json_file, picture, workers, switches))

    @app.command("run")
    def _run(
        config: Annotated[
            Path | None, typer.Option(metavar="FILE.toml", help="The cluster; see docs/reference/cluster.md.")
        ] = None,
        trace: Annotated[
            Path | None,
            typer.Option(metavar="FILE", help="Event log of a run: its step times, answers and absences, once more."),
        ] = None,
        seed: Seed = 0,
        json_file: Json = None,
        picture: Picture = None,
        workers: Workers = 0,
    ) -> None:
        """Say what a cluster of your own would do: goodput, uptime, bandwidth, tokens a day, what to improve."""
        from diloco._tools.lab.own import run_own

        raise typer.Exit(run_own(config, trace, seed, json_file, picture, workers))
