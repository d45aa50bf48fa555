"""The results page, made from the JSON file alone."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Sequence

from benchmarks.peers.compare import TORCHFT_RELEASE
from benchmarks.peers.race import pace, rules, search, standings
from benchmarks.peers.race.rules import CONTESTANTS, SLOWDOWNS, Record
from benchmarks.peers.race.standings import NAMES, title


def table(heading: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    return "\n".join(f"| {' | '.join(map(str, row))} |" for row in (heading, ["---"] * len(heading), *rows))


def prose(text: str) -> str:
    return textwrap.fill(
        " ".join(text.split()), 120, subsequent_indent="  " * text.startswith("- "), break_on_hyphens=False
    )


def recorded(results: Record) -> list[tuple[str, str, Record]]:
    heats = results["heats"]
    return [(s, name, heats[s][name]) for s in SLOWDOWNS for name in CONTESTANTS if name in heats[s]]


def times(results: Record) -> str:
    rows = []
    for scenario, name, record in recorded(results):
        seconds, steps = (read(record, results["target"]) for read in (standings.seconds, standings.steps))
        rows.append(
            [
                title(scenario),
                NAMES[name],
                f"not within {record['curve'][-1][0]:.0f} s" if seconds is None else f"{seconds:.1f} s",
                "" if name == "ours" else standings.ratio(results, scenario, name),
                "-" if steps is None else f"{steps:.0f}",
                f"{100 * record['pace'][0]['blocked_share']:.1f} %",
            ]
        )
    return table(["Scenario", "Contestant", "Time to the target", "Over diloco's time", "Steps", "Blocked"], rows)


def conditions(results: Record) -> str:
    rows = []
    for scenario, name, record in recorded(results):
        paces, rounds = record["pace"], record.get("rounds")
        rows.append(
            [
                title(scenario),
                NAMES[name],
                ", ".join(f"{1e3 * one['step_s']:.1f}" for one in paces),
                f"{100 * max(one['late_share'] for one in paces):.1f} %",
                f"{record['traffic']['sent'] / paces[0]['steps'] / 1e3:.1f} kB",
                record["traffic"]["drops"],
                f"{rounds['complete']} of {rounds['merged']}" if rounds else "",
                record["commit"][:7],
            ]
        )
    heading = ["Scenario", "Contestant", "Compute per step (ms)", "Late steps", "Sent per step", "Dropped packets"]
    return table([*heading, "Complete rounds", "Commit"], rows)


def hardware(results: Record) -> str:
    machines = {
        f"{one['machine']['cpu']}, {one['machine']['cores']} cores, torch {one['software']['torch']}"
        for _, _, one in recorded(results)
    }
    return "; ".join(sorted(machines))


def method(results: Record) -> str:
    items = [
        f"""**Task.** The model is the GPT-style byte-level transformer of `benchmarks/quality/task.py`, with
        {results["parameters"]:,} parameters. It trains with AdamW on the sources of Python's standard library. All
        contestants start from the same weights, and each of the {rules.LEARNERS} learners draws the same batches for
        every contestant.""",
        f"""**Schedule and target.** The learning rate is constant after the warm-up for all contestants, so none has to
        know the length of its run. The target is the held-out loss of data-parallel training after
        {rules.REFERENCE_STEPS} steps at its best learning rate. It is computed before the race.""",
        f"""**Links.** Each learner is a process in a network namespace of its own. Its link to a hub carries
        {results["rate_mbit"]} Mbit/s in each direction, without added latency. The rate comes from a short DDP run, and
        is chosen so that DDP communicates {100 * rules.COMMUNICATION_SHARE:.0f} % of the time. The hub routes between
        the learners. The syncer and torchft's lighthouse run on the hub, so the syncer has the bandwidth of all
        {rules.LEARNERS} links. The rivals' all-reduce cannot use a machine in that place.""",
        f"""**Compute.** Sleeping pads the compute of each step to {1e3 * rules.STEP_S:.0f} ms, which stands for
        an accelerator. The straggler's step takes {SLOWDOWNS["straggler"]} times as long. Communication, merging and
        the outer step take their real time.""",
        """**Clock.** The clock starts when all learners are connected and have the initial weights. Learner 0 copies
        the global weights that it holds every few steps, and the copies are evaluated after the run. The time
        to the target is the first crossing, interpolated linearly.""",
        f"""**diloco** runs with `preset = {rules.PRESET}` and the task's default learning rate of {rules.DEFAULT_LR}.
        Both directions carry {rules.WIRE} in place of the preset's int4. The preset was tuned on this task.""",
        """**DDP** runs over Gloo with `bf16_compress_hook`. The model fills less than one bucket, so the all-reduce
        does not overlap with the backward pass. A perfect overlap would save less than the compute time.""",
        f"""**torchft** is `{TORCHFT_RELEASE}` over Gloo, with bucketed all-reduces and the best settings of the search
        below for each scenario. It sends f32, because its quantized all-reduce needs Triton and an
        accelerator.""",
    ]
    return "\n".join(prose(f"- {item}") for item in items)


def ddp_search(found: Record) -> str:
    def losses(trials: list[Record]) -> str:
        return ", ".join(f"{trial['loss']:.3f} at {trial['lr']}" for trial in trials)

    return prose(
        f"""After {rules.REFERENCE_STEPS} steps at a constant learning rate, DDP's loss is {losses(found["constant"])}.
        DDP races with {found["lr"]}. As a control for the constant rate, a cosine decay that ends after
        {found["decayed"][0]["steps"]} steps gives {losses(found["decayed"])}."""
    )


def torchft_search(trials: list[Record]) -> str:
    keys = ("lr", "outer_lr", "momentum", "sync_every", "fragments", "delay", "alpha")
    best = {scenario: search.best_trial(trials, scenario)["settings"] for scenario in SLOWDOWNS}
    heading = ["Scenario", "Inner rate", "Outer rate", "Momentum", "`sync_every`", "Fragments", "Delay", "Alpha"]
    return table(heading, ([title(scenario), *(found[key] for key in keys)] for scenario, found in best.items()))


def write(results: Record, picture: str) -> str:
    blocks = [
        "<!-- Written by benchmarks/peers/race/page.py. -->",
        "# The race: wall time to a fixed loss over slow links",
        prose(
            f"""This package, torchft's DiLoCo and DDP train the same model in real processes over rate-limited links,
            to a held-out loss of {results["target"]:.3f}. The model is tiny and the links are scaled down with it. Each
            figure is one run with one seed. The machine: {hardware(results)}."""
        ),
        f"![Held-out loss against wall time]({picture})",
        times(results),
        prose(
            """Steps and Blocked are those of learner 0, which is never the straggler. Blocked is the share of its wall
            time that it spends communicating or waiting for other learners instead of computing."""
        ),
        "## Commands",
        "The race needs root, for the network namespaces.",
        "```sh\n"
        "make race                       # Runs all contestants in both scenarios.\n"
        'make race ARGS="--only ours"    # Repeats one contestant with the same target and link.\n'
        'make race ARGS="--report"       # Writes this page and the plot from race.json.\n'
        'make race ARGS="--search"       # Searches the rivals\' settings again, and then races.\n'
        "```",
        "## Method",
        method(results),
        "## Measured conditions",
        prose(
            f"""A heat is one run of one contestant. DDP's two heats run side by side. A heat is refused if a
            learner's mean compute time is off by more than {100 * pace.MOST_MEAN_ERROR:.0f} %, or if more than
            {100 * pace.MOST_LATE_SHARE:.0f} % of its steps are late, which means {pace.LATE} times their nominal time.
            Sent bytes are those of learner 0, with all headers. A complete round has contributions of all learners."""
        ),
        conditions(results),
        "## The rivals' settings",
        "Both searches simulate the rival's arithmetic in one process, with the seed and the batches of the race.",
        ddp_search(results["search"]["ddp"]),
        prose(
            f"""torchft's settings come from a coordinate search, whose {len(results["search"]["torchft"])} trials are
            in the JSON file. The outer optimizer is SGD with Nesterov momentum. Delay is `fragment_sync_delay`, and
            Alpha is `fragment_update_alpha`. The search predicts the time to the target from the steps and from the
            part of each transfer that the delay does not hide, and the settings with the shortest time race.
            A trial stops when it can no longer be the best in either scenario.
            A wider search may find settings that are somewhat better."""
        ),
        torchft_search(results["search"]["torchft"]),
    ]
    return "\n\n".join(blocks) + "\n"
