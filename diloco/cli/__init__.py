"""The `diloco` command. Verbs with a grammar of their own (syncer, audit) get their arguments unparsed."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from diloco import audit
from diloco._base.display.command import CommandError, ends_the_process, exits
from diloco._base.installed import torch_versions
from diloco._base.light import light
from diloco.cli.bench import app as bench_app
from diloco.cli.chaos import chaos
from diloco.cli.counts import CountsGroup
from diloco.cli.ctl import give
from diloco.cli.doctor import doctor
from diloco.cli.export import run_export
from diloco.cli.invite import invite
from diloco.cli.launch import launch
from diloco.cli.replay import run_replay
from diloco.cli.simulate import app as simulate_app
from diloco.cli.snapshot import run_snapshot
from diloco.cli.status import show_status
from diloco.cli.stop import stop


def _exit_with(status: int, **_: object) -> None:
    """Exits with the status that a command has returned."""
    raise typer.Exit(status)


app = typer.Typer(
    result_callback=_exit_with,
    cls=CountsGroup,
    add_completion=False,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    help="Decoupled DiLoCo for PyTorch: learners that never wait, merged by a small native syncer.",
)
app.add_typer(simulate_app, name="simulate")
app.add_typer(bench_app, name="bench")
_UNPARSED = {"allow_extra_args": True, "ignore_unknown_options": True, "help_option_names": []}


def version_text() -> str:
    torch = torch_versions().get("__version__", "not installed")
    return (
        f"diloco {light.__version__} (protocol {light.PROTOCOL_VERSION}, torch {torch}, "
        f"libzmq {light.ZMQ_VERSION}, pybind11 internals {light.PYBIND11_INTERNALS_VERSION}), "
        f"{'with' if light.CUDA_KERNELS else 'without'} CUDA kernels"
    )


def _print_version(wanted: bool) -> None:
    if wanted:
        typer.echo(version_text())
        raise typer.Exit


@app.callback()
def _top(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print all versions and exit.")
    ] = False,
) -> None:
    pass


app.command("launch", context_settings={"allow_interspersed_args": False})(launch)
app.command("invite")(invite)
app.command("stop")(stop)
app.command("status")(show_status)


@app.command("keygen")
@exits("keygen")
def _keygen(
    names: Annotated[list[str], typer.Argument(metavar="NAME", help="Learner ids, and a name for the syncer.")],
    folder: Annotated[Path, typer.Option(metavar="FOLDER", help="An existing directory for the files.")] = Path("."),
) -> int:
    """Create key pairs for encrypted connections: NAME.secret to keep, and NAME.public to share."""
    for name in names:
        try:
            key = light.write_key_files(str(folder), name)
        except ValueError as error:
            raise CommandError(str(error)) from None
        print(f"{folder / name}.secret (keep it), {folder / name}.public: {key}")
    return 0


app.command("export")(run_export)
app.command("snapshot")(run_snapshot)
app.command("ctl")(give)
app.command("doctor")(doctor)
app.command("replay")(run_replay)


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
    from diloco._tools.demo.plan import DemoOptions
    from diloco._tools.demo.run import run_demo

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
        str | None,
        typer.Option(
            metavar="FOLDER",
            help="The directory of the page and its data; default docs/results if the data is there, else docs.",
        ),
    ] = None,
    workers: Annotated[int, typer.Option(metavar="N", help="Processes; 0 = one per core.")] = 0,
) -> int:
    """Test the papers' claims with small learners in simulated time. Making all tables takes hours of CPU time."""
    from diloco._tools.evidence.command import EvidenceOptions, run_evidence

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


@app.command("syncer", context_settings=_UNPARSED, add_help_option=False)
def _syncer(context: typer.Context) -> int:
    """Run a syncer in this process until SIGTERM (see diloco syncer --help)."""
    words = ["diloco syncer", *context.args]
    if not any(word.startswith("--merge-device") for word in words):
        return light.run_syncer_program(words)
    from diloco._model.native import _C

    return _C.run_syncer_program(words)


@app.command("audit", context_settings=_UNPARSED, add_help_option=False)
def _audit(context: typer.Context) -> int:
    """Recompute the token ledger of a run from its files (diloco audit --help)."""
    return audit.main(context.args)


def main() -> None:
    ends_the_process.set()
    app(prog_name="diloco")
