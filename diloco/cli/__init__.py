"""The `diloco` command. Verbs with a grammar of their own (syncer, audit) get their arguments unparsed."""

from __future__ import annotations

import importlib.util
import runpy
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Annotated

import typer

from diloco._light import light
from diloco.cli.bench import app as bench_app
from diloco.cli.chaos import chaos
from diloco.cli.counts import CountsGroup
from diloco.cli.ctl import give
from diloco.cli.doctor import doctor
from diloco.cli.launch import launch
from diloco.cli.options import AnswerTimeout, JsonFile, KeyFile, SyncerKeyFile
from diloco.cli.simulate import app as simulate_app
from diloco.cli.status import show_status

app = typer.Typer(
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
    return (
        f"diloco {light.__version__} (protocol {light.PROTOCOL_VERSION}, torch {_torch_version()}, "
        f"libzmq {light.ZMQ_VERSION}, pybind11 internals {light.PYBIND11_INTERNALS_VERSION})"
    )


def _torch_version() -> str:
    """As torch.__version__, which the package's metadata has without the kind of build."""
    torch = importlib.util.find_spec("torch")
    if torch is None or torch.origin is None:
        return "not installed"
    return str(runpy.run_path(str(Path(torch.origin).with_name("version.py")))["__version__"])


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


@app.command("status")
def _status(
    syncer: Annotated[str, typer.Argument(metavar="HOST:PORT", help="Address of the syncer.")] = "127.0.0.1:29400",
    json_file: Annotated[
        Path | None, typer.Option("--json", metavar="FILE", help="Also write the whole status as JSON; - for stdout.")
    ] = None,
    timeout_s: AnswerTimeout = 5.0,
    key_file: KeyFile = None,
    syncer_key_file: SyncerKeyFile = None,
    watch: Annotated[
        bool, typer.Option("--watch", help="Show progress, loss, a timeline and what limits the run, until Ctrl-C.")
    ] = False,
) -> None:
    """Print how a running syncer is: learners, fragments, rounds and what they wait for, ledger, memory."""
    if watch and json_file is not None:
        raise typer.BadParameter("--json writes one status, and --watch shows many; leave out one of them")
    if watch:
        from diloco.cli.watch import watch_status

        raise typer.Exit(watch_status(syncer, timeout_s, key_file, syncer_key_file))
    raise typer.Exit(show_status(syncer, json_file, timeout_s, key_file, syncer_key_file))


@app.command("keygen")
def _keygen(
    names: Annotated[list[str], typer.Argument(metavar="NAME", help="Learner ids, and a name for the syncer.")],
    folder: Annotated[Path, typer.Option(metavar="FOLDER", help="An existing directory for the files.")] = Path("."),
) -> None:
    """Create key pairs for encrypted connections: NAME.secret to keep, and NAME.public to share."""
    from diloco.cli.keygen import make_keys

    raise typer.Exit(make_keys(names, folder))


@app.command("export")
def _export(
    source: Annotated[
        str,
        typer.Argument(metavar="HOST:PORT|FOLDER", help="A running syncer, a --state-dir or a snapshot."),
    ],
    file: Annotated[Path, typer.Argument(metavar="FILE.safetensors", help="The output file, replaced atomically.")],
    timeout_s: Annotated[
        float, typer.Option("--timeout-s", min=1.0, help="Time limit for a running syncer, which sends 8 MiB/s.")
    ] = 3600.0,
    key_file: KeyFile = None,
    syncer_key_file: SyncerKeyFile = None,
) -> None:
    """Write the global weights as safetensors, with the names and dtypes of your parameters."""
    from diloco.cli.export import run_export

    raise typer.Exit(run_export(source, file, timeout_s, key_file, syncer_key_file))


@app.command("snapshot")
def _snapshot(
    syncer: Annotated[str, typer.Argument(metavar="HOST:PORT", help="Address of the syncer.")],
    folder: Annotated[Path, typer.Argument(metavar="FOLDER", help="A new directory for the snapshot.")],
    patience_s: Annotated[
        float, typer.Option("--patience-s", min=0.1, help="Leave out a learner that is silent for this many seconds.")
    ] = 60.0,
    key_file: KeyFile = None,
    syncer_key_file: SyncerKeyFile = None,
) -> None:
    """Write a consistent snapshot of the syncer and all learners while they train."""
    from diloco.cli.snapshot import run_snapshot

    before = signal.signal(signal.SIGTERM, signal.default_int_handler)  # like Ctrl-C, it leaves no partial folder
    try:
        raise typer.Exit(run_snapshot(syncer, folder, patience_s, key_file, syncer_key_file))
    finally:
        signal.signal(signal.SIGTERM, before)


@app.command("ctl")
def _ctl(
    order: Annotated[str, typer.Argument(metavar="ORDER", help="set, pause, resume, drain or readmit.")],
    what: Annotated[
        list[str] | None, typer.Argument(metavar="WHAT", help="NAME=VALUE pairs for set, or else a learner id.")
    ] = None,
    syncer: Annotated[str, typer.Option(metavar="HOST:PORT", help="Address of the syncer.")] = "127.0.0.1:29400",
    within_s: Annotated[
        float, typer.Option("--within-s", min=0.0, help="Seconds that a drained learner has to send its updates.")
    ] = 30.0,
    order_id: Annotated[
        str, typer.Option("--id", metavar="TEXT", help="An id for safe retries: each id runs only once.")
    ] = "",
    timeout_s: AnswerTimeout = 5.0,
    key_file: KeyFile = None,
    syncer_key_file: SyncerKeyFile = None,
) -> None:
    """Change settings, pause or resume merging, or drain or readmit a learner. Run it on the syncer's machine or with
    the operator's key.
    """
    keys = {"key_file": key_file, "syncer_key_file": syncer_key_file}
    raise typer.Exit(give(syncer, order, what or [], within_s, order_id, timeout_s, keys))


app.command("doctor")(doctor)


@app.command("replay")
def _replay(
    logs: Annotated[list[Path], typer.Argument(metavar="EVENTS", help="The syncer's event logs, oldest first.")],
    capture: Annotated[
        Path | None, typer.Option(metavar="FOLDER", help="The directory of diloco-syncer --capture.")
    ] = None,
    threads: Annotated[int, typer.Option(min=1, max=256, metavar="N", help="Threads for merging.")] = 1,
    until: Annotated[
        str | None,
        typer.Option(metavar="ROUND", help="Stop after this round, such as 17, or 2.17 in syncer epoch 2."),
    ] = None,
    explain: Annotated[
        str | None,
        typer.Option(metavar="ROUND", help="Show this round's members, weights, norms, cosines and delays."),
    ] = None,
    json_file: JsonFile = None,
    out: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Write the weights at the end, as .safetensors or a torch file.")
    ] = None,
) -> None:
    """Recompute every version of a run from its event log and capture, and compare it bit for bit."""
    from diloco.cli.replay import run

    raise typer.Exit(run(logs, capture, threads, until, explain, json_file, out))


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
        str | None, typer.Option(metavar="FOLDER", help="Keep the logs and ledgers in this directory.")
    ] = None,
    margin_seeds: Annotated[
        int, typer.Option(metavar="N", help="Only measure the margin over a single learner, with N seeds; 0 = no.")
    ] = 0,
) -> None:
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
    raise typer.Exit(run_demo(options))


app.command("chaos")(chaos)


@app.command("evidence")
def _evidence(
    tables: Annotated[list[str] | None, typer.Argument(metavar="TABLE", help="Tables to make; default all.")] = None,
    seeds: Annotated[int, typer.Option(min=0, metavar="N", help="Seeds of each row; 0 = as many as the page has.")] = 0,
    quick: Annotated[bool, typer.Option("--quick", help="Use only two seeds, for a first look.")] = False,
    check: Annotated[
        bool, typer.Option("--check", help="Recompute one row of each table and compare it with FOLDER/evidence.json.")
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
    folder: Annotated[str, typer.Option(metavar="FOLDER", help="The directory of the page and its data.")] = "docs",
    workers: Annotated[int, typer.Option(metavar="N", help="Processes; 0 = one per core.")] = 0,
) -> None:
    """Test the papers' claims with small learners in simulated time. All tables take about 50 minutes on 2 cores."""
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
    raise typer.Exit(run_evidence(options))


def _run_syncer(arguments: list[str]) -> int:
    return light.run_syncer_program(["diloco syncer", *arguments])


def _run_audit(arguments: list[str]) -> int:
    from diloco import audit

    return audit.main(arguments)


def _add_unparsed(name: str, run: Callable[[list[str]], int], help_text: str) -> None:
    def command(context: typer.Context) -> None:
        raise typer.Exit(run(context.args))

    app.command(name, context_settings=_UNPARSED, add_help_option=False, help=help_text)(command)


_add_unparsed("syncer", _run_syncer, "Run a syncer in this process until SIGTERM (see diloco syncer --help).")
_add_unparsed("audit", _run_audit, "Recompute the token ledger of a run from its files (diloco audit --help).")


def main() -> None:
    app(prog_name="diloco")
