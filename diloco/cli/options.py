"""Options that several commands have."""

from typing import Annotated

import typer

Run = Annotated[
    str, typer.Argument(metavar="DIRECTORY|HOST:PORT", help="The --out of a launch, or the address of a syncer.")
]
JsonFile = Annotated[str | None, typer.Option("--json", metavar="FILE", help="Write the report as JSON; - for stdout.")]
AnswerTimeout = Annotated[float, typer.Option("--timeout-s", min=0.1, help="How long to wait for the answer, in s.")]
KeyFile = Annotated[
    str | None,
    typer.Option(metavar="FILE", help="Your .secret file from `diloco keygen`. Default: DILOCO_KEY_FILE."),
]
SyncerKeyFile = Annotated[
    str | None, typer.Option(metavar="FILE", help="The syncer's .public file. Default: DILOCO_SYNCER_KEY_FILE.")
]
