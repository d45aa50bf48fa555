"""Checks that a large run fits its site, and frees the disk of what a finished one no longer needs."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import suppress

from diloco._base.display.units import size
from diloco._base.errors import coded, counted
from diloco._base.footprint import LARGE, WEIGHTS, Footprint
from diloco._base.light import light
from diloco._checkpoint.copies import intact_copy
from diloco._launcher.core.view import View
from diloco._launcher.options import LaunchOptions
from diloco._launcher.state.site_copy import store_of
from diloco._launcher.state.writes import bytes_held


def footprint_of(options: LaunchOptions, view: View) -> Footprint:
    return Footprint(view.size // WEIGHTS, options.learners, bool(options.join), view.outer_optimizer, view.lockstep)


def shortages(options: LaunchOptions, view: View, *, on_cluster: bool) -> Iterator[str]:
    """Yields a warning for the memory and one for the disk, if they are too small. A cluster's nodes are not seen."""
    needs = footprint_of(options, view)
    if needs.parameters < LARGE:
        return
    start = f"Warning: with {needs.parameters:,} parameters and Adam,"
    learners = 0 if on_cluster else options.learners
    of_syncer = needs.syncer_memory * options.shards_of_host // max(1, options.shards)
    if (memory := of_syncer + learners * needs.learner_memory) > (limit := light.memory_limit_bytes()):
        who = " and ".join(["the syncer"] * bool(of_syncer) + [counted(learners, "learner")] * bool(learners))
        text = f"{start} {who} will need up to {size(memory)} of memory beside the training itself"
        yield coded("does-not-fit", f"{text}, but this host allows {size(limit)}. The run may be killed for it.")
    with suppress(OSError):
        if needs.disk > (room := shutil.disk_usage(options.out).free + bytes_held(options.directory)):
            text = f"{start} {options.out} will need up to {size(needs.disk)} without snapshots, but has room for"
            yield coded("does-not-fit", f"{text} {size(room)}. Make room, or the run may not be able to store its end.")


def drop_older_weights(options: LaunchOptions, view: View) -> None:
    """Removes the weights that would stand in for damaged newer ones. Call it once the final model is written."""
    if footprint_of(options, view).parameters < LARGE:
        return
    with suppress(OSError):  # They only take room.
        if options.join:
            store, faults = store_of(options.directory), list[str]()
            if len(store.checkpoints()) > 1 and (best := intact_copy(store, faults.append)) and not faults:
                for copy in store.checkpoints():
                    if copy.path != best.path:
                        store.remove(copy)
        elif "keep_versions" not in options.given_settings:
            for pattern in ("manifest.json", "shard-*/manifest.json"):
                for manifest in options.state.glob(pattern):
                    light.drop_older_versions(manifest.parent)
