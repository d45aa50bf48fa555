"""`diloco doctor`: its options, and its answer on the screen and as JSON.

Exit status: 0 ready; 1 not, or the script has failed; 2 bad arguments or a FILE that cannot be written.
"""

from __future__ import annotations

import math
import shlex
from pathlib import Path
from typing import Annotated

import typer

from diloco._base.config import key_files
from diloco._base.display.command import CommandError, exits
from diloco._tools.report import check_outputs, publish
from diloco.cli.launch import check_script, is_given, refuse
from diloco.cli.options import JsonFile, SyncerKeyFile

_OF_SITES = ("link", "sites", "site", "first_site", "hosted", "shards")
_OF_A_SCRIPT = ("trainer", "module", "ranks", "gpus", "accelerate_config", "max_tokens")
_OF_A_RUN = ("learners", "preset", "setting", "config", "merge_threads", "merge_device")
_OF_A_SYNCER = ("bind", "insecure", "allow_list")
PANELS = {
    "The sites": _OF_SITES,
    "The script, as for diloco launch": (*_OF_A_SCRIPT, *_OF_A_RUN),
    "Without a script": ("model", "step_s", "steps"),
    "This machine as a learner": ("join", "proxy", "syncer", "syncer_key_file", "key_file", "timeout_s"),
    "This machine as a syncer without the launcher": _OF_A_SYNCER,
    "Output": ("json_file",),
}


@exits("doctor", {ValueError: 2})
def doctor(
    context: typer.Context,
    script: Annotated[
        str | None, typer.Argument(metavar="[SCRIPT]", help="Your training script. Options go before it.")
    ] = None,
    arguments: Annotated[list[str] | None, typer.Argument(metavar="[ARGS]", help="The script's arguments.")] = None,
    link: Annotated[
        str | None,
        typer.Option(metavar="BANDWIDTH", help="Each site's link, such as 200Mbit, or UP,DOWN. The default is 1Gbit."),
    ] = None,
    sites: Annotated[
        int, typer.Option(min=0, metavar="N", help="The number of sites. The default shows 1, 2, 4, 8 and 16.")
    ] = 0,
    site: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=VALUE,...",
            help="Describes other sites by count, link, up, down, rtt_ms, speed, late_s and cores, as in "
            "count=3,up=20Mbit,speed=0.5; may be repeated.",
        ),
    ] = None,
    first_site: Annotated[
        str,
        typer.Option(
            metavar="NAME=VALUE,...",
            help="Describes the first site by link, up, down, speed and cores. Add the word gpu if it merges on one.",
        ),
    ] = "",
    hosted: Annotated[bool, typer.Option("--hosted", help="The other sites host shards.")] = False,
    shards: Annotated[
        int, typer.Option(min=1, max=256, metavar="N", help="Processes of the syncer. --hosted has one for each site.")
    ] = 1,
    trainer: Annotated[bool, typer.Option("--trainer", help="The script is an unchanged one.")] = False,
    module: Annotated[bool, typer.Option("--module", "-m", help="SCRIPT is a module.")] = False,
    ranks: Annotated[int, typer.Option(min=1, max=256, metavar="N", help="Processes of each learner.")] = 1,
    gpus: Annotated[int | None, typer.Option(min=0, max=256, metavar="N", help="GPUs of each learner.")] = None,
    accelerate_config: Annotated[
        str | None, typer.Option(metavar="FILE", help="With --trainer: accelerate's configuration.")
    ] = None,
    max_tokens: Annotated[str | None, typer.Option(metavar="N", help="The token budget, such as 1e9.")] = None,
    steps: Annotated[
        int, typer.Option(min=0, max=10**12, metavar="N", help="The steps of one learner alone, if no script tells.")
    ] = 0,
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
        int,
        typer.Option(
            min=0,
            max=65536,
            metavar="N",
            help="With a script, those of each site: by default 1, or under --trainer what suits the GPUs. "
            "Otherwise those of the run, each at its own site, and this machine is checked as their syncer.",
        ),
    ] = 0,
    setting: Annotated[
        list[str] | None, typer.Option(metavar="NAME=VALUE", help="A setting of the syncer; may be repeated.")
    ] = None,
    config: Annotated[
        Path | None, typer.Option(metavar="FILE.toml", help="A file with settings of the syncer.")
    ] = None,
    preset: Annotated[str | None, typer.Option(metavar="NAME", help="The syncer's preset.")] = None,
    merge_threads: Annotated[
        int | None, typer.Option(min=1, max=256, metavar="N", help="Threads of each shard.")
    ] = None,
    merge_device: Annotated[
        str | None, typer.Option(metavar="DEVICE", help="A GPU for the merge, such as cuda.")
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
    """Forecast what several sites would gain with your script, or check this machine as a learner or a syncer.

    Example: diloco doctor --trainer --link 200Mbit train.py --epochs 3
    """
    from diloco._launcher.sites.proxy import given_proxy

    way_out = given_proxy(proxy)  # It hides a password before torch is imported, which takes seconds.
    from diloco._launcher.clusters import layout
    from diloco._launcher.options import LaunchOptions, checked_device, checked_settings
    from diloco._launcher.planning import description, forecasts
    from diloco._launcher.sites.addresses import invitation_at
    from diloco._launcher.sites.checkup import check_invitation
    from diloco._tools.doctor import LearnerSide, SyncerSide, check_learner, check_syncer
    from diloco._tools.doctor.report import SCHEMA

    check_outputs(json_file)
    _check_combination(context)
    if not math.isfinite(step_s):
        raise CommandError(f"--step-s: expected the seconds of one step, got {step_s}")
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
        options = LaunchOptions(
            program=[*["-m"] * module, *filter(None, [script]), *(arguments or [])],
            out="",
            learners=(learners or 1) if script else 1,
            ranks=ranks,
            shards=shards,
            gpus=gpus,
            max_restarts=0,
            stop_s=60.0,
            settings=checked_settings(setting or [], preset, max_tokens),
            config=str(config) if config else None,
            merge_device=checked_device(merge_device, on_cluster=False),
            merge_threads=merge_threads or 0,
            trainer=trainer,
        )
        count = sites if script or site else sites or min(learners, description.MOST_SITES)
        layouts = description.layouts(count, link, first_site, site or [])
        if script:
            check_script(script, module=module)
        if trainer:
            named = [name for name in context.params if is_given(context, name)]
            options = layout.laid_out(options, accelerate_config, named)[0]
        question = forecasts.Question(options, layouts, hosted, steps)
        is_the_syncer = any(is_given(context, name) for name in ("learners", "key_file", *_OF_A_SYNCER))
        if script or (model and step_s and not is_the_syncer):
            answer = forecasts.for_script(question) if script else forecasts.for_model(question, model, step_s)
            publish("\n".join(answer.lines()), {"forecast": answer.values()}, json_file, SCHEMA)
            return 0
        side = SyncerSide(settings=options.settings, config_file=options.config or "", model=model, learners=learners)
        side.bind, side.insecure = bind or side.bind, insecure
        side.key_file, side.allow_list = key_file or "", allow_list or ""
        side.merge_threads, side.merge_device = options.merge_threads, options.merge_device
        report = check_syncer(side)
        if report.specs and step_s:
            forecasts.add_to(report, question, step_s)
    publish("\n".join(report.lines()), report.values(), json_file, SCHEMA)
    return 0 if report.ready else 1


def _check_combination(context: typer.Context) -> None:
    given = context.params
    if not given["join"]:
        refuse(context, ("proxy",), "without --join; add that, or leave it out")
    if given["join"] or given["syncer"] is None:
        why = "with --join, since the invitation has that key" if given["join"] else "without --syncer; add that"
        refuse(context, ("syncer_key_file",), why)
    if given["script"]:
        of_machines = ("model", "step_s", "join", "syncer", "key_file", *_OF_A_SYNCER)
        refuse(context, of_machines, "with a script, which is timed for a forecast; leave one of them out")
    else:
        refuse(context, _OF_A_SCRIPT, "without a script; name it after the options")
    if not given["trainer"]:
        refuse(context, ("accelerate_config",), "without --trainer; add that, or leave it out")
    if given["join"] or given["syncer"] is not None:
        why = f"with {'--join' if given['join'] else '--syncer'}, which asks a running syncer and measures the link"
        refuse(context, (*_OF_SITES, *_OF_A_RUN, *_OF_A_SYNCER, "steps"), f"{why}; leave it out")
    elif not (given["script"] or (given["model"] and given["step_s"])):
        refuse(context, (*_OF_SITES, "steps"), "without a forecast; name a script, or give --model and --step-s")
