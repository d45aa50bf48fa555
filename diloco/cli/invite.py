"""`diloco invite`: admits another site to a launched run, or shuts it out."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated

import typer

from diloco._base.display.command import CommandError, exits


@exits("invite", {OSError: 1})
def invite(
    run: Annotated[Path, typer.Argument(metavar="DIRECTORY", help="The --out of a launch with --listen.")],
    site: Annotated[str, typer.Argument(metavar="SITE", help="A name. Its learners are SITE.learner-N.")],
    file: Annotated[
        Path | None, typer.Option("--file", metavar="FILE", help="Where to write it. The default is SITE.invite.")
    ] = None,
    public_key: Annotated[
        Path | None,
        typer.Option(metavar="FILE.public", help="The site's own key, of `diloco keygen`. No secret is then sent."),
    ] = None,
    revoke: Annotated[bool, typer.Option("--revoke", help="Disconnect the site, and void its invitation.")] = False,
    may_host: Annotated[
        bool,
        typer.Option(
            "--may-host",
            help="Let the site host shards if it joins with --listen. A host can change its part of the model. A site "
            "that is invited already keeps its invitation.",
        ),
    ] = False,
) -> int:
    """Write the file with which another site joins a run, or revoke it. The run may be going on."""
    from diloco._launcher.clusters import kubernetes
    from diloco._launcher.sites import admission
    from diloco._launcher.sites.invitation import checked_site
    from diloco._launcher.sites.private import keeps_secrets, secrets_of

    if revoke and (file or public_key or may_host):
        raise CommandError("--file, --public-key and --may-host have no effect with --revoke; leave them out")
    if may_host and (run / "kubernetes.json").exists():
        raise CommandError("--may-host: a run whose first site is on Kubernetes keeps its shards there; leave it out")
    if may_host and admission.listens_at(run / "keys").count(",") == 0 and admission.listens_at(run / "keys"):
        raise CommandError(
            "--may-host: expected a run with several shards, since shard 0 stays at the first site. Before you invite "
            "a site, stop the run and launch it with --shards N, where N is about the number of sites"
        )
    if revoke:
        admission.revoke(run / "keys", checked_site(site))
        print(f"The invitation of {site} is revoked. What that site has had merged stays merged.")
    elif may_host and not (file or public_key) and admission.is_invited(run / "keys", site):
        admission.allow_hosting(run / "keys", site)
        print(f"{site} may host shards. Its invitation stays valid, and it offers to host with --listen HOST:PORT.")
    else:
        private = secrets_of(run / "keys")
        hides = private != run / "keys" and private.is_dir() and not (public_key or keeps_secrets(Path()))
        file = file or (private if hides else Path()) / f"{site}.invite"
        if not (public_key or keeps_secrets(file.parent)):
            raise CommandError(f"others could read the secret key in {file}; give --file a place on a private disk")
        admission.invite(run / "keys", checked_site(site), public_key, file)
        if may_host:
            admission.allow_hosting(run / "keys", site)
        own_key = ["--key-file", public_key.with_suffix(".secret").name] if public_key else []
        print(f"Wrote {file}." + ("" if public_key else " It contains a secret key, so send it privately."))
        words = shlex.join(["--join", file.name, *own_key, *(["--listen", "HOST:PORT"] if may_host else [])])
        print(f"The site joins with `diloco launch {words} SCRIPT`, and adds --trainer if this site has that option.")
    if command := kubernetes.update_allow_list(run):
        print(f"On Kubernetes this takes effect only after {command}, within about two minutes.")
    return 0
