"""`diloco chaos`: its options."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from diloco._base.display.command import CommandError, exits
from diloco._lab.chaos.script import FailureModel


@exits("chaos")
def chaos(
    kills: Annotated[int, typer.Option(min=1, metavar="N", help="Number of kills. Other faults scale with it.")] = 20,
    seed: Annotated[int, typer.Option(min=0, metavar="S", help="Seed of the script, the model and the data.")] = 0,
    json_file: Annotated[str | None, typer.Option("--json", metavar="FILE", help="Write the report as JSON.")] = None,
    picture: Annotated[str | None, typer.Option(metavar="FILE", help="Plot the loss and the faults.")] = None,
    keep: Annotated[
        Path | None, typer.Option(metavar="FOLDER", help="Keep the run's files here; default only after a violation.")
    ] = None,
    in_process: Annotated[
        bool, typer.Option("--in-process", help="Use relays in this process, not network namespaces, even as root.")
    ] = False,
    shards: Annotated[
        int, typer.Option(metavar="N", help="Shards of the syncer, at most 4; its kills and stops hit one of them.")
    ] = 1,
    preset: Annotated[
        str | None, typer.Option(metavar="NAME", help="Train with this preset, auto or finetune, in 4 fragments.")
    ] = None,
    mtbi_chip_s: Annotated[
        float, typer.Option(metavar="S", help="Mean time between interruptions of one chip.")
    ] = FailureModel.mtbi_chip_s,
    chips: Annotated[int, typer.Option(metavar="N", help="Chips in the modelled fleet.")] = FailureModel.chips,
    speed_variance: Annotated[
        float, typer.Option(metavar="SHARE", help="A step takes up to this share more or less time.")
    ] = FailureModel.speed_variance,
    downscale_s: Annotated[
        float, typer.Option(metavar="S", help="Time until a killed process is started again.")
    ] = FailureModel.downscale_s,
    upscale_s: Annotated[
        float, typer.Option(metavar="S", help="How long a learner is stopped when its chips return.")
    ] = FailureModel.upscale_s,
    repair_s: Annotated[
        float, typer.Option(metavar="S", help="Mean time until failed chips return.")
    ] = FailureModel.repair_s,
    speedup: Annotated[
        float, typer.Option(metavar="FACTOR", help="The four times above are divided by this.")
    ] = FailureModel.speedup,
) -> int:
    """Train a small model under kills, stops, bad links, a full disk and wrong updates; check the invariants."""
    from diloco._lab.chaos.command import ChaosOptions, run_chaos

    try:
        model = FailureModel(mtbi_chip_s, chips, speed_variance, downscale_s, upscale_s, repair_s, speedup)
    except ValueError as error:
        raise CommandError(str(error)) from None
    return run_chaos(ChaosOptions(kills, seed, model, in_process, json_file, picture, keep, shards, preset))
