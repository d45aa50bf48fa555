"""The results page, made from the JSON file alone."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Sequence

from benchmarks.peers.race import pace, rules, search, standings
from benchmarks.peers.race.rules import CONTESTANTS, DECAYS, SCENARIOS, SLOWDOWNS, Record
from benchmarks.peers.race.standings import NAMES, TITLES, spread


def table(heading: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    return "\n".join(f"| {' | '.join(map(str, row))} |" for row in (heading, ["---"] * len(heading), *rows))


def prose(text: str) -> str:
    return textwrap.fill(
        " ".join(text.split()), 120, subsequent_indent="  " * text.startswith("- "), break_on_hyphens=False
    )


def recorded(results: Record) -> list[tuple[str, str, list[Record]]]:
    """Each scenario and contestant that has heats, with those of all seeds."""
    cells = ((s, name, standings.heats(results, s, name)) for s in SCENARIOS for name in CONTESTANTS)
    return [(scenario, name, list(heats.values())) for scenario, name, heats in cells if heats]


def times(results: Record) -> str:
    rows = [
        [
            TITLES[scenario],
            NAMES[name],
            spread([standings.seconds(one) or f"not within {one['curve'][-1][0]:.0f} s" for one in heats], 1, " s"),
            "" if name == "ours" else standings.ratio(results, scenario, name),
            spread([standings.steps(one) or "-" for one in heats], 0),
            spread([100 * one["pace"][0]["blocked_share"] for one in heats], 1, " %"),
            ", ".join(str(one["seed"]) for one in heats),
        ]
        for scenario, name, heats in recorded(results)
    ]
    heading = ["Scenario", "Contestant", "Time to the target", "Over diloco's time", "Steps", "Blocked", "Seeds"]
    return table(heading, rows)


def kills(results: Record) -> str:
    rows = [
        [
            NAMES[name],
            heats[0]["kill"]["restarted"],
            *(spread([one["kill"][key] for one in heats], 2, " s") for key in ("longest_step_s", "merged_after_s")),
        ]
        for scenario, name, heats in recorded(results)
        if scenario == "kill"
    ]
    heading = [
        "Contestant",
        "Learners restarted",
        "Longest step of learner 0",
        "From the kill to the victim's next merge",
    ]
    return table(heading, rows) if rows else "No heat with a kill is recorded."


def conditions(results: Record) -> str:
    rows = []
    for scenario, name, heats in recorded(results):
        paces = [learner for one in heats for learner in one["pace"]]
        complete, merged = (sum(one.get("rounds", {}).get(key, 0) for one in heats) for key in ("complete", "merged"))
        rows.append(
            [
                TITLES[scenario],
                NAMES[name],
                f"{100 * max(abs(one['step_s'] / one['nominal_step_s'] - 1) for one in paces):.2f} %",
                f"{100 * max(one['late_share'] for one in paces):.1f} %",
                spread([one["traffic"]["sent"] / one["pace"][0]["steps"] / 1e3 for one in heats], 1, " kB"),
                sum(one["traffic"]["drops"] for one in heats),
                f"{complete} of {merged}" if merged else "",
                ", ".join(dict.fromkeys(one["commit"][:7] for one in heats)),
            ]
        )
    heading = ["Scenario", "Contestant", "Compute time off by", "Late steps", "Sent per step", "Dropped packets"]
    return table([*heading, "Complete rounds", "Commits"], rows)


def coverage(results: Record) -> str:
    heats = [one for _, _, some in recorded(results) for one in some]
    machines = {
        f"{one['machine']['cpu']}, {one['machine']['cores']} cores, torch {one['software']['torch']}" for one in heats
    }
    where = f", measured on {'; '.join(sorted(machines))}" if machines else ""
    planned = len(rules.SEEDS) * sum(map(len, rules.ENTRIES.values()))
    rest = (
        " The others are left out to save time. The table names the seeds of each row." if len(heats) < planned else ""
    )
    return f"This page has {len(heats)} of the {planned} heats{where}.{rest}"


def targets(results: Record, scenario: str) -> str:
    races = standings.by_seed(results).items()
    return ", ".join(f"{standings.target_of(race, scenario):.3f} for seed {seed}" for seed, race in races)


def kill_method() -> str:
    rule = f"""After step {rules.KILL_STEP}, every learner writes a checkpoint at no cost, and the last learner gets
        SIGKILL. A new process, which has already imported its libraries, loads that checkpoint {rules.DOWN_S:g} s later
        and connects. This is the best moment for the rivals, because they have just completed a sync, so no step is
        lost and no all-reduce waits for its timeout."""
    items = [
        """**diloco** trains on with the other learners. The new one gets the global weights from the syncer, whose
        shard on that host lives on.""",
        f"""**torchft** waits for its heartbeat timeout, which is lowered from 5 s to
        {rules.TORCHFT_HEARTBEAT_TIMEOUT_S} s, and then trains on with the other learners. The new one gets the weights
        and the outer momentum from a peer, and the next all-reduce waits for that.""",
        """**DDP and DiLoCo by hand** cannot go on without a rank. The race therefore ends all learners at once and
        restarts them from their checkpoints, as torchrun would. Blocked leaves out the time until they are back.""",
    ]
    return prose(rule) + "\n\n" + "\n".join(prose(f"- {item}") for item in items)


def method(results: Record) -> str:
    items = [
        f"""**Task.** This is [the small task](quality.md#method), a GPT-style transformer with
        {results["parameters"]:,} parameters, which trains with AdamW on Python's standard library in subwords. All
        contestants start from the same weights, and each learner draws the same batches for every contestant. There
        are {rules.LEARNERS} learners unless the scenario names another number.""",
        f"""**Schedule and target.** In the first three scenarios, the learning rate is constant after the warm-up.
        The target is the held-out loss of data-parallel training after
        {rules.REFERENCE_STEPS} steps at its best learning rate.
        Each seed has its own initial weights, batches and target.""",
        f"""**Links.** Each learner is a process in a network namespace of its own. Its link to a hub carries
        {results["rate_mbit"]} Mbit/s in each direction, without added latency. The rate comes from a short DDP run, and
        is chosen so that DDP communicates {100 * rules.COMMUNICATION_SHARE:.0f} % of the time. The hub routes between
        the learners. The syncer has a shard on each learner's host, so every contestant has the same links for its
        weights. Only torchft's lighthouse, which gets no weights, runs on the hub.""",
        f"""**Compute.** Sleeping pads the compute of each step to {1e3 * rules.STEP_S:.0f} ms, which stands for
        an accelerator. The straggler's step takes {SLOWDOWNS["straggler"]} times as long. Communication, merging and
        the outer step take their real time.""",
        """**Clock.** The clock starts when all learners are connected and have the initial weights. Learner 0 copies
        the global weights that it holds every few steps, and another process evaluates the copies.
        The time to the target is the first crossing, interpolated linearly. The curves are flat there, so 0.02 more
        loss can cost a tenth more time.""",
        f"""**diloco** runs with `preset = {rules.PRESET}` and DDP's learning rate.
        No setting is given, but the preset was developed partly on this task.
        It sends 4 bits per value, and the rivals send 16 or 32.""",
        """**DDP** runs over Gloo with `bf16_compress_hook`. The model fills less than one bucket, so the all-reduce
        does not overlap with the backward pass. A perfect overlap would save less than the compute time.""",
        """**DiLoCo by hand** is [a short loop](../../benchmarks/peers/by_hand.py) over Gloo, with one blocking
        all-reduce in bf16 for each sync.""",
        f"""**torchft** is `{rules.TORCHFT_RELEASE}` over Gloo, with bucketed all-reduces and the best settings of
        the search below for each scenario. It sends f32, because its quantized all-reduce needs Triton
        and an accelerator.""",
    ]
    return "\n".join(prose(f"- {item}") for item in items)


def losses(trials: list[Record]) -> str:
    return ", ".join(f"{trial['loss']:.3f} at {trial['lr']}" for trial in trials)


def ddp_search(found: Record) -> str:
    tried = losses(found["ddp"]["constant"])
    return prose(f"After {rules.REFERENCE_STEPS} steps at a constant learning rate, DDP's loss is {tried}.")


def decay_method(results: Record) -> str:
    if not (found := results["search"].get("decay")):
        return "These results have no settings for this scenario. A new race with `--search` has them."
    text = prose(
        f"""Equal learners follow a cosine to the end of their run, and so does the data-parallel run that sets the
        target: {targets(results, "decay")}. It has the best rate on seed {rules.SEED}, where its loss is
        {losses(found["ddp"])}. diloco and torchft make whole runs whose lengths differ by {rules.LENGTH_STEPS} steps.
        The time is interpolated between the two that end on either side of the target.
        Adam's β₂ is 0.999 here, and 0.95 in the other scenarios. That helps torchft more than diloco.
        For torchft, {len(found["torchft"])} more trials of {search.DECAYED_TRIAL_STEPS} steps changed both rates and
        the momentum until no neighbour was better."""
    )
    if eight := results["search"].get("eight"):
        text += "\n\n" + prose(
            f"""Eight learners have the same links, and each has the same batch. Their targets are
            {targets(results, "eight")}, with a loss of {losses(eight["ddp"])} on seed {rules.SEED}. torchft is tuned
            again for them, in {len(eight["torchft"])} trials."""
        )
    return text


def torchft_search(found: Record) -> str:
    keys = ("lr", "outer_lr", "momentum", "sync_every", "fragments", "delay", "alpha")
    best = {
        (name, scenario): search.best_trial(search.trials_for(name, found["torchft"]), scenario)
        for name in ("by_hand", "torchft")
        for scenario in SLOWDOWNS
    }
    best |= {
        ("torchft", scenario): search.lowest(found[scenario]["torchft"]) for scenario in DECAYS if scenario in found
    }
    rows = [
        [NAMES[name], TITLES[scenario], *(trial["settings"][key] for key in keys)]
        for (name, scenario), trial in best.items()
    ]
    heading = ["Inner rate", "Outer rate", "Momentum", "`sync_every`", "Fragments", "Delay", "Alpha"]
    return table(["Contestant", "Scenario", *heading], rows)


def write(results: Record, picture: str) -> str:
    blocks = [
        "<!-- Written by benchmarks/peers/race/page.py. -->",
        "# The race: wall time to a fixed loss over slow links",
        prose(
            f"""This package, torchft's DiLoCo, DiLoCo by hand and DDP train the same model in real processes over
            rate-limited links, to a held-out loss of {targets(results, "equal")}.
            The model is tiny and the links are scaled down with
            it. A heat is one run of one contestant in one scenario with one seed. {coverage(results)}"""
        ),
        f"![Held-out loss against wall time]({picture})",
        times(results),
        prose(
            """A figure of several seeds is their median, with the range in parentheses. Ratios compare heats of the
            same seed. Steps and Blocked are those of learner 0, which is never the straggler. Blocked is the share of
            its wall time that it spends communicating or waiting for other learners instead of computing."""
        ),
        "## The kill",
        kill_method(),
        kills(results),
        "## The decaying rate",
        decay_method(results),
        "## Commands",
        "The race needs root, for the network namespaces. If DDP's heats are refused for late steps, repeat them with\n"
        "`--resume --side-by-side 1`.",
        "```sh\n"
        "make race                       # Discards the recorded heats, and runs all of them.\n"
        'make race ARGS="--resume"       # Runs the heats that are missing or were refused.\n'
        'make race ARGS="--only ours"    # Repeats one contestant with the same target and link.\n'
        'make race ARGS="--report"       # Writes this page and the plot from race.json.\n'
        'make race ARGS="--search"       # Searches the rivals\' settings again, and then races.\n'
        "```",
        "## Method",
        method(results),
        "## Measured conditions",
        prose(
            f"""Only DDP's heats may run side by side. A heat is refused if a
            learner's mean compute time is off by more than {100 * pace.MOST_MEAN_ERROR:.0f} %, or if more than
            {100 * pace.MOST_LATE_SHARE:.0f} % of its steps are late, which means {pace.LATE} times their nominal time.
            The table gives the worst learner for both.
            Sent bytes are those of learner 0, with all headers. A complete round has contributions of all learners."""
        ),
        conditions(results),
        "## The rivals' settings",
        f"Both searches simulate the rival's arithmetic in one process, with the batches of seed {rules.SEED}.",
        ddp_search(results["search"]),
        prose(
            f"""torchft's settings come from a coordinate search, whose {len(results["search"]["torchft"])} trials are
            in the JSON file. The outer optimizer is SGD with Nesterov momentum. Delay is `fragment_sync_delay`, and
            Alpha is `fragment_update_alpha`. The search predicts the time to the target from the steps and from the
            part of each transfer that the delay does not hide, and the settings with the shortest time race.
            A trial stops when it can no longer be the best in either scenario.
            A wider search may find settings that are somewhat better. DiLoCo by hand takes the best of the
            {len(search.trials_for("by_hand", results["search"]["torchft"]))} trials with one fragment and no delay, so
            it is tuned less than torchft. The kill uses the settings for equal learners."""
        ),
        torchft_search(results["search"]),
    ]
    return "\n\n".join(blocks) + "\n"
