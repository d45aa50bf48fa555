"""The launch of a site that joins a run, from its first contact to the fetched model."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

from diloco._errors import counted
from diloco._launcher.clusters.placement import Placement
from diloco._launcher.core.contact import Contact
from diloco._launcher.core.hang import budget_is_spent
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.display import Display
from diloco._launcher.shell.joined import FarLine, JoinedSupervisor
from diloco._launcher.shell.line import Line, connected, is_final
from diloco._launcher.shell.run import alone_in, start_learners, unfinished
from diloco._launcher.shell.signals import counted_signals
from diloco._launcher.shell.strays import no_process_left
from diloco._shards import Status
from diloco._tools import units
from diloco._tools.command import CommandError


def join(options: LaunchOptions, placement: Placement) -> int:
    """The exit status, as run() gives it."""
    options.make_directory()
    assert placement.keys
    began, line = time.monotonic(), FarLine(options, placement.keys)
    with alone_in(Path(options.out)), closing(Display()) as display:
        first = _first_contact(options, placement, line, display)
        Path(options.out, "address").write_text(f"{options.join}\n")
        over = budget_is_spent(first) or is_final(first)
        display.say("The run is over already, so the script is not started." if over else _opening(options, first))
        with counted_signals() as signals, no_process_left():
            learners = [] if over else start_learners(options, placement, options.join)
            supervisor = JoinedSupervisor(options, placement, line, learners, first, display, signals)
            if not over:
                supervisor.run()
            display.close()
            fault = ""
            if supervisor.status["run_tokens"] and (supervisor.merged or not supervisor.failure):
                fault = supervisor.fetch_model()
                display.say(_summary(options, supervisor, time.monotonic() - began, fetched=not fault))
                supervisor.repeat_warnings()
        ended = supervisor.spent or is_final(supervisor.status)
        failure = supervisor.failure or ("" if signals or ended else unfinished(options, supervisor, learners))
        if failure or fault:
            raise CommandError("\n".join(filter(None, [failure, fault])), 1)
        if signals and not supervisor.fetches_final:
            display.say("The same command joins the run again.")
            return 128 + signals[0]
    return 0


def _first_contact(options: LaunchOptions, placement: Placement, line: Line, display: Display) -> Status:
    began, said = time.monotonic(), False
    contact = Contact(began)
    while True:
        try:
            status = line.status()
            contact.answered(time.monotonic())
            obstacle = "" if placement.in_pod else _obstacle(options, status)
            if not obstacle:
                return status
            if time.monotonic() > began + options.stop_s:
                raise CommandError(obstacle, 1)
        except (ConnectionError, ValueError) as error:
            if why := contact.verdict(error, options.stop_s, time.monotonic()):
                raise CommandError(why, 1) from None
        if not said:
            said = True
            display.say(f"Waiting up to {units.duration(options.stop_s)} for the syncer at {options.join}.")
        time.sleep(0.5)


def _obstacle(options: LaunchOptions, status: Status) -> str:
    """It may pass, since the learners of an earlier launch take a moment to leave."""
    present, most = connected(status), int(status["settings"]["max_learners"])
    if twin := next((row for row in present if row["id"] in options.names), None):
        return f"{twin['id']} trains on {twin['host']} already; stop that launch, or ask for another invitation"
    if len(present) + options.learners > most:
        return f"--learners: max_learners = {most} leaves room for {most - len(present)}, got {options.learners}"
    return ""


def _opening(options: LaunchOptions, status: Status) -> str:
    return (
        f"Joining the run at {options.join} after {status['run_tokens']:,} tokens, as the site {options.site} with "
        f"{counted(options.learners, 'learner')}. The logs are in {options.log('').parent}."
    )


def _summary(options: LaunchOptions, supervisor: JoinedSupervisor, seconds: float, fetched: bool) -> str:
    status = supervisor.status
    own = sum(tokens for name, tokens in status["trained"].items() if name.startswith(f"{options.site}."))
    restarts = counted(sum(row.restarts for row in supervisor.rows()), "learner restart")
    lines = [f"The run has trained on {status['run_tokens']:,} tokens, {own:,} of them at this site."]
    lines.append(f"This launch took {units.duration(seconds)}, with {restarts}.")
    if fetched:
        which = "The final model is" if supervisor.fetches_final else "The run is not over. Its present weights are"
        lines.append(f"{which} in {options.model} ({units.size(options.model.stat().st_size)}).")
    return "\n".join(lines)
