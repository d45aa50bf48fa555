"""The `diloco` command. Verbs with a grammar of their own (syncer, audit) get their arguments unparsed."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated, Any

import typer

from diloco import audit
from diloco._base.display.command import CommandError, ends_the_process, exits
from diloco._base.installed import torch_versions
from diloco._base.light import light
from diloco.cli.counts import CountsGroup
from diloco.cli.ctl import give
from diloco.cli.doctor import PANELS as DOCTOR_PANELS
from diloco.cli.doctor import doctor
from diloco.cli.export import run_export
from diloco.cli.invite import invite
from diloco.cli.launch import PANELS, launch
from diloco.cli.panels import arranged, command_with, with_bare_flags
from diloco.cli.replay import run_replay
from diloco.cli.snapshot import run_snapshot
from diloco.cli.status import show_status
from diloco.cli.stop import stop

_COMMANDS = {
    "Train": ("launch", "invite", "status", "stop"),
    "The model and the run": ("export", "snapshot", "ctl"),
    "Find a fault": ("doctor", "audit", "replay"),
    "Without the launcher": ("syncer", "keygen"),
    "Experiments": ("demo", "bench", "simulate", "chaos"),
}


class _AllCommands(CountsGroup):
    """Adds the laboratory's commands on demand, so that a launch or a syncer never imports the laboratory."""

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        if cmd_name not in self.commands:
            self._add_lab()
        return super().get_command(ctx, cmd_name)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        name, command, rest = super().resolve_command(ctx, args)
        return name, command and with_bare_flags(command, ctx), rest

    def format_help(self, ctx: Any, formatter: Any) -> None:
        with_bare_flags(self, ctx)
        super().format_help(ctx, formatter)

    def list_commands(self, ctx: Any) -> list[str]:
        self._add_lab()
        return arranged(self.commands, _COMMANDS)

    def _add_lab(self) -> None:
        from diloco.cli import lab

        self.commands.update(typer.main.get_group(lab.app).commands)


def _exit_with(status: int, **_: object) -> None:
    """Exits with the status that a command has returned."""
    raise typer.Exit(status)


app = typer.Typer(
    result_callback=_exit_with,
    cls=_AllCommands,
    add_completion=False,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    help="Decoupled DiLoCo for PyTorch: learners that never wait, merged by a small native syncer.\n\n"
    "Example: diloco launch --trainer --learners 2 --out run1 train.py",
)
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


app.command("launch", cls=command_with(PANELS), context_settings={"allow_interspersed_args": False})(launch)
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
app.command("doctor", cls=command_with(DOCTOR_PANELS), context_settings={"allow_interspersed_args": False})(doctor)
app.command("replay")(run_replay)


@app.command("syncer", context_settings=_UNPARSED, add_help_option=False)
def _syncer(context: typer.Context) -> int:
    """Run a syncer in this process until SIGTERM (see diloco syncer --help)."""
    words = ["diloco syncer", *context.args]
    if not any(word.startswith("--merge-device") for word in words):
        return light.run_syncer_program(words)
    import torch

    from diloco._model.native import _C

    if (share := os.environ.get("SYNCER_GPU_SHARE")) and torch.cuda.is_available():  # A launcher has borrowed the GPU.
        torch.cuda.set_per_process_memory_fraction(float(share))
    return _C.run_syncer_program(words)


@app.command("audit", context_settings=_UNPARSED, add_help_option=False)
def _audit(context: typer.Context) -> int:
    """Recompute the token ledger of a run from its files (diloco audit --help)."""
    return audit.main(context.args)


def main() -> None:
    ends_the_process.set()
    app(prog_name="diloco")
