"""The launcher's use of a joined site's copies of the global weights."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from pathlib import Path

from diloco._base.display import units
from diloco._base.errors import coded
from diloco._base.run_state import RunState
from diloco._checkpoint.copies import export_copy, intact_copy, ranked_copies
from diloco._checkpoint.manifest import Checkpoint, Metadata
from diloco._checkpoint.run_directory import RunDirectory
from diloco._checkpoint.store import Store
from diloco._launcher.core.view import Steps
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state.presence import read_record


def record_of(run: RunState) -> Metadata:
    """Returns what a take-over needs beside the weights. Tokens that they lack are left to be trained again."""
    totals, details = run.totals.values(), run.details
    under_way = sum(one.counted_tokens - one.merged_tokens for one in totals)
    rule, *others = (json.loads(one.details.stored_rule or "{}") for one in run.shards if one.details)
    for other in others if rule else ():  # Each shard has the factors of its own fragments.
        rule["factors"] |= other.get("factors", {})
    return {
        "timeline": run.first.timeline,
        "settings": dict(details.settings),
        "fitted": sorted(details.fitted),
        "tokens": max(0, run.tokens - under_way),
        "trained": {one.id: one.merged_tokens for one in totals},
        "clock": max((one.clock for one in run.learners.values()), default=0),
        "data": {"format": 1, "datasets": json.loads(details.stored_data), "rule": rule},
        "outer_steps": [steps for _, steps in run.versions.values()],
        "as_of": time.time(),
    }


def present_timeline(site: RunDirectory) -> RunDirectory | None:
    return max(site.timelines(), key=lambda one: read_record(one.record_file).get("as_of", 0), default=None)


def learners_directory(site: RunDirectory) -> Path:
    """Returns the directory that the learners of any site are given."""
    return (present_timeline(site) or site).path


def store_of(site: RunDirectory) -> Store:
    """Returns the site's copies. Those that the run has abandoned do not count."""
    return Store((present_timeline(site) or site).weights)


def kept_steps(site: RunDirectory) -> dict[str, Steps]:
    """Returns the outer steps of the best copy, by its timeline."""
    return steps_of(store_of(site))


def steps_of(store: Store) -> dict[str, Steps]:
    best = (copy.metadata for copy in ranked_copies(store)[:1])
    return {one["timeline"]: {index: steps for index, (_, steps) in enumerate(one["versions"])} for one in best}


def best_copy(site: RunDirectory, say: Callable[[str], None]) -> Checkpoint | None:
    def warn(fault: str) -> None:
        say(coded("copy-damaged", f"Warning: {fault}, so that copy of the weights is not used."))

    return intact_copy(store_of(site), warn)


def described(copy: Checkpoint) -> str:
    age = units.duration(max(0.0, time.time() - copy.metadata["as_of"]))
    return f"the global weights of {age} ago"


def has_newer_model(site: RunDirectory, copy: Checkpoint) -> bool:
    """Returns whether the model is newer than the copy, as when the disk had room only for the model."""
    fetched_at: float = read_record(site.of_timeline(copy.metadata["timeline"]).fetched_file).get("as_of", 0)
    return (site.path / "model.safetensors").exists() and fetched_at > float(copy.metadata["as_of"])


def write_model(options: LaunchOptions, say: Callable[[str], None]) -> str:
    """Writes the model from the site's copy. Returns a sentence about the file, or "" if there is no copy."""
    try:
        if not (copy := best_copy(options.directory, say)):
            return ""
    except OSError as error:
        return f"This site cannot write the model from its own copy: {error}. The same command tries again."
    file = options.outdated_model if has_newer_model(options.directory, copy) else options.model
    try:
        export_copy(copy, file)
    except (OSError, ValueError) as error:
        return f"This site has {described(copy)}, but cannot write the model: {error}. The same command tries again."
    is_spent = 0 < int(copy.metadata["settings"]["max_tokens"]) <= copy.metadata["tokens"]
    return f"{file} is this site's copy of {described(copy)}." + " The run had spent its budget by then." * is_spent


def leave_with_copy(options: LaunchOptions, outer_steps: int, say: Callable[[str], None]) -> None:
    """Writes the model from a copy that has at least so many outer steps. Raises OSError if it cannot."""
    try:
        copy = best_copy(options.directory, say)
        if not copy or sum(steps for _, steps in copy.metadata["versions"]) < outer_steps:
            raise ValueError("its learners have not stored their last weights")
        export_copy(copy, options.model)
    except (OSError, ValueError, LookupError) as error:
        say(f"This site cannot write the model from its own copy: {error}.")
        raise OSError(error) from error
    say(f"Nothing is downloaded, because this site has {described(copy)}.")
