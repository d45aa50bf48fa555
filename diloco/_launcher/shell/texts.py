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
    yield f"{'Continuing the run' if tokens else 'Starting a run'} {_with_learners(options, placement)}"
    yield from changes
    if options.torch_device or placement.cores.warning:
        yield _where_it_merges(options, placement.cores)
    yield _where_to_watch(shards.urls[0], options.http_public, placement)
    if options.listen or not options.learners or placement.on_cluster:
        invite = f" `diloco invite {shlex.quote(options.out)} SITE` lets another site join."
        yield f"The syncer is at {shards.public_address}.{invite if options.listen and not placement.in_pod else ''}"


def joining(options: LaunchOptions, placement: Placement, trains: bool) -> str:
    if not trains:
        return "The run is over or stopping, so the script is not started."
    return f"Joining the run at {options.join} as the site {options.site} {_with_learners(options, placement)}"


def _with_learners(options: LaunchOptions, placement: Placement) -> str:
    ranks = f" of {options.ranks * options.nodes} ranks" if options.ranks * options.nodes > 1 else ""
    use = f" {use_of_gpus(options, placement)}" if options.learners else ""
    return f"with {counted(options.learners, 'learner')}{ranks}.{use} The logs are in {options.log('').parent}."


def use_of_gpus(options: LaunchOptions, placement: Placement) -> str:
    """Says how this site's learners use their GPUs."""
    each = options.gpus
    if placement.slots and (named := placement.slots[0].variables.get("CUDA_VISIBLE_DEVICES")) is not None:
        each = len(named.split(",")) if named else 0
    if not each:
        use = "Training is on the CPU." if each == 0 else "Each learner has the GPUs that the cluster gives it."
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


def _where_to_watch(url: str, public: bool, placement: Placement) -> str:
    if public:
        return f"Watch it at {url} in a browser."
    host = placement.shard_hosts[0].host if 0 in placement.shard_hosts else socket.gethostname()
    if placement.shard_hosts:
        return f"Watch shard 0 at {url} in a browser on the host '{host}'. Other hosts need --http and --http-public."
    return f"Watch it at {url} in a browser on the host '{host}'."
