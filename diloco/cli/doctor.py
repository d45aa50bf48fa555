"""`diloco doctor`: the words of diloco._tools.doctor on the screen, and as JSON.

Exit status: 0 ready; 1 not; 2 bad arguments or a FILE that cannot be written.
"""

from __future__ import annotations

import math
import shlex
from pathlib import Path
from typing import Annotated

import typer

from diloco._base.config import key_files
from diloco._base.display.command import CommandError, exits, settings_from
from diloco._tools.report import check_outputs, publish
from diloco.cli.options import JsonFile, SyncerKeyFile


@exits("doctor", {ValueError: 2})
def doctor(
    syncer: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="Check this machine as a learner of the syncer at this address."),
    ] = None,
    model: Annotated[
        str | None,
        typer.Option(metavar="MODULE:FUNCTION|FILE", help="A function that returns the model, or a state_dict file."),
    ] = None,
    step_s: Annotated[
        float, typer.Option("--step-s", min=0.0, metavar="S", help="Seconds per step. --syncer knows the run's.")
    ] = 0.0,
    bind: Annotated[
        str | None,
        typer.Option(metavar="HOST:PORT", help="The address that diloco-syncer will bind. Default: 127.0.0.1:29400."),
    ] = None,
    insecure: Annotated[bool, typer.Option("--insecure", help="The same as for diloco-syncer.")] = False,
    key_file: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="The .secret file of this machine: the learner's, or the syncer's."),
    ] = None,
    syncer_key_file: SyncerKeyFile = None,
    allow_list: Annotated[str | None, typer.Option(metavar="FILE", help="The same as for diloco-syncer.")] = None,
    learners: Annotated[
        int, typer.Option(min=0, metavar="N", help="The expected number of learners. Default: min_quorum.")
    ] = 0,
    setting: Annotated[
        list[str] | None, typer.Option(metavar="NAME=VALUE", help="A setting of the syncer; may be repeated.")
    ] = None,
    config: Annotated[Path | None, typer.Option(metavar="FILE.toml", help="The same as for diloco-syncer.")] = None,
    preset: Annotated[str | None, typer.Option(metavar="NAME", help="The same as for diloco-syncer.")] = None,
    merge_threads: Annotated[
        int | None, typer.Option(min=1, max=256, metavar="N", help="The same as for diloco-syncer.")
    ] = None,
    merge_device: Annotated[str | None, typer.Option(metavar="DEVICE", help="The same as for diloco syncer.")] = None,
    link: Annotated[
        str | None, typer.Option(metavar="RATE", help="Without --syncer: a learner's link, such as 100Mbit.")
    ] = None,
    timeout_s: Annotated[
        float, typer.Option("--timeout-s", min=1.0, help="Time limit in seconds for all requests to the syncer.")
    ] = 60.0,
    json_file: JsonFile = None,
    join: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE.invite", help="Check this machine as the invited site. --syncer replaces the address."
        ),
    ] = None,
    proxy: Annotated[
        str | None, typer.Option(metavar="URL", help="With --join: the same as for diloco launch.")
    ] = None,
) -> int:
    """Check whether this machine can run a syncer, or with --syncer or --join, a learner. Predict its syncs."""
    from diloco._launcher.sites.proxy import given_proxy

    way_out = given_proxy(proxy)  # It hides a password before torch is imported, which takes seconds.
    from diloco._launcher.sites.addresses import invitation_at
    from diloco._launcher.sites.checkup import check_invitation
    from diloco._tools.doctor import LearnerSide, SyncerSide, check_learner, check_syncer
    from diloco._tools.doctor.interval import bytes_per_s
    from diloco._tools.doctor.report import SCHEMA

    check_outputs(json_file)
    if proxy is not None and not join:
        raise CommandError("--proxy has no effect without --join; add that, or leave it out")
    if join and syncer_key_file:
        raise CommandError("--syncer-key-file has no effect with --join, since the invitation has that key")
    asks = "--join" if join else "" if syncer is None else "--syncer"
    if asks and (bind is not None or insecure or allow_list or setting or config or learners):
        raise CommandError(
            f"{asks} looks at a learner's machine; --bind, --insecure, --allow-list, --setting, --config and "
            "--learners belong to the syncer's machine: give either"
        )
    if asks and (preset or merge_threads or merge_device or link):
        raise CommandError(
            f"{asks} asks a running syncer and measures the link; leave out --preset, --merge-threads, "
            f"--merge-device and --link, or {asks}"
        )
    if link is not None and not (model and step_s):
        raise CommandError(f"--link serves to predict the sync interval; give {'--step-s' if model else '--model'} too")
    if merge_device and not model:
        raise CommandError("--merge-device is tried with a matrix of the model; give --model too")
    if not math.isfinite(step_s):
        raise CommandError(f"--step-s: expected the seconds of one step, got {step_s}")
    if syncer is None and syncer_key_file:
        raise CommandError("--syncer-key-file is about a learner: give --syncer HOST:PORT too")
    model = model or ""
    if join:
        given = {"--join": join, "--syncer": syncer, "--proxy": way_out and way_out.url, "--key-file": key_file}
        words = " ".join(f"{flag} {shlex.quote(str(value))}" for flag, value in given.items() if value)
        invitation, own_key = invitation_at(join, syncer), Path(key_file) if key_file else None
        asked = LearnerSide(invitation.address, model, step_s, timeout_s)
        report = check_invitation(invitation, own_key, way_out, asked, f"diloco launch {words} SCRIPT")
    elif syncer is not None:
        report = check_learner(LearnerSide(syncer, model, step_s, timeout_s, key_files(key_file, syncer_key_file)))
    else:
        pairs = settings_from("--setting", setting or [])
        if preset and pairs.setdefault("preset", preset) != preset:
            raise CommandError(f"preset is given twice, as '{preset}' and as '{pairs['preset']}'; leave one out")
        side = SyncerSide(settings=pairs, config_file=str(config or ""), model=model, learners=learners)
        side.bind, side.insecure, side.step_s = bind or side.bind, insecure, step_s
        side.key_file, side.allow_list = key_file or "", allow_list or ""
        side.merge_threads, side.merge_device = merge_threads or 0, merge_device or ""
        side.link_bytes_per_s = 0.0 if link is None else bytes_per_s(link)
        report = check_syncer(side)
    publish("\n".join(report.lines()), report.values(), json_file, SCHEMA)
    return 0 if report.ready else 1
