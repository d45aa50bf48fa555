"""Brings a site's files in line with its keys, after it has taken a run over or has given up being the first site.

Each change is recorded by its last step, so the same command repeats one that a crash has interrupted.
"""

from __future__ import annotations

import json
import secrets
import shlex
import shutil
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace

from diloco._base import config
from diloco._base.display.command import CommandError
from diloco._base.errors import coded
from diloco._base.light import light
from diloco._checkpoint.atomic import move, replace_text
from diloco._checkpoint.export.extra_files import copy_extra_files
from diloco._checkpoint.manifest import Checkpoint
from diloco._checkpoint.run_directory import RunDirectory
from diloco._checkpoint.sources import copy_missing, weights_in
from diloco._launcher.core.events import FoundOnDisk, Owner
from diloco._launcher.core.timeline import taken_over
from diloco._launcher.options import LaunchOptions, learner_name
from diloco._launcher.sites.admission import has_joined, invited_sites
from diloco._launcher.state.aside import Aside, entries_of
from diloco._launcher.state.default_preset import with_default_preset
from diloco._launcher.state.going_back import rescue_links, wanted_snapshot
from diloco._launcher.state.model_folder import folders_in
from diloco._launcher.state.site_copy import best_copy, described, present_timeline
from diloco._launcher.state.timeline_files import has_state

_OF_A_FIRST_SITE = ("events*", ".page/*", "*.safetensors", "rescued", "moved-*", "inherited.json")


def check_role(options: LaunchOptions) -> None:
    if options.keys.exists() and has_joined(options) != bool(options.join):
        raise CommandError(f"this job is from before a take-over, and no longer fits {options.out}; launch it again")


def survey(options: LaunchOptions) -> FoundOnDisk:
    """Looks at what the site's directory holds, for the machine to decide on."""
    try:
        wants_snapshot = wanted_snapshot(options) is not None
    except CommandError:  # Going back then fails with it, so that the launch leaves its result.
        wants_snapshot = True
    folder = present_timeline(options.directory) or options.directory
    return FoundOnDisk(
        first_state=options.directory.timeline_file.exists(),
        joined_state=bool(options.site and options.directory.timelines()),
        rescued_weights=bool(rescue_links(options)),
        wants_snapshot=wants_snapshot,
        unfinished_script=options.learners > 0 and folder.unfinished_script.exists(),
        owner=_owner(options.directory),
    )


def _owner(site: RunDirectory) -> Owner:
    with suppress(OSError, ValueError, TypeError):
        return Owner(*map(int, site.owner_file.read_text().split()))
    return Owner()


def take_over_state(options: LaunchOptions, say: Callable[[str], None]) -> None:
    """Turns what the site has kept as a joined one into the state of a first site."""
    directory = options.directory
    if joined := present_timeline(directory):
        if not directory.timeline_file.exists():
            say(_make_state(options, copy_to_take_over(options, say)))
        aside = Aside(options, ExitStack())
        aside.move(directory.path, [one.path for one in directory.timelines() if one != joined])
        _move_learners(joined, directory, options.site)
        aside.move(directory.path, [directory.hosted, joined.path])
        say(f"What this site kept as a joined one is now in {aside.folder}, which you can remove.")


def with_run_settings(options: LaunchOptions) -> LaunchOptions:
    """Adds the settings that a first site's stored run implies."""
    if options.take_over and not (options.directory.inherited_file.exists() and _can_go_on(options)):
        raise _no_copy(options)
    return with_default_preset(with_inherited_settings(options))


def _can_go_on(options: LaunchOptions) -> bool:
    """Whether the run has weights, or an invited site may bring them. The keys alone would begin anew."""
    directory = options.directory
    has_weights = directory.timeline_file.exists() or directory.origin_file.exists() or options.from_snapshot
    return bool(has_weights or has_state(options) or invited_sites(options.keys))


def copy_to_take_over(options: LaunchOptions, say: Callable[[str], None]) -> Checkpoint:
    try:
        if copy := best_copy(options.directory, say):
            return copy
    except OSError as error:
        raise CommandError(coded("take-over-refused", f"--take-over: {error}"), 1) from None
    raise _no_copy(options)


def with_inherited_settings(options: LaunchOptions) -> LaunchOptions:
    """Adds the settings of a run that was taken over. What the user gives in any way comes first."""
    if not (file := options.directory.inherited_file).exists():
        return options
    try:
        stored = {name: config.setting_text(one) for name, one in json.loads(config.document(file, "file")).items()}
        inherited = config.setting_texts(light.renamed_settings(stored), str(file), ())
    except (ValueError, TypeError, AttributeError) as error:
        raise CommandError(f"expected the run's settings as JSON in {file}; correct that file ({error})") from None
    given = {*options.given_settings, *config.OWN_SETTINGS}  # The latter suited the machines of the other site.
    return replace(options, settings={name: inherited[name] for name in inherited.keys() - given} | options.settings)


def _no_copy(options: LaunchOptions) -> CommandError:
    text = f"--take-over: expected a copy of the run's weights in {options.out}, and it has none that is intact"
    return CommandError(coded("take-over-refused", f"{text}. Take the run over at a site that has trained in it"), 1)


def _make_state(options: LaunchOptions, copy: Checkpoint) -> str:
    metadata, directory = copy.metadata, options.directory
    settings = light.chosen_settings(metadata["settings"], set(metadata["fitted"]))
    copy_missing(weights_in(copy.path), options.state)
    replace_text(directory.inherited_file, json.dumps(settings, indent=1) + "\n")
    replace_text(directory.timeline_file, taken_over(secrets.token_hex(4), metadata["timeline"]) + "\n")
    return (
        f"This site takes the run over with {described(copy)}. The outer momentum, all work that those weights lack, "
        "and the old first site's snapshots and logs are not carried over. The keys are new, so every other site needs "
        f"`diloco invite {shlex.quote(options.out)} SITE`, and then joins with its old --out."
    )


def step_down(options: LaunchOptions) -> str:
    """Sets the files of a former first site aside, and returns a sentence about that."""
    directory, aside = options.directory, Aside(options, ExitStack())
    _move_learners(directory, directory.of_timeline(directory.timeline_file.read_text().strip()), options.site)
    aside.move(directory.path, [one for pattern in _OF_A_FIRST_SITE for one in directory.path.glob(pattern)])
    aside.move(directory.path, folders_in(directory.path))
    aside.move(directory.snapshots, entries_of(directory.snapshots, []) if directory.snapshots.exists() else [])
    aside.move(options.state, [*entries_of(options.state, [directory.timeline_file]), directory.timeline_file])
    return f"Another site has taken this run over. The weights and snapshots of this one are now in {aside.folder}."


def _move_learners(source: RunDirectory, target: RunDirectory, site: str) -> None:
    """Moves the learners' state and files. Those of a run's original first site get the site's name."""
    copy_extra_files(source.path, target.learner_states)
    for old, new in ((source.learner_states, target.learner_states), (source.learners, target.learners)):
        for entry in list(old.glob("*learner-*")):
            new.mkdir(parents=True, exist_ok=True)
            renamed = new / learner_name(entry.name.rpartition("learner-")[2], site)
            try:
                move(entry, renamed)
            except OSError:  # The state may be on another disk.
                shutil.move(entry, renamed)
