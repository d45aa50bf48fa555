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
from diloco.cli.launch import launch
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
_KeyFile = Annotated[
    str | None,
    typer.Option(
        metavar="FILE", help="The .secret file of who asks, as `diloco keygen` made it; default DILOCO_KEY_FILE."
    ),
]
_SyncerKeyFile = Annotated[
    str | None, typer.Option(metavar="FILE", help="The syncer's .public file; default DILOCO_SYNCER_KEY_FILE.")
]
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
    timeout_s: Annotated[
        float, typer.Option("--timeout-s", min=0.1, help="How long to wait for the answer, in s.")
    ] = 5.0,
    key_file: _KeyFile = None,
    syncer_key_file: _SyncerKeyFile = None,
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
    folder: Annotated[Path, typer.Option(metavar="FOLDER", help="Where the files go; it must exist.")] = Path("."),
) -> None:
    """Make keys for encrypted connections: NAME.secret, for its owner alone, and NAME.public, to give away."""
    from diloco.cli.keygen import make_keys

    raise typer.Exit(make_keys(names, folder))


@app.command("export")
def _export(
    source: Annotated[
        str,
        typer.Argument(metavar="HOST:PORT|FOLDER", help="A running syncer, a --state-dir or a snapshot."),
    ],
    file: Annotated[
        Path, typer.Argument(metavar="FILE.safetensors", help="Where the model goes; replaced as a whole.")
    ],
    timeout_s: Annotated[
        float, typer.Option("--timeout-s", min=1.0, help="From a syncer: how long it may take, in s; about 8 MiB/s.")
    ] = 3600.0,
    key_file: _KeyFile = None,
    syncer_key_file: _SyncerKeyFile = None,
) -> None:
    """Write the global model as safetensors, with the names and dtypes of your parameters. The run goes on."""
    from diloco.cli.export import run_export

    raise typer.Exit(run_export(source, file, timeout_s, key_file, syncer_key_file))


@app.command("snapshot")
def _snapshot(
    syncer: Annotated[str, typer.Argument(metavar="HOST:PORT", help="Address of the syncer.")],
    folder: Annotated[Path, typer.Argument(metavar="FOLDER", help="Where the snapshot goes; it must not exist.")],
    patience_s: Annotated[
        float, typer.Option("--patience-s", min=0.1, help="A learner that sends nothing for so long is left out, in s.")
    ] = 60.0,
    key_file: _KeyFile = None,
    syncer_key_file: _SyncerKeyFile = None,
) -> None:
    """Write the state of the syncer and of all learners, consistent with each other. The run goes on."""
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
        list[str] | None, typer.Argument(metavar="WHAT", help="set: NAME=VALUE ...; drain, readmit: a learner's id.")
    ] = None,
    syncer: Annotated[str, typer.Option(metavar="HOST:PORT", help="Address of the syncer.")] = "127.0.0.1:29400",
    within_s: Annotated[
        float, typer.Option("--within-s", min=0.0, help="drain: how long the rest of its work may take, in s.")
    ] = 30.0,
    order_id: Annotated[
        str, typer.Option("--id", metavar="TEXT", help="Of this order; given again it does nothing twice.")
    ] = "",
    timeout_s: Annotated[
        float, typer.Option("--timeout-s", min=0.1, help="How long to wait for the answer, in s.")
    ] = 5.0,
    key_file: _KeyFile = None,
    syncer_key_file: _SyncerKeyFile = None,
) -> None:
    """Change a running syncer, from its own machine or with the operator's key: settings, merging paused and resumed, a
    learner sent home."""
    keys = {"key_file": key_file, "syncer_key_file": syncer_key_file}
    raise typer.Exit(give(syncer, order, what or [], within_s, order_id, timeout_s, keys))


@app.command("doctor")
def _doctor(
    syncer: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="Look at this machine as a learner's, for the syncer at that address."),
    ] = None,
    model: Annotated[
        str | None,
        typer.Option(
            metavar="MODULE:FUNCTION|FILE", help="What will be trained: a function that returns it, or its state_dict."
        ),
    ] = None,
    step_s: Annotated[
        float, typer.Option("--step-s", min=0.0, metavar="S", help="Length of one step; default the run's, else 1 s.")
    ] = 0.0,
    bind: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT", help="Without --syncer: where diloco-syncer will listen; default 127.0.0.1:29400."
        ),
    ] = None,
    insecure: Annotated[bool, typer.Option("--insecure", help="As diloco-syncer will be given it.")] = False,
    key_file: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="The .secret file of this machine: the learner's, or the syncer's."),
    ] = None,
    syncer_key_file: _SyncerKeyFile = None,
    allow_list: Annotated[str | None, typer.Option(metavar="FILE", help="As diloco-syncer will be given it.")] = None,
    learners: Annotated[
        int, typer.Option(min=0, metavar="N", help="Learners expected at a time; default min_quorum.")
    ] = 0,
    setting: Annotated[
        list[str] | None, typer.Option(metavar="NAME=VALUE", help="As diloco-syncer will be given it; may be repeated.")
    ] = None,
    config: Annotated[Path | None, typer.Option(metavar="FILE.toml", help="As diloco-syncer will be given it.")] = None,
    timeout_s: Annotated[
        float, typer.Option("--timeout-s", min=1.0, help="With --syncer: how long all questions to it may take, in s.")
    ] = 60.0,
    json_file: Annotated[
        str | None, typer.Option("--json", metavar="FILE", help="Write the report as JSON; - for stdout.")
    ] = None,
) -> None:
    """Say whether this machine is ready: with --syncer, to be a learner of it; without, to be the syncer."""
    from diloco.cli.doctor import run_doctor

    raise typer.Exit(
        run_doctor(
            syncer=syncer,
            bind=bind,
            insecure=insecure,
            key_file=key_file,
            syncer_key_file=syncer_key_file,
            allow_list=allow_list,
            model=model or "",
            step_s=step_s,
            learners=learners,
            setting=setting or [],
            config=config,
            timeout_s=timeout_s,
            json_file=json_file,
        )
    )


@app.command("replay")
def _replay(
    logs: Annotated[
        list[Path], typer.Argument(metavar="EVENTS", help="Event log of the syncer; of several lives, oldest first.")
    ],
    capture: Annotated[
        Path | None, typer.Option(metavar="FOLDER", help="What diloco-syncer --capture kept; --explain does without.")
    ] = None,
    threads: Annotated[int, typer.Option(min=1, max=256, metavar="N", help="Threads that merge; the same bits.")] = 1,
    until: Annotated[
        str | None,
        typer.Option(metavar="ROUND", help="Stop after this one: 17, or 2.17 for the one of epoch 2; default the end."),
    ] = None,
    explain: Annotated[
        str | None,
        typer.Option(metavar="ROUND", help="Say who was in with which weight, norm, cosine, and how late others were."),
    ] = None,
    json_file: Annotated[
        str | None, typer.Option("--json", metavar="FILE", help="Write the report as JSON; - for stdout.")
    ] = None,
    out: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Write the weights at the end, as .safetensors or a torch file.")
    ] = None,
) -> None:
    """Make every version of a run again from its event log and what was captured, and compare it bit for bit."""
    from diloco.cli.replay import run

    raise typer.Exit(run(logs, capture, threads, until, explain, json_file, out))


@app.command("demo")
def _demo(
    json_file: Annotated[str | None, typer.Option("--json", metavar="FILE", help="Write the report as JSON.")] = None,
    picture: Annotated[
        str | None, typer.Option("--picture", metavar="FILE", help="Write the picture: loss curves and timeline.")
    ] = None,
    seed: Annotated[int, typer.Option(help="Seed of the model and the data order.")] = 0,
    steps: Annotated[
        int | None, typer.Option(metavar="N", help="Steps of the fastest learner; default as needed for the checks.")
    ] = None,
    quick: Annotated[
        bool, typer.Option("--quick", help="Fewer steps and a shorter paired run; the same checks.")
    ] = False,
    plain: Annotated[bool, typer.Option("--plain", help="Lines instead of a live table.")] = False,
    keep: Annotated[
        str | None, typer.Option(metavar="FOLDER", help="Keep logs and ledgers here; default a temporary folder.")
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
    quick: Annotated[bool, typer.Option("--quick", help="Two seeds: a look, no evidence.")] = False,
    check: Annotated[
        bool, typer.Option("--check", help="Make one row of each table again and compare it with FOLDER/evidence.json.")
    ] = False,
    page: Annotated[
        bool, typer.Option("--page", help="Only write FOLDER/evidence.md again from FOLDER/evidence.json.")
    ] = False,
    write: Annotated[
        bool,
        typer.Option(
            "--write",
            help="Write FOLDER/evidence.md and FOLDER/evidence.json, of named tables only; else print the page.",
        ),
    ] = False,
    json_file: Annotated[
        str | None, typer.Option("--json", metavar="FILE", help="Also write the report as JSON.")
    ] = None,
    folder: Annotated[str, typer.Option(metavar="FOLDER", help="Where the page and its numbers are.")] = "docs",
    workers: Annotated[int, typer.Option(metavar="N", help="Processes; 0 = one per core.")] = 0,
) -> None:
    """Try the papers' claims with small learners in simulated time; 20 to 40 minutes on 2 cores."""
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
