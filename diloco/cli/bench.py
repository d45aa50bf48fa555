"""`diloco bench`: measurements on the machine it runs on."""

from __future__ import annotations

import enum
import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Protocol, TypeVar

import typer

from diloco.cli.counts import CountsGroup

if TYPE_CHECKING:
    from diloco._tools.bench.rows import Row


class _NeedsMemory(Protocol):
    def memory_bytes(self) -> int: ...


_Options = TypeVar("_Options", bound=_NeedsMemory)


class Sharding(enum.StrEnum):
    DDP = "ddp"
    FSDP2 = "fsdp2"


_Quick = Annotated[bool, typer.Option("--quick", help="Use smaller sizes and fewer runs.")]
_JsonFile = Annotated[
    str | None, typer.Option("--json", metavar="FILE", help="Write the report as JSON; - for stdout.")
]

app = typer.Typer(cls=CountsGroup, no_args_is_help=True, help="Run benchmarks on this machine.")


@app.callback()
def _group() -> None:
    pass


@app.command("islands")
def _islands(
    ranks: Annotated[
        list[int] | None, typer.Option(min=1, metavar="R", help="Ranks of an island; may be repeated. Default 1, 2, 4.")
    ] = None,
    sharding: Annotated[
        list[Sharding] | None, typer.Option(help="Kind of island; may be repeated. Default both.")
    ] = None,
    million: Annotated[float, typer.Option(min=0.001, metavar="M", help="Parameters of the model, in millions.")] = 1.5,
    steps: Annotated[int, typer.Option(min=6, metavar="N", help="Timed steps of each island, at least.")] = 12,
    seed: Annotated[int, typer.Option(min=0, help="Seed of the model and its data.")] = 0,
    json_file: _JsonFile = None,
) -> None:
    """Measure the time and peak memory of each rank of an island, against the same island without diloco."""
    raise typer.Exit(run_islands(ranks, [one.value for one in sharding or ()], million, steps, seed, json_file))


@app.command("memory")
def _memory(
    threads: Annotated[
        list[int] | None,
        typer.Option(min=1, max=256, metavar="N", help="Threads; may be repeated. Default: 1 and all."),
    ] = None,
    megabytes: Annotated[int, typer.Option(min=1, metavar="MB", help="Size of each of the three arrays.")] = 256,
    turns: Annotated[int, typer.Option(min=1, metavar="N", help="Timed runs per measurement.")] = 9,
    quick: _Quick = False,
    json_file: _JsonFile = None,
) -> None:
    """Measure read, copy and STREAM triad bandwidth, which other benchmarks use as a baseline."""
    raise typer.Exit(run_memory(threads, megabytes, min(turns, 3) if quick else turns, json_file))


def run_memory(threads: list[int] | None, megabytes: int, turns: int, json_file: str | None) -> int:
    """0: measured; 2: an argument that cannot work."""
    from diloco._tools.bench import memory
    from diloco._tools.bench.report import cores, report

    if why := _why_not(json_file, 3 * megabytes * 10**6):
        return _fail("memory", why, 2)
    found = memory.measure(sorted(set(threads or (1, cores()))), megabytes, turns)
    lines = [f"{'GB/s, best (median)':<20}" + "".join(f"{f'{count} threads':>18}" for count in found)]
    for name in memory.NAMES:
        cells = [f"{one[name]['best']:.1f} ({one[name]['median']:.1f})" for one in found.values()]
        lines.append(f"{name:<20}" + "".join(f"{cell:>18}" for cell in cells))
    values = {str(count): one for count, one in found.items()}
    _give(report("memory", [], gigabytes_per_s=values, megabytes=megabytes, turns=turns), "\n".join(lines), json_file)
    return 0


@app.command("merge")
def _merge(
    millions: Annotated[
        float, typer.Option("--elements", min=0.02, metavar="M", help="Elements of the fragment, in millions.")
    ] = 16.0,
    threads: Annotated[
        int | None, typer.Option(min=1, max=256, metavar="N", help="Threads. Default: all cores.")
    ] = None,
    megabytes: Annotated[int, typer.Option(min=1, metavar="MB", help="Size of each STREAM triad array.")] = 256,
    turns: Annotated[int, typer.Option(min=1, metavar="N", help="Timed runs per measurement.")] = 9,
    quick: _Quick = False,
    json_file: _JsonFile = None,
) -> None:
    """Time the merge and outer step of one fragment from 8 learners, against memory bandwidth and eager torch. Only the
    bytes that must move are counted. Exits with 1 if a goal is missed.
    """
    if quick:
        millions, megabytes, turns = min(millions, 8.0), min(megabytes, 128), min(turns, 3)
    raise typer.Exit(run_merge(millions, threads, megabytes, turns, json_file))


def run_merge(millions: float, threads: int | None, megabytes: int, turns: int, json_file: str | None) -> int:
    """0: every goal is reached; 1: one is not; 2: an argument that cannot work."""
    from diloco._tools.bench.merge import Options, measure
    from diloco._tools.bench.report import cores

    options = Options(millions=millions, turns=turns, megabytes=megabytes, threads=threads or cores())
    values = {"elements": options.elements, "threads": options.threads, "turns": options.turns}
    return _run_rows("merge", options, measure, json_file, values)


def _run_rows(
    what: str,
    options: _Options,
    measure: Callable[[_Options, Callable[[str], None]], list[Row]],
    json_file: str | None,
    values: dict[str, int],
) -> int:
    """`values` go into the report. 0: every goal is reached; 1: one is not; 2: an argument that cannot work."""
    from diloco._tools.bench.report import report
    from diloco._tools.bench.rows import table

    if why := _why_not(json_file, options.memory_bytes()):
        return _fail(what, why, 2)
    rows = measure(options, lambda text: typer.echo(f"measuring {text}", err=True))
    found = report(what, rows, **values)
    _give(found, table(rows), json_file)
    return 0 if found["ok"] else 1


@app.command("all")
def _all(
    quick: _Quick = False,
    picture: Annotated[
        str | None, typer.Option(metavar="FILE", help="Write a plot, in the format of the file extension.")
    ] = None,
    json_file: _JsonFile = None,
) -> None:
    """Run every benchmark except `islands`, in under 12 minutes, or under 5 with --quick. Exits with 1 if a goal is
    missed, and with 2 if a row is missing.
    """
    raise typer.Exit(run_all(quick, picture, json_file))


def run_all(quick: bool, picture: str | None, json_file: str | None) -> int:
    """0: every goal is reached; 1: one is not; 2: an argument that cannot work, or a row is missing."""
    from diloco._tools.bench.all import PARTS, measure
    from diloco._tools.bench.report import report
    from diloco._tools.bench.rows import table
    from diloco._tools.picture import why_not

    if why := _why_not(json_file, 0) or (why_not(picture) if picture else ""):
        return _fail("all", why, 2)
    try:
        measured = measure(PARTS, quick, lambda text: typer.echo(text, err=True))
    except KeyboardInterrupt:
        return _fail("all", "interrupted", 130)
    found = report("all", measured.rows, quick=quick, problems=measured.problems, parts=measured.reports)
    found["ok"] = found["ok"] and not measured.problems
    problems = [f"PROBLEM: {problem}" for problem in measured.problems]
    _give(found, "\n".join([table(measured.rows), *problems]), json_file)
    if picture:
        from diloco._tools.bench.picture import draw

        draw(measured.rows, "diloco bench all" + (" --quick" if quick else ""), picture)
    if measured.problems:
        return 2
    return 0 if found["ok"] else 1


@app.command("codec")
def _codec(
    millions: Annotated[float, typer.Option("--elements", min=0.02, metavar="M", help="Millions of elements.")] = 16.0,
    megabytes: Annotated[int, typer.Option(min=1, metavar="MB", help="Size of each STREAM triad array.")] = 256,
    turns: Annotated[int, typer.Option(min=1, metavar="N", help="Timed runs per measurement.")] = 9,
    quick: _Quick = False,
    json_file: _JsonFile = None,
) -> None:
    """Time each codec on one thread, against memory bandwidth and against the time that it saves at 1 Gbit/s. Exits
    with 1 if a goal is missed.
    """
    if quick:
        millions, megabytes, turns = min(millions, 4.0), min(megabytes, 128), min(turns, 3)
    raise typer.Exit(run_codec(millions, megabytes, turns, json_file))


def run_codec(millions: float, megabytes: int, turns: int, json_file: str | None) -> int:
    """0: every goal is reached; 1: one is not; 2: an argument that cannot work."""
    from diloco._tools.bench.codec import Options, measure

    options = Options(millions=millions, turns=turns, megabytes=megabytes)
    values = {"elements": options.elements, "threads": 1, "turns": options.turns}
    return _run_rows("codec", options, measure, json_file, values)


_Mebibytes = Annotated[int, typer.Option("--mebibytes", min=1, max=4096, metavar="MIB", help="Fragment size in f32.")]
_Turns = Annotated[int, typer.Option(min=1, metavar="N", help="Timed runs per measurement.")]


@app.command("transport")
def _transport(
    mebibytes: _Mebibytes = 64, turns: _Turns = 15, quick: _Quick = False, json_file: _JsonFile = None
) -> None:
    """Time one fragment's transfer over loopback against raw TCP, and measure the cost of encryption. Exits with 1 if a
    goal is missed.
    """
    raise typer.Exit(run_transport(mebibytes, min(turns, 5) if quick else turns, json_file))


def run_transport(mebibytes: int, turns: int, json_file: str | None) -> int:
    """0: every goal is reached; 1: one is not; 2: an argument that cannot work."""
    from diloco._tools.bench.transport import Options, measure

    values = {"mebibytes": mebibytes, "turns": turns}
    return _run_rows("transport", Options(mebibytes, turns), measure, json_file, values)


@app.command("exchange")
def _exchange(
    mebibytes: _Mebibytes = 64, turns: _Turns = 15, quick: _Quick = False, json_file: _JsonFile = None
) -> None:
    """Time a round from two learners' pseudo-gradients to their new weights, against raw TCP and Gloo's all-reduce.
    Exits with 1 if a goal is missed.
    """
    raise typer.Exit(run_exchange(mebibytes, min(turns, 5) if quick else turns, json_file))


def run_exchange(mebibytes: int, turns: int, json_file: str | None) -> int:
    """0: every goal is reached; 1: one is not; 2: an argument that cannot work."""
    from diloco._tools.bench.exchange import Options, measure

    values = {"mebibytes": mebibytes, "turns": turns}
    return _run_rows("exchange", Options(mebibytes, turns), measure, json_file, values)


@app.command("fleet")
def _fleet(
    learners: Annotated[int, typer.Option(min=2, max=256, metavar="M", help="Size of the largest fleet.")] = 200,
    million: Annotated[
        float, typer.Option(min=0.6, metavar="M", help="Parameters of the fleets' model, in millions; two fragments.")
    ] = 1.05,
    quick: _Quick = False,
    json_file: _JsonFile = None,
) -> None:
    """Load a real syncer with up to 200 synthetic learners, and measure its round rate, fairness, tail latency, memory
    and CPU time. Exits with 1 if a goal is missed.
    """
    raise typer.Exit(run_fleet(learners, million, quick, json_file))


def run_fleet(learners: int, million: float, quick: bool, json_file: str | None) -> int:
    """0: every goal is reached; 1: one is not, or the run broke; 2: an argument that cannot work."""
    from diloco._tools.bench import fleet
    from diloco._tools.bench.report import report
    from diloco._tools.bench.rows import table
    from diloco._tools.doctor.machine import memory
    from diloco.testing.child import ProcessError

    options = fleet.Options(learners=learners, parameters=int(million * 1e6), quick=quick)
    if why := _why_not(json_file, options.memory_bytes()):
        return _fail("fleet", why, 2)
    try:
        found = fleet.run(options, memory().available, lambda text: typer.echo(f"measuring {text}", err=True))
    except (ProcessError, TimeoutError) as error:
        return _fail("fleet", str(error), 1)
    except KeyboardInterrupt:
        return _fail("fleet", "interrupted", 130)
    rows = fleet.rows(found)
    found_report = report("fleet", rows, quick=quick, **fleet.values(found))
    _give(found_report, "\n".join([fleet.tables(found), "", table(rows)]), json_file)
    return 0 if found_report["ok"] else 1


@app.command("overhead")
def _overhead(
    cycles: Annotated[int, typer.Option(min=1, metavar="N", help="Full synchronisations that are measured.")] = 3,
    kills: Annotated[int, typer.Option(min=1, metavar="N", help="Times a learner is killed and started again.")] = 3,
    turns: Annotated[int, typer.Option(min=1, metavar="N", help="Timed runs of staging and the triad.")] = 9,
    megabytes: Annotated[int, typer.Option(min=1, metavar="MB", help="Size of each STREAM triad array.")] = 256,
    quick: _Quick = False,
    json_file: _JsonFile = None,
) -> None:
    """Measure how long a learner of 11.2 M parameters blocks its training thread, and how a kill affects the other
    learner. Exits with 1 if a goal is missed.
    """
    if quick:
        cycles, kills, turns, megabytes = min(cycles, 1), min(kills, 1), min(turns, 3), min(megabytes, 128)
    raise typer.Exit(run_overhead(cycles, kills, turns, megabytes, json_file))


def run_overhead(cycles: int, kills: int, turns: int, megabytes: int, json_file: str | None) -> int:
    """0: every goal is reached; 1: one is not, or a process failed; 2: an argument that cannot work."""
    from diloco._tools.bench.overhead import BenchError, Options, details, measure
    from diloco._tools.bench.report import report
    from diloco._tools.bench.rows import table

    options = Options(cycles=cycles, kills=kills, turns=turns, megabytes=megabytes)
    if why := _why_not(json_file, options.memory_bytes()):
        return _fail("overhead", why, 2)
    try:
        rows = measure(options, lambda text: typer.echo(f"measuring {text}", err=True))
    except BenchError as error:
        return _fail("overhead", str(error), 1)
    except KeyboardInterrupt:
        return _fail("overhead", "interrupted", 130)
    found = report("overhead", rows, **details(options))
    _give(found, table(rows), json_file)
    return 0 if found["ok"] else 1


def _why_not(json_file: str | None, needed_bytes: int) -> str:
    """Why it is not even begun, or ""."""
    from diloco._tools.doctor.machine import memory
    from diloco._tools.report import why_unwritable
    from diloco._tools.units import size

    if json_file and json_file != "-" and (reason := why_unwritable(json_file)):
        return f"--json {json_file} cannot be written: {reason}; choose another file"
    if (here := memory()).available < needed_bytes:
        return (
            f"this takes {size(needed_bytes)} of memory, and {here.bound} has {size(here.available)} left; ask for "
            "less, or measure on a larger machine"
        )
    return ""


def _give(found: dict[str, Any], screen: str, json_file: str | None) -> None:
    typer.echo(f"{screen}\n{_where(found)}", err=json_file == "-")
    if json_file == "-":
        typer.echo(json.dumps(found, indent=2))
    elif json_file:
        Path(json_file).write_text(json.dumps(found, indent=2) + "\n")


def _where(found: dict[str, Any]) -> str:
    from diloco._tools.units import size

    machine = found["machine"]
    return (
        f"machine: {machine['cpu']}, {machine['cores']} cores, {size(machine['memory_bytes'])}; "
        f"commit: {found['commit'] or 'none, an installed package'}"
    )


def run_islands(
    ranks: list[int] | None, shardings: list[str], million: float, steps: int, seed: int, json_file: str | None
) -> int:
    """0: measured; 1: memory is not shared out as promised, or a rank failed; 2: an argument that cannot work."""
    from diloco._tools.bench import island_report
    from diloco._tools.bench.islands import BenchError, Options, measure_all

    if why := _why_not(json_file, 0):
        return _fail("islands", why, 2)
    default = Options()
    options = Options(
        shardings=tuple(dict.fromkeys(shardings)) or default.shardings,
        ranks=tuple(dict.fromkeys(ranks or ())) or default.ranks,
        parameters=int(million * 1e6),
        steps=steps,
        seed=seed,
    )
    try:
        measured = measure_all(options, lambda text: typer.echo(f"measuring {text}", err=True))
    except BenchError as error:
        return _fail("islands", str(error), 1)
    except KeyboardInterrupt:
        return _fail("islands", "interrupted", 130)
    report = island_report.build(options, measured, " ".join(["diloco", *sys.argv[1:]]))
    _give(report, island_report.screen(report), json_file)
    return 0 if report["ok"] else 1


def _fail(what: str, text: str, status: int) -> int:
    typer.echo(f"diloco bench {what}: {text}", err=True)
    return status
