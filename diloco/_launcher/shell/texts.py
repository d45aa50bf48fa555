"""What a launch says at its start."""

from __future__ import annotations

import shlex
import socket
from collections.abc import Iterable, Iterator

from diloco._base.errors import counted
from diloco._launcher.clusters.cores import Cores
from diloco._launcher.clusters.placement import Placement
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.shards import ShardProcesses


def opening(
    options: LaunchOptions,
    placement: Placement,
    shards: ShardProcesses,
    tokens: int,
    trains: bool,
    changes: Iterable[str],
) -> Iterator[str]:
    if not trains:
        yield (
            f"The run in {options.out} has spent its budget already, so the script is not started. A larger "
            "--max-tokens trains it further, and another --out begins a new run."
        )
        return
    verb = "Continuing the run" if tokens else "Starting a run"
    ranks = f" of {options.ranks * options.nodes} ranks" if options.ranks * options.nodes > 1 else ""
    yield (
        f"{verb} with {counted(options.learners, 'learner')}{ranks}. The syncer is at {shards.public_address}, and the "
        f"logs are in {options.log('').parent}."
    )
    yield from changes
    yield _where_it_merges(options, placement.cores)
    yield _where_to_watch(shards.urls, options.http_public, placement)
    if options.listen and not placement.in_pod:
        yield f"`diloco invite {shlex.quote(options.out)} SITE` lets another site join."


def joining(options: LaunchOptions, trains: bool) -> str:
    if not trains:
        return "The run is over or stopping, so the script is not started."
    return (
        f"Joining the run at {options.join} as the site {options.site} with "
        f"{counted(options.learners, 'learner')}. The logs are in {options.log('').parent}."
    )


def use_of_gpus(options: LaunchOptions, placement: Placement) -> str:
    """Says how this site's learners use their GPUs."""
    each = options.gpus
    if placement.seats and (named := placement.seats[0].variables.get("CUDA_VISIBLE_DEVICES")) is not None:
        each = len(named.split(",")) if named else 0
    if not each:
        use = "The learners train on the CPU." if each == 0 else "Each learner has the GPUs that the cluster gives it."
    else:
        gpus = counted(each * options.nodes, "GPU")
        use = f"Each learner has {gpus} for {counted(options.ranks * options.nodes, 'rank')}."
    if each and each > options.ranks:
        use += f" The rest stay idle unless the script spreads its model over them; --ranks {each} uses them all."
    if placement.unused_gpus:
        use += f" No learner has the other {counted(placement.unused_gpus, 'GPU')}."
    return use


def _where_it_merges(options: LaunchOptions, cores: Cores) -> str:
    who = "The syncer" if options.shards == 1 else f"Each of the {options.shards} shards"
    device = f"torch's device {options.torch_device}" if options.torch_device else "the CPU"
    where = f"on {device} with {counted(cores.of_shard, 'thread')}"
    return f"{who} merges {where}. {cores.warning}".strip()


def _where_to_watch(urls: list[str], public: bool, placement: Placement) -> str:
    metrics = ", ".join(f"{url}metrics" for url in urls)
    if public:
        return f"Watch it at {urls[0]} in a browser. Prometheus can scrape {metrics}"
    host = f"the launcher's machine (host name '{socket.gethostname()}')"
    if placement.shard_hosts:
        host = placement.shard_hosts[0].host if 0 in placement.shard_hosts else host
        return f"Watch shard 0 at {urls[0]} in a browser on {host}. Other hosts need --http and --http-public."
    return f"Watch it at {urls[0]} in a browser on {host}. Only there can Prometheus scrape {metrics} (see --http)."
