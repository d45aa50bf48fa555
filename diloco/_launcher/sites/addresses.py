"""Turns --listen and --join into the options of a launch, and checks them against what its --out has been so far."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from diloco._base.display.command import CommandError
from diloco._launcher.options import LaunchOptions, checked_address, endpoints
from diloco._launcher.sites import admission, membership
from diloco._launcher.sites.invitation import read_invitation
from diloco._launcher.sites.take_over import take_over


def as_joined(options: LaunchOptions, file: Path, key_file: Path | None, proxy: str | None) -> LaunchOptions:
    invitation = read_invitation(file)
    for one in invitation.address.split(","):
        checked_address("--join", one)
    if proxy is not None:
        host, port = checked_address("--proxy", proxy.strip().removeprefix("socks5://").removeprefix("socks5h://"))
        options = replace(options, proxy=f"{host}:{port}")
    membership.finish_new_keys(options)
    admission.accept(options, invitation, key_file)
    return replace(options, site=invitation.site, join=invitation.address)


def as_first(options: LaunchOptions, listen: str | None, on_cluster: bool, *, in_pods: bool = False) -> LaunchOptions:
    membership.finish_new_keys(options)
    site = membership.of(options.keys).site
    if admission.has_joined(options) and not options.take_over:
        raise CommandError(
            f"--out {options.out} belongs to a site that joined a run; add --join or --take-over, or choose another"
        )
    if options.take_over and not site:
        raise CommandError(f"--take-over: expected the --out of a site that has joined a run, got {options.out}")
    if site and listen is None:
        raise CommandError(
            "a run that is taken over expected --listen HOST:PORT. Without other sites, give 127.0.0.1:0"
        )
    before = admission.listens_at(options.keys)
    address = "" if listen is None else _of_all_shards(options, listen, before)
    if on_cluster and address.endswith(":0"):
        raise CommandError(f"--listen: a cluster needs a fixed port, such as 29410; got '{listen}'")
    if before and address != before and (sites := admission.invited_sites(options.keys)):
        raise CommandError(
            f"the invitations of {', '.join(sites)} name {before}, so expected --listen {before} --shards "
            f"{len(endpoints(before))}. To change that, first run `diloco invite --revoke {options.out} SITE` for each"
        )
    if admission.has_joined(options):
        take_over(replace(options, listen=address), sees_the_files=not in_pods)
    return replace(options, listen=address, site=site)


def _of_all_shards(options: LaunchOptions, listen: str, before: str) -> str:
    """Ports that the kernel chose for an earlier launch are taken again."""
    given = [checked_address("--listen", one) for one in listen.split(",")]
    if len(given) == 1:
        host, port = given[0]
        given = [(host, port and port + index) for index in range(options.shards)]
    hosts = [host for host, _ in given]
    if len(given) != options.shards or given[-1][1] > 65535:
        raise CommandError(f"--listen: expected a valid address for each of {options.shards} shards; got '{listen}'")
    if {"0.0.0.0", "[::]"} & set(hosts):
        raise CommandError(
            f"--listen: expected the name or address by which other sites reach this one; got '{listen}'"
        )
    if options.shard_nodes and len(set(hosts)) < options.shards:
        raise CommandError("--listen: with --shard-nodes, expected HOST:PORT,HOST:PORT with a host for each shard")
    if not any(port for _, port in given) and hosts == [host for host, _ in endpoints(before)]:
        return before
    return ",".join(f"{host}:{port}" for host, port in given)
