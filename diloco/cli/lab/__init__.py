"""The commands of the laboratory. `diloco` imports them only to run or to list them."""

from __future__ import annotations

from typing import Annotated

import typer

from diloco.cli.lab.bench import app as bench_app
from diloco.cli.lab.chaos import chaos
from diloco.cli.lab.simulate import app as simulate_app

app = typer.Typer(add_completion=False)
app.add_typer(simulate_app, name="simulate")
app.add_typer(bench_app, name="bench")


@app.command("demo")
def _demo(
    json_file: Annotated[str | None, typer.Option("--json", metavar="FILE", help="Write the report as JSON.")] = None,
    picture: Annotated[
        str | None, typer.Option("--picture", metavar="FILE", help="Plot the loss curves and the timeline.")
    ] = None,
    seed: Annotated[int, typer.Option(help="Seed of the model and the data order.")] = 0,
    steps: Annotated[
        int | None, typer.Option(metavar="N", help="Steps of the fastest learner; default as needed for the checks.")
    ] = None,
    quick: Annotated[bool, typer.Option("--quick", help="Run the same checks with fewer steps.")] = False,
    plain: Annotated[bool, typer.Option("--plain", help="Print lines instead of a live table.")] = False,
    keep: Annotated[
        str | None, typer.Option(metavar="FOLDER", help="Keep the logs and ledgers in this new directory.")
    ] = None,
    margin_seeds: Annotated[
        int, typer.Option(metavar="N", help="Only measure the margin over a single learner, with N seeds; 0 = no.")
    ] = 0,
) -> int:
    """Train a small model with 4 learners of unequal speed, kill one, and compare with data-parallel training."""
    from diloco._lab.demo.plan import DemoOptions
    from diloco._lab.demo.run import run_demo

    options = DemoOptions(
        json=json_file,
        picture=picture,
        seed=seed,
        steps=steps,
        quick=quick,
        plain=plain,
        keep=keep,
        margin_seeds=margin_seeds,
    )
    return run_demo(options)


app.command("chaos")(chaos)


@app.command("evidence")
def _evidence(
    tables: Annotated[list[str] | None, typer.Argument(metavar="TABLE", help="Tables to make; default all.")] = None,
    seeds: Annotated[int, typer.Option(min=0, metavar="N", help="Seeds of each row; 0 = as many as the page has.")] = 0,
    quick: Annotated[bool, typer.Option("--quick", help="Use only two seeds, for a first look.")] = False,
    check: Annotated[
        bool, typer.Option("--check", help="Recompute one row of each table in FOLDER/evidence.json, and compare.")
    ] = False,
    page: Annotated[
        bool, typer.Option("--page", help="Only regenerate FOLDER/evidence.md from FOLDER/evidence.json.")
    ] = False,
    write: Annotated[
        bool,
        typer.Option(
            "--write",
            help="Update FOLDER/evidence.md and FOLDER/evidence.json instead of printing the page.",
        ),
    ] = False,
    json_file: Annotated[
        str | None, typer.Option("--json", metavar="FILE", help="Also write the report as JSON.")
    ] = None,
    folder: Annotated[
        str, typer.Option(metavar="FOLDER", help="The directory of the page and its data.")
    ] = "docs/results",
    workers: Annotated[int, typer.Option(metavar="N", help="Processes; 0 = one per core.")] = 0,
) -> int:
    """Test the papers' claims with small learners in simulated time. Making all tables takes hours of CPU time."""
    from diloco._lab.evidence.command import EvidenceOptions, run_evidence

    options = EvidenceOptions(
        tables=tuple(tables or ()),
        seeds=seeds,
        quick=quick,
        check=check,
        page=page,
        write=write,
        json=json_file,
        folder=folder,
        workers=workers,
    )
    return run_evidence(options)
