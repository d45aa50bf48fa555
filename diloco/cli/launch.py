"""`diloco launch`: its options."""

from __future__ import annotations

import math
import os
import shlex
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from diloco._base.display.command import CommandError, exits
from diloco._base.display.terminal import MARK
from diloco._base.errors import coded

# The options by purpose, in the order in which the help shows them.
PANELS = {
    "A first run": ("trainer", "learners", "out", "listen", "join", "module"),
    "What is trained": ("max_tokens", "preset", "setting", "config"),
    "GPUs and processes": ("ranks", "gpus", "accelerate_config", "shards", "merge_device", "merge_threads"),
    "Several sites": ("bind", "syncer", "proxy", "key_file", "key_dir", "alone_s", "take_over"),
    "Snapshots": ("snapshot_every_s", "keep_snapshots", "from_snapshot", "keep_momentum"),
    "Failures and stopping": ("max_restarts", "hang_s", "stop_s", "save_s"),
    "Watching": ("http", "http_public"),
    "Clusters": ("slurm", "kubernetes", "nodes", "shard_nodes"),
    "Slurm": ("sbatch", "syncer_node"),
    "Kubernetes": ("claim", "request", "run_as", "secret", "env"),
}

_OF_THE_SYNCER = (
    *("max_tokens", "preset", "setting", "config", "shards", "merge_device", "merge_threads", "syncer_node"),
    *("shard_nodes", "snapshot_every_s", "keep_snapshots", "from_snapshot", "http", "http_public", "take_over"),
    "keep_momentum",
)
_STOP_S = 60.0
_MOST = {"learners": 65536, "ranks": 256, "gpus": 256, "nodes": 4096}
_OF_A_JOINING_SITE = ("key_file", "proxy", "alone_s", "syncer")


def is_given(context: typer.Context, name: str) -> bool:
    return bool((source := context.get_parameter_source(name)) and source.name == "COMMANDLINE")


def refuse(context: typer.Context, names: tuple[str, ...], why: str) -> None:
    for name in names:
        if is_given(context, name):
            raise CommandError(f"--{name.replace('_', '-')} has no effect {why}")


def check_script(script: str, *, module: bool) -> None:
    """With `module`, no such file need be here."""
    if os.path.basename(script) in ("trl", "trl.cli"):
        raise CommandError(
            "expected a training script, got trl, which starts a launcher of its own; in place of `trl sft`, write "
            "--trainer -m trl.scripts.sft"
        )
    if not module and not os.path.exists(script):
        is_starter = script.rstrip("0123456789.") in ("python", "torchrun")
        advice = f"leave out '{script}', which the launcher runs itself" if is_starter else "for a module add --module"
        raise CommandError(f"expected a Python script, and there is no file '{script}'; {advice}")


@exits("launch", {OSError: 1})
def launch(
    context: typer.Context,
    script: Annotated[str, typer.Argument(metavar="SCRIPT", help="Your training script. Options go before it.")],
    arguments: Annotated[
        list[str] | None,
        typer.Argument(metavar="ARGS", help="The script's arguments. {learner_dir} becomes each learner's directory."),
    ] = None,
    out: Annotated[
        str | None,
        typer.Option(
            metavar="DIRECTORY",
            help="Where model, state and logs go. A run that is there continues. The default is diloco-run, whose run "
            "continues only with the same script and arguments.",
        ),
    ] = None,
    learners: Annotated[
        int | None,
        typer.Option(
            min=0,
            metavar="N",
            help="Learners, each of them one torchrun job. The default is 2, or under --trainer what suits the GPUs. "
            "--listen allows 0.",
        ),
    ] = None,
    ranks: Annotated[
        int | None,
        typer.Option(
            min=1,
            metavar="N",
            help="Processes of each learner, on each of its nodes. The default is 1, or under --trainer one for "
            "each GPU.",
        ),
    ] = None,
    max_tokens: Annotated[
        str | None, typer.Option(metavar="N", help="The token budget, such as 1e9. Without it the script decides.")
    ] = None,
    preset: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="The syncer's preset. A new run has auto, and a stored one its own."),
    ] = None,
    setting: Annotated[
        list[str] | None, typer.Option(metavar="NAME=VALUE", help="Another setting of the syncer; may be repeated.")
    ] = None,
    config: Annotated[str | None, typer.Option(metavar="FILE.toml", help="A file with settings of the syncer.")] = None,
    shards: Annotated[int, typer.Option(min=1, max=256, metavar="N", help="Processes of the syncer.")] = 1,
    merge_device: Annotated[
        str | None,
        typer.Option(
            metavar="DEVICE",
            help="By default the syncer borrows a GPU with room if its cores cannot keep up, and with cpu it does not. "
            "cuda gives each shard its own GPU. With cuda:N all use that GPU, beside its learner.",
        ),
    ] = None,
    merge_threads: Annotated[
        int | None,
        typer.Option(min=1, max=256, metavar="N", help="Threads of each shard. By default, most cores go to learners."),
    ] = None,
    gpus: Annotated[
        int | None,
        typer.Option(
            min=0, metavar="N", help="GPUs of a learner's node, or 0 for the CPU. The default is an equal share."
        ),
    ] = None,
    max_restarts: Annotated[
        int | None,
        typer.Option(
            min=0,
            metavar="N",
            help="How often each learner and each shard is restarted in all. By default a run that has trained "
            "keeps trying, and a new run gives up after 3 restarts in a row.",
        ),
    ] = None,
    stop_s: Annotated[
        float | None,
        typer.Option(
            min=1,
            max=86400,
            metavar="S",
            help="A deadline for the learners to deliver and leave. Without it they have as long as they make "
            "progress, or 60 s after SIGTERM.",
        ),
    ] = None,
    module: Annotated[bool, typer.Option("--module", "-m", help="SCRIPT is a module, as for python -m.")] = False,
    trainer: Annotated[
        bool,
        typer.Option(
            "--trainer",
            help="Train with an unchanged script that uses Hugging Face's Trainer, Lightning or accelerate.",
        ),
    ] = False,
    slurm: Annotated[
        bool, typer.Option("--slurm", help="Submit the run as a job with a node for each learner.")
    ] = False,
    sbatch: Annotated[
        list[str] | None,
        typer.Option(metavar="OPTIONS", help="With --slurm: options for sbatch, such as '--time=8:00:00 -p gpu'."),
    ] = None,
    syncer_node: Annotated[
        bool, typer.Option("--syncer-node", help="With --slurm: one more node, which the syncer has to itself.")
    ] = False,
    kubernetes: Annotated[
        str | None, typer.Option(metavar="IMAGE", help="Only write Kubernetes manifests, which use this image.")
    ] = None,
    claim: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="With --kubernetes: your ReadWriteMany volume claim, which all pods mount."),
    ] = None,
    snapshot_every_s: Annotated[
        float,
        typer.Option(min=0, metavar="S", help="The time between two snapshots in OUT/snapshots. 0 takes none."),
    ] = 3600.0,
    keep_snapshots: Annotated[
        int | None,
        typer.Option(
            min=1,
            metavar="N",
            help="Keep only the last N. The default keeps the last 3, and up to 4 older ones that reach back about a "
            "day, as far as they fit into 600 GB. One that you rename is never removed.",
        ),
    ] = None,
    from_snapshot: Annotated[
        str | None,
        typer.Option(
            metavar="SNAPSHOT",
            help="Go back to this directory, or to the run's snapshot of this name, even an abandoned one.",
        ),
    ] = None,
    hang_s: Annotated[
        float,
        typer.Option(
            min=0,
            metavar="S",
            help="Restart a learner that makes no step and is idle for this long. One that is starting, computing or "
            "using a disk gets 12 times as long. In a pause() and after its training, it may compute for any time and "
            "be idle for 12 times as long. If the budget was spent without it, --stop-s is the limit. 0 turns this "
            "off.",
        ),
    ] = 900.0,
    save_s: Annotated[
        float,
        typer.Option(min=1, max=86400, metavar="S", help="How long a cluster must leave for saving, after --stop-s."),
    ] = 120.0,
    http: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="The address of the dashboard and /metrics. Shard N uses PORT + N.")
    ] = "127.0.0.1:0",
    http_public: Annotated[
        bool, typer.Option("--http-public", help="Allow an --http address that others can reach; HTTP has no keys.")
    ] = False,
    request: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=QUANTITY",
            help="With --kubernetes: learner_cpu, learner_memory, syncer_cpu, syncer_memory, storage, or a resource "
            "of each learner pod such as rdma/ib; repeatable. parameters=8e9 fits the memory and the storage to a "
            "model of that size.",
        ),
    ] = None,
    run_as: Annotated[
        int | None,
        typer.Option(
            min=1, max=2**31 - 1, metavar="UID", help="With --kubernetes: the pods' user, for restricted pod security."
        ),
    ] = None,
    nodes: Annotated[int, typer.Option(min=1, metavar="N", help="On a cluster: the hosts of each learner.")] = 1,
    shard_nodes: Annotated[
        bool, typer.Option("--shard-nodes", help="On a cluster: a host for each shard. Kubernetes needs --claim.")
    ] = False,
    listen: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="Let the sites of `diloco invite` join, which dial this address. Shard N uses PORT + N, unless you "
            "list an address for each. Port 0 chooses a free port once. With --join, this site offers to host shards.",
        ),
    ] = None,
    join: Annotated[
        Path | None,
        typer.Option(metavar="FILE.invite", help="Add these learners to another site's run."),
    ] = None,
    key_file: Annotated[
        Path | None, typer.Option(metavar="FILE.secret", help="With --join: the site's own key, if it supplied one.")
    ] = None,
    proxy: Annotated[
        str | None,
        typer.Option(
            metavar="URL",
            help="With --join: http://HOST:PORT, or socks5://HOST:PORT, which is the default scheme. With USER@ before "
            "the host, the password is taken from DILOCO_PROXY_PASSWORD.",
        ),
    ] = None,
    alone_s: Annotated[
        float, typer.Option(min=1, metavar="S", help="With --join: how long the site trains without the syncer.")
    ] = 21600.0,
    take_over: Annotated[
        bool,
        typer.Option(
            "--take-over",
            help="With --listen: make the joined site in --out the first one. It is refused while the old syncer "
            "answers.",
        ),
    ] = False,
    keep_momentum: Annotated[
        bool,
        typer.Option("--keep-momentum", help="With --from-snapshot: keep its outer momentum and unmerged updates."),
    ] = False,
    bind: Annotated[
        str | None,
        typer.Option(
            metavar="HOST:PORT",
            help="With --listen: the local address to listen on, such as 0.0.0.0:29410, if a provider, a router or "
            "`ssh -R` forwards the --listen address to it. With --slurm, this HOST names the node.",
        ),
    ] = None,
    syncer: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="With --join: the address to dial in place of the invitation's."),
    ] = None,
    key_dir: Annotated[
        Path | None,
        typer.Option(metavar="DIRECTORY", help="Keep the secret keys in a folder there, and not in --out."),
    ] = None,
    secret: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="With --kubernetes: a Secret of yours, whose entries become variables of the learners; repeatable.",
        ),
    ] = None,
    env: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME=VALUE", help="With --kubernetes: a variable of the learners; repeatable."),
    ] = None,
    accelerate_config: Annotated[
        str | None,
        typer.Option(
            metavar="FILE",
            help="With --trainer: accelerate's configuration, the name of one of TRL's, or none. The default is the "
            "one that `accelerate launch` or `trl` would use.",
        ),
    ] = None,
) -> int:
    """Train with your script: start the syncer and the learners, restart what dies, and save the model.

    Example: diloco launch --trainer --learners 2 --out run1 train.py --epochs 3
    """
    from diloco._launcher.clusters import kubernetes as manifests
    from diloco._launcher.clusters import layout, local
    from diloco._launcher.clusters import slurm as job
    from diloco._launcher.clusters.pods import checked_requests, checked_secrets, checked_variables
    from diloco._launcher.options import (
        LaunchOptions,
        checked_device,
        checked_http,
        checked_settings,
        is_loopback,
    )
    from diloco._launcher.shell.run import run
    from diloco._launcher.sites import addresses
    from diloco._launcher.sites.private import choose_key_dir
    from diloco._launcher.sites.proxy import given_proxy
    from diloco._launcher.state import ownership

    way_out = given_proxy(proxy)
    learners, ranks = 2 if learners is None else learners, ranks or 1
    for name, most in _MOST.items():
        if (context.params[name] or 0) > most:
            raise CommandError(f"--{name}: expected at most {most:,}, got {context.params[name]:,}")
    on_cluster = slurm or kubernetes is not None
    if join is None:
        refuse(context, _OF_A_JOINING_SITE, "without --join; add that, or leave it out")
    else:
        refuse(context, _OF_THE_SYNCER, "with --join, since the first site has the syncer; leave it out")
        if on_cluster:
            refuse(context, ("listen",), "with --join on a cluster, whose nodes cannot host shards; leave it out")
    if (nodes > 1 or shard_nodes) and not on_cluster:
        refuse(context, ("shard_nodes", "nodes"), "on one machine; add --slurm or --kubernetes, or leave it out")
    if listen is None:
        refuse(context, ("bind",), "without --listen; add the address that other sites dial, or leave it out")
    if kubernetes is not None:
        refuse(context, ("bind", "key_dir"), "with --kubernetes, which has Services and Secrets; leave it out")
    else:
        refuse(context, ("secret", "env"), "without --kubernetes, since learners inherit your variables; leave it out")
    if from_snapshot is None:
        refuse(context, ("keep_momentum",), "without --from-snapshot; add that, or leave it out")
    if not trainer:
        refuse(context, ("accelerate_config",), "without --trainer; add that, or leave it out")
    if not learners and (listen is None or join):
        raise CommandError("--learners: expected at least 1, or --listen so that other sites bring them; got 0")
    if slurm and kubernetes is not None:
        raise CommandError("expected --slurm or --kubernetes, got both")
    for flag, given in (("--sbatch", sbatch), ("--syncer-node", syncer_node)):
        if given and not slurm:
            raise CommandError(f"{flag} has no effect without --slurm; add that, or leave it out")
    for flag, used in (("--claim", claim), ("--request", request), ("--run-as", run_as)):
        if used and kubernetes is None:
            raise CommandError(f"{flag} has no effect without --kubernetes; add that, or leave it out")
    times = {"--snapshot-every-s": snapshot_every_s, "--hang-s": hang_s, "--save-s": save_s, "--alone-s": alone_s}
    for flag, seconds in (times | {"--stop-s": stop_s or 0}).items():
        if not math.isfinite(seconds):
            raise CommandError(f"{flag}: expected a finite number of seconds, got {seconds}")
    check_script(script, module=module or not learners or kubernetes is not None)
    if config is not None and not os.path.isfile(config):
        raise CommandError(f"--config: expected a TOML file, and there is no file '{config}'")
    if gpus and gpus < ranks:
        raise CommandError(f"--gpus: expected 0, or at least one for each of {ranks} ranks; got {gpus}")
    try:
        sbatch_words = shlex.split(" ".join(sbatch or []))
    except ValueError as error:
        raise CommandError(f"--sbatch: expected options as a shell reads them; {error}") from None
    http_host, http_port = checked_http(http, http_public, shards)
    options = LaunchOptions(
        program=[*(["-m"] if module else []), script, *(arguments or [])],
        out="diloco-run" if out is None else out,
        learners=learners,
        ranks=ranks,
        shards=shards,
        gpus=gpus,
        max_restarts=max_restarts,
        stop_s=stop_s or _STOP_S,
        patient=stop_s is None,
        settings=checked_settings(setting or [], preset, max_tokens),
        config=config,
        merge_device=checked_device(merge_device, on_cluster),
        merge_threads=merge_threads or 0,
        syncer_node=syncer_node,
        snapshot_every_s=snapshot_every_s,
        keep_snapshots=keep_snapshots,
        from_snapshot=from_snapshot,
        claim=claim,
        hang_s=hang_s,
        save_s=save_s,
        http_host=http_host,
        http_port=http_port,
        http_public=http_public,
        requests=checked_requests(request or []),
        run_as=run_as,
        nodes=nodes,
        shard_nodes=shard_nodes,
        alone_s=alone_s,
        take_over=take_over,
        trainer=trainer,
        keep_momentum=keep_momentum,
        secrets=checked_secrets(secret or []),
        variables=checked_variables(env or []),
    )
    ownership.check_files(options)
    is_meant = out is not None or bool(join or take_over or from_snapshot)
    digest, lines = ownership.digest_of(options), [ownership.check_command(options, is_meant=is_meant)]
    if trainer and learners:
        named = [name for name in context.params if is_given(context, name)]
        options, line = layout.laid_out(options, accelerate_config, named)
        lines.append(line)
    for line in filter(None, lines):
        print(MARK + line, flush=True)
    if kubernetes is None:
        options = replace(options, key_dir=os.path.abspath(key_dir) if key_dir else choose_key_dir(options.keys))
    if join:
        invitation = addresses.invitation_at(join, syncer)
        options = options if listen is None else addresses.offering(options, invitation, listen, bind)
        options = addresses.as_joined(options, invitation, key_file, way_out)
    else:
        options = addresses.as_first(options, listen, on_cluster, in_pods=kubernetes is not None, bind=bind)
    if on_cluster and way_out and is_loopback(way_out.host):
        text = f"Warning: each node looks for the proxy on its own {way_out.host}:{way_out.port}."
        print(coded("loopback-proxy", f"{text} A proxy elsewhere must listen on an address that the nodes reach."))
    if on_cluster:
        status = job.submit(options, sbatch_words) if kubernetes is None else manifests.write(options, kubernetes)
        ownership.record_command(options, digest)
        return status
    placement = local.placement(options)
    ownership.record_command(options, digest)
    return run(options, placement)
