"""`diloco bench`: measurements on the machine it runs on."""

from __future__ import annotations

from typing import Annotated, Any

import typer

from diloco._base.display.command import CommandError, exits
from diloco._base.display.units import size
from diloco._base.old_python import StrEnum
from diloco._lab.bench.rows import report, table
from diloco._lab.testing import ProcessError
from diloco._tools.report import check_outputs, command_line, cores, write_json
from diloco.cli.counts import CountsGroup
from diloco.cli.options import JsonFile


class Sharding(StrEnum):
    DDP = "ddp"
    FSDP2 = "fsdp2"


_Mebibytes = Annotated[int, typer.Option("--mebibytes", min=1, max=4096, metavar="MIB", help="Fragment size in f32.")]
_Turns = Annotated[int, typer.Option(min=1, metavar="N", help="Timed runs per measurement.")]
_TriadMegabytes = Annotated[int, typer.Option(min=1, metavar="MB", help="Size of each STREAM triad array.")]
_Quick = Annotated[bool, typer.Option("--quick", help="Use smaller sizes and fewer runs.")]
_FAILURES: dict[type[Exception], int] = {ProcessError: 1, TimeoutError: 1}

app = typer.Typer(cls=CountsGroup, no_args_is_help=True, help="Run benchmarks on this machine.")


@app.command("islands")
@exits("bench islands", _FAILURES)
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
    json_file: JsonFile = None,
) -> int:
    """Measure the time and peak memory of each rank of an island, against the same island without diloco."""
    from diloco._lab.bench import island_report
    from diloco._lab.bench.islands import IslandOptions, measure_all

    options = IslandOptions(
        shardings=tuple(dict.fromkeys(one.value for one in sharding or ())) or IslandOptions.shardings,
        ranks=tuple(dict.fromkeys(ranks or ())) or IslandOptions.ranks,
        parameters=int(million * 1e6),
        steps=steps,
        seed=seed,
    )
    _check(json_file)
    measured = measure_all(options, _say)
    found = island_report.build(options, measured, command_line())
    return _give(found, island_report.screen(found), json_file)


@app.command("memory")
@exits("bench memory", _FAILURES)
def _memory(
    threads: Annotated[
        list[int] | None,
        typer.Option(min=1, max=256, metavar="N", help="Threads; may be repeated. Default: 1 and all."),
    ] = None,
    megabytes: Annotated[int, typer.Option(min=1, metavar="MB", help="Size of each of the three arrays.")] = 256,
    turns: _Turns = 9,
    quick: _Quick = False,
    json_file: JsonFile = None,
) -> int:
    """Measure read, copy and STREAM triad bandwidth, which other benchmarks use as a baseline."""
    from diloco._lab.bench import memory

    turns = min(turns, 3) if quick else turns
    _check(json_file, 3 * megabytes * 10**6)
    found = memory.measure(sorted(set(threads or (1, cores()))), megabytes, turns)
    lines = [f"{'GB/s, best (median)':<20}" + "".join(f"{f'{count} threads':>18}" for count in found)]
    for name in memory.NAMES:
        cells = [f"{one[name]['best']:.1f} ({one[name]['median']:.1f})" for one in found.values()]
        lines.append(f"{name:<20}" + "".join(f"{cell:>18}" for cell in cells))
    values = {str(count): one for count, one in found.items()}
    result = report("memory", [], gigabytes_per_s=values, megabytes=megabytes, turns=turns)
    return _give(result, "\n".join(lines), json_file)


@app.command("merge")
@exits("bench merge", _FAILURES)
def _merge(
    millions: Annotated[
        float, typer.Option("--elements", min=0.02, metavar="M", help="Elements of the fragment, in millions.")
    ] = 16.0,
    threads: Annotated[
        int | None, typer.Option(min=1, max=256, metavar="N", help="Threads. Default: all cores.")
    ] = None,
    megabytes: _TriadMegabytes = 256,
    turns: _Turns = 9,
    quick: _Quick = False,
    json_file: JsonFile = None,
) -> int:
    """Time the radial-directional average and outer step of one fragment from 8 learners, against memory bandwidth and
    eager torch. Exits with 1 if a goal is missed.
    """
    from diloco._lab.bench.merge import MEMORY_PER_ELEMENT, measure

    if quick:
        millions, megabytes, turns = min(millions, 8.0), min(megabytes, 128), min(turns, 3)
    elements = int(millions * 1e6)
    threads = threads or cores()
    _check(json_file, 3 * megabytes * 10**6 + MEMORY_PER_ELEMENT * elements)
    rows = measure(elements, megabytes, turns, threads, _say)
    found = report("merge", rows, elements=elements, threads=threads, turns=turns)
    return _give(found, table(rows), json_file)


@app.command("footprint")
@exits("bench footprint", _FAILURES)
def _footprint(
    millions: Annotated[int, typer.Option(min=10, metavar="N", help="Parameters of the model, in millions.")] = 32,
    json_file: JsonFile = None,
) -> int:
    """Launch a run over two sites, and measure its memory, its disks and how long its training stands still. It writes
    to the temporary directory. Exits with 1 if a goal is missed.
    """
    from diloco._lab.bench.footprint import MEMORY_PER_PARAMETER, measure

    _check(json_file, MEMORY_PER_PARAMETER * millions * 10**6)
    rows = measure(millions, _say)
    return _give(report("footprint", rows, millions=millions), table(rows), json_file)


@app.command("pretrain")
@exits("bench pretrain", _FAILURES)
def _pretrain(turns: _Turns = 3, quick: _Quick = False, json_file: JsonFile = None) -> int:
    """Time the merge of `preset = auto` against torch, and whole syncs at GPT-2's shapes. Exits with 1 if a goal is
    missed.
    """
    from diloco._lab.bench.pretrain import MEMORY_BYTES, measure

    _check(json_file, MEMORY_BYTES)
    rows = measure(quick, turns, _say)
    return _give(report("pretrain", rows, quick=quick, turns=turns), table(rows), json_file)


@app.command("launch")
@exits("bench launch", _FAILURES)
def _launch(turns: _Turns = 3, quick: _Quick = False, json_file: JsonFile = None) -> int:
    """Time the start, the steps, the stop and the export of a launch with the defaults, against the same script under
    torchrun. It writes to the temporary directory. Exits with 1 if a goal is missed.
    """
    from diloco._lab.bench.launch import MEMORY_BYTES, QUICK_SIZES, SIZES, measure

    turns = 1 if quick else turns
    _check(json_file, MEMORY_BYTES // (4 if quick else 1))
    rows = list(measure(QUICK_SIZES if quick else SIZES, turns, _say))
    return _give(report("launch", rows, quick=quick, turns=turns), table(rows), json_file)


@app.command("all")
@exits("bench all", _FAILURES)
def _all(
    quick: _Quick = False,
    picture: Annotated[
        str | None, typer.Option(metavar="FILE", help="Write a plot, in the format of the file extension.")
    ] = None,
    json_file: JsonFile = None,
) -> int:
    """Run every benchmark except `islands` and `footprint`, in about 14 minutes, or 5 with --quick. Exits with 1 if a
    goal is missed, and with 2 if a row is missing.
    """
    from diloco._lab.bench.all import PARTS, measure

    _check(json_file, picture=picture)
    measured = measure(PARTS, quick, lambda text: typer.echo(text, err=True))
    found = report("all", measured.rows, quick=quick, problems=measured.problems, parts=measured.reports)
    found["ok"] = found["ok"] and not measured.problems
    problems = [f"PROBLEM: {problem}" for problem in measured.problems]
    status = _give(found, "\n".join([table(measured.rows), *problems]), json_file)
    if picture:
        from diloco._lab.bench.picture import draw

        draw(measured.rows, "diloco bench all" + (" --quick" if quick else ""), picture)
    return 2 if measured.problems else status


@app.command("codec")
@exits("bench codec", _FAILURES)
def _codec(
    millions: Annotated[float, typer.Option("--elements", min=0.02, metavar="M", help="Millions of elements.")] = 16.0,
    megabytes: _TriadMegabytes = 256,
    turns: _Turns = 9,
    quick: _Quick = False,
    json_file: JsonFile = None,
) -> int:
    """Time the preset's codec on one thread, against memory bandwidth and against the time that it saves at 1 Gbit/s.
    Exits with 1 if a goal is missed.
    """
    from diloco._lab.bench.codec import MEMORY_PER_ELEMENT, measure

    if quick:
        millions, megabytes, turns = min(millions, 4.0), min(megabytes, 128), min(turns, 3)
    elements = int(millions * 1e6)
    _check(json_file, 3 * megabytes * 10**6 + MEMORY_PER_ELEMENT * elements)
    rows = list(measure(elements, megabytes, turns, _say))
    found = report("codec", rows, elements=elements, threads=1, turns=turns)
    return _give(found, table(rows), json_file)


@app.command("transport")
@exits("bench transport", _FAILURES)
def _transport(
    mebibytes: _Mebibytes = 64, turns: _Turns = 15, quick: _Quick = False, json_file: JsonFile = None
) -> int:
    """Measure what encryption costs one fragment's transfer over loopback. Exits with 1 if the goal is missed."""
    from diloco._lab.bench.transport import MEMORY_COPIES, measure

    turns = min(turns, 5) if quick else turns
    _check(json_file, MEMORY_COPIES * (mebibytes << 20))
    rows = [measure(mebibytes << 20, turns)]
    found = report("transport", rows, mebibytes=mebibytes, turns=turns)
    return _give(found, table(rows), json_file)


@app.command("exchange")
@exits("bench exchange", _FAILURES)
def _exchange(mebibytes: _Mebibytes = 64, turns: _Turns = 15, quick: _Quick = False, json_file: JsonFile = None) -> int:
    """Measure the throughput of one shard with 8 learners and keys, for a large and a small fragment. Exits with 1
    if a goal is missed.
    """
    from diloco._lab.bench.exchange import MEMORY_COPIES, measure

    turns = min(turns, 5) if quick else turns
    _check(json_file, MEMORY_COPIES * (mebibytes << 20))
    rows = list(measure(mebibytes << 18, turns, _say))
    found = report("exchange", rows, mebibytes=mebibytes, turns=turns)
    return _give(found, table(rows), json_file)


@app.command("fleet")
@exits("bench fleet", _FAILURES)
def _fleet(
    learners: Annotated[int, typer.Option(min=2, max=256, metavar="M", help="Size of the largest fleet.")] = 200,
    million: Annotated[
        float, typer.Option(min=0.6, metavar="M", help="Parameters of the fleets' model, in millions; two fragments.")
    ] = 1.05,
    quick: _Quick = False,
    json_file: JsonFile = None,
) -> int:
    """Load a real syncer with up to 200 synthetic learners, and measure its round rate, fairness, tail latency, memory
    and CPU time. Exits with 1 if a goal is missed.
    """
    from diloco._lab.bench import fleet
    from diloco._tools.doctor.machine import memory

    options = fleet.FleetOptions(learners=learners, parameters=int(million * 1e6), quick=quick)
    _check(json_file, options.memory_bytes())
    measured = fleet.run(options, memory().available, _say)
    rows = fleet.rows(measured)
    found = report("fleet", rows, quick=quick, **fleet.values(measured))
    return _give(found, "\n".join([fleet.tables(measured), "", table(rows)]), json_file)


@app.command("overhead")
@exits("bench overhead", _FAILURES)
def _overhead(
    cycles: Annotated[int, typer.Option(min=1, metavar="N", help="Full synchronisations that are measured.")] = 3,
    kills: Annotated[int, typer.Option(min=1, metavar="N", help="Times a learner is killed and started again.")] = 3,
    turns: Annotated[int, typer.Option(min=1, metavar="N", help="Timed runs of staging and the triad.")] = 9,
    megabytes: _TriadMegabytes = 256,
    quick: _Quick = False,
    json_file: JsonFile = None,
) -> int:
    """Measure how long a learner of 11.2 M parameters blocks its training thread, and how a kill affects the other
    learner. Exits with 1 if a goal is missed.
    """
    from diloco._lab.bench.overhead import OverheadOptions, details, measure

    if quick:
        cycles, kills, turns, megabytes = min(cycles, 1), min(kills, 1), min(turns, 3), min(megabytes, 128)
    options = OverheadOptions(cycles=cycles, kills=kills, turns=turns, megabytes=megabytes)
    _check(json_file, options.memory_bytes())
    rows = measure(options, _say)
    found = report("overhead", rows, **details(options))
    return _give(found, table(rows), json_file)


def _check(json_file: str | None, needed_bytes: int = 0, picture: str | None = None) -> None:
    """Refuses what cannot work, before anything is measured."""
    from diloco._tools.doctor.machine import memory

    check_outputs(json_file, picture)
    if (here := memory()).available < needed_bytes:
        lack = f"this takes {size(needed_bytes)} of memory, and {here.bound} has {size(here.available)} left"
        raise CommandError(f"{lack}; ask for less, or measure on a larger machine")


def _say(text: str) -> None:
    typer.echo(f"measuring {text}", err=True)


def _give(found: dict[str, Any], screen: str, json_file: str | None) -> int:
    """Prints and writes the report. Returns the exit status: 0 if every goal is reached, else 1."""
    machine = found["machine"]
    where = (
        f"machine: {machine['cpu']}, {machine['cores']} cores, {size(machine['memory_bytes'])}; "
        f"commit: {found['commit'][:12] or 'none, an installed package'}"
    )
    typer.echo(f"{screen}\n{where}", err=json_file == "-")
    write_json(found, json_file)
    return 0 if found["ok"] else 1
