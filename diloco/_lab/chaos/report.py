"""The report of a run, as JSON and as text. Beside the keys of every report, the JSON has:

kills: their number, which includes `kills_of_merged_learners` and `kills_of_syncer_in_round`.
violations: a list of {invariant, text}, from both runs.
ledger: the audit's ledger, summed over fragments.
goodput: merged tokens per second, as a fraction of the undisturbed run's.
loss: `end` and `undisturbed`, the held-out loss in nats per byte after `merged_tokens`. `curves` has its history.
faults: `kind`, `target`, `pid`, `at_s`, `until_s`, `shard` (or null) and `phase`. A learner's phase is starting, joined
    or merged, and the syncer's is idle, collecting or storing.
rounds, void_merges, fragment_versions: the merges that count, those that a restart undid, and the last versions.
wall_s, disturbed_s, undisturbed_s: the duration of the command and of each run.
failure_model, network, shards: the failure parameters, "namespaces" or "in-process", and the number of shards.

Values that need the undisturbed run are null if the first run broke off.
"""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import asdict
from typing import Any

from diloco._lab.chaos.invariants import INVARIANTS, OF_SHARDS, violations
from diloco._lab.chaos.outcome import ChaosOutcome
from diloco._lab.chaos.script import SYNCER

SCHEMA = "diloco.chaos.1"
SHOWN = 5  # violations of one invariant on the screen


def build(disturbed: ChaosOutcome, reference: ChaosOutcome | None) -> dict[str, Any]:
    """Returns the report's measurements, with NaN where there is no reference to compare with."""
    record = disturbed.record
    versions = {e["fragment"]: e["version"] for e in disturbed.events if e["event"] in ("init", "published")}
    undisturbed_rate = reference.tokens / reference.record.seconds if reference and reference.tokens else math.nan
    return {
        "shards": record.shards,
        "kills": len(record.kills),
        "kills_of_merged_learners": sum(hit.phase == "merged" for hit in record.kills),
        "kills_of_syncer_in_round": sum(hit.target == SYNCER and hit.phase != "idle" for hit in record.kills),
        "violations": [asdict(one) for one in violations(disturbed, reference)],
        "ledger": disturbed.audit["ledger"],
        "goodput": disturbed.tokens / record.seconds / undisturbed_rate,
        "loss": {"end": disturbed.loss, "undisturbed": reference.loss if reference else math.nan},
        "merged_tokens": disturbed.tokens,
        "rounds": disturbed.audit["rounds"],
        "void_merges": disturbed.audit["void_merges"],
        "fragment_versions": [version for _, version in sorted(versions.items())],
        "disturbed_s": record.seconds,
        "undisturbed_s": reference.record.seconds if reference else math.nan,
        "faults": [asdict(hit) for hit in record.hits],
        "curves": {"disturbed": disturbed.curve, "undisturbed": reference.curve if reference else []},
    }


def text(report: dict[str, Any]) -> str:
    others = Counter(fault["kind"] for fault in report["faults"] if fault["kind"] != "kill")
    ledger, end, undisturbed = report["ledger"], report["loss"]["end"], report["loss"]["undisturbed"]
    shares = {name: ledger[name] for name in ("merged", "outstanding", "in_flight")} | ledger["discarded"]
    lines = [
        f"kills    {report['kills']}: {report['kills_of_merged_learners']} of learners that had been merged, "
        f"{report['kills_of_syncer_in_round']} of the syncer with a round open",
        "faults   " + ", ".join(f"{count} {kind}" for kind, count in sorted(others.items())),
        f"rounds   {report['rounds']}, and {report['void_merges']} that a restart made void",
        "tokens   " + ", ".join(f"{count / ledger['processed']:.1%} {name}" for name, count in shares.items() if count),
        f"goodput  {report['goodput']:.1%} of the undisturbed run's merged tokens per second",
        f"loss     {end:.4f}, undisturbed {undisturbed:.4f} ({end / undisturbed - 1:+.2%}), "
        f"after {report['merged_tokens']:,.0f} merged tokens",
        f"time     {report['wall_s']:.0f} s: {report['disturbed_s']:.0f} s under faults, "
        f"{report['undisturbed_s']:.0f} s undisturbed; network: {report['network']}",
        "",
    ]
    for name, promise in (INVARIANTS | (OF_SHARDS if report["shards"] > 1 else {})).items():
        broken = [one["text"] for one in report["violations"] if one["invariant"] == name]
        lines.append(f"{'VIOLATED' if broken else 'ok':<9}{name:<14}{promise}")
        lines += [f"         {sentence}" for sentence in broken[:SHOWN]]
        if len(broken) > SHOWN:
            lines.append(f"         and {len(broken) - SHOWN} more")
    return "\n".join(lines)
