"""Turns --listen, --bind and --join into the options of a launch, and checks them against what its --out has been."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from diloco._base.display.command import CommandError
from diloco._launcher.options import EVERYWHERE, LaunchOptions, checked_address, endpoints
from diloco._launcher.sites import admission, membership
from diloco._launcher.sites.invitation import Invitation, read_invitation
from diloco._launcher.sites.proxy import Proxy
from diloco._launcher.sites.take_over import take_over


def invitation_at(file: Path, syncer: str | None) -> Invitation:
    """Reads an invitation, and puts `syncer` in place of its address. The key in it says who must answer there."""
    invitation = read_invitation(file)
    shards = len(_one_for_each("--join", invitation.address, invitation.address.count(",") + 1))
    if syncer is None:
        return invitation
    given = _one_for_each("--syncer", syncer, shards)
    if any(host in EVERYWHERE or not port for host, port in given):
        raise CommandError(f"--syncer: expected the address by which this site reaches the first one; got '{syncer}'")
    return replace(invitation, address=_joined(given))


def offering(options: LaunchOptions, invitation: Invitation, listen: str, bind: str | None) -> LaunchOptions:
    """Adds the addresses at which a joining site hosts shards. Without --bind, one stands for consecutive ports."""
    if not (most := invitation.address.count(",")):
        raise CommandError(
            "--listen: a joined site offers to host shards with it, and this run has only shard 0, which stays at the "
            "first site. Leave it out, or ask for a run with more --shards"
        )
    count = most if bind is None and "," not in listen else listen.count(",") + 1
    given, bound = _one_for_each("--listen", listen, count), []
    _check_dialled(given, listen)
    if bind is not None:
        bound = _bound(replace(options, shards=count), bind, _joined(given)).split(",")
    return replace(options, hosts_at=_joined(given).split(","), hosts_bind=bound)


def as_joined(
    options: LaunchOptions, invitation: Invitation, key_file: Path | None, proxy: Proxy | None
) -> LaunchOptions:
    options = replace(options, proxy=proxy.url if proxy else "")
    membership.finish_new_keys(options)
    admission.accept(options, invitation, admission.secrets_for(invitation, key_file, proxy))
    return replace(options, site=invitation.site, join=invitation.address)


def as_first(
    options: LaunchOptions, listen: str | None, on_cluster: bool, *, in_pods: bool = False, bind: str | None = None
) -> LaunchOptions:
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
    address = "" if listen is None else _of_all_shards(options, listen, before, bind is not None)
    if on_cluster and address.endswith(":0"):
        raise CommandError(f"--listen: a cluster needs a fixed port, such as 29410; got '{listen}'")
    if bind is not None:
        options = replace(options, bind=_bound(options, bind, address))
    if before and address != before and (sites := ", ".join(admission.invited_sites(options.keys))):
        if len(endpoints(address)) != len(endpoints(before)):
            raise CommandError(
                f"the run has invited {sites}, so expected --listen {before} --shards {len(endpoints(before))}, or "
                f"another address. To change that, first run `diloco invite --revoke {options.out} SITE` for each"
            )
        new = "with the new address" if address.endswith(":0") else address
        print(f"The run moves from {before}. The invitations of {sites} stay valid if they add --syncer {new}.")
    if admission.has_joined(options):
        take_over(replace(options, listen=address), sees_the_files=not in_pods)
    return replace(options, listen=address, site=site)


def _of_all_shards(options: LaunchOptions, listen: str, before: str, is_forwarded: bool) -> str:
    """Ports that the kernel chose for an earlier launch are taken again."""
    given = _one_for_each("--listen", listen, options.shards)
    hosts = [host for host, _ in given]
    _check_dialled(given, listen)
    if options.shard_nodes and len(set(hosts)) < options.shards and not is_forwarded:
        raise CommandError("--listen: with --shard-nodes, expected HOST:PORT,HOST:PORT with a host for each shard")
    if not any(port for _, port in given) and hosts == [host for host, _ in endpoints(before)]:
        return before
    return _joined(given)


def _check_dialled(given: list[tuple[str, int]], listen: str) -> None:
    if any(host in EVERYWHERE for host, _ in given):
        raise CommandError(
            f"--listen: expected the name or address by which other sites reach this one; got '{listen}'"
        )


def _bound(options: LaunchOptions, bind: str, listen: str) -> str:
    given = _one_for_each("--bind", bind, options.shards)
    if not all(port for _, port in [*given, *endpoints(listen)]):
        raise CommandError("--bind: one port is forwarded to the other, so expected fixed ports here and in --listen")
    if len({host for host, _ in given}) > 1 and not options.shard_nodes:
        raise CommandError(f"--bind: expected the same host for all shards; got '{bind}'")
    return _joined(given)


def _one_for_each(flag: str, addresses: str, shards: int) -> list[tuple[str, int]]:
    """Returns an endpoint for each shard. A single one stands for consecutive ports."""
    given = [checked_address(flag, one) for one in addresses.split(",")]
    if len(given) == 1:
        host, port = given[0]
        given = [(host, port and port + index) for index in range(shards)]
    fixed = [one for one in given if one[1]]
    if len(given) != shards or given[-1][1] > 65535 or len(set(fixed)) < len(fixed):
        raise CommandError(f"{flag}: expected an address of its own for each of {shards} shards; got '{addresses}'")
    return given


def _joined(given: list[tuple[str, int]]) -> str:
    return ",".join(f"{host}:{port}" for host, port in given)
