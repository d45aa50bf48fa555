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
