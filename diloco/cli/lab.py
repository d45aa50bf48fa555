"""`diloco simulate table` and `diloco simulate run`: the lab."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from diloco.cli.options import JsonFile

Picture = Annotated[str | None, typer.Option("--picture", metavar="FILE", help="Write a plot.")]
Seed = Annotated[int, typer.Option(min=0, max=2**31, metavar="S", help="The random seed.")]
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
        json_file: JsonFile = None,
        picture: Picture = None,
        workers: Workers = 0,
        min_quorum: Annotated[
            int, typer.Option(min=1, max=256, metavar="K", help="Use this quorum in tables 1a, 1b and 11.")
        ] = 1,
        no_returns: Annotated[
            bool, typer.Option("--no-returns", help="In tables 1a, 1b and 11, never repair a failed slice.")
        ] = False,
    ) -> None:
        """Simulate a table from the papers, and compare it with the published values."""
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
            typer.Option(metavar="FILE", help="Simulate the learners of the run in this event log."),
        ] = None,
        seed: Seed = 0,
        json_file: JsonFile = None,
        picture: Picture = None,
        workers: Workers = 0,
    ) -> None:
        """Estimate the goodput, uptime, bandwidth and tokens per day of your own cluster."""
        from diloco._tools.lab.own import run_own

        raise typer.Exit(run_own(config, trace, seed, json_file, picture, workers))
