"""A launched run from its start to the saved model and the summary."""

from __future__ import annotations

import errno
import fcntl
import os
import shlex
import shutil
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from diloco._errors import counted
from diloco._launcher.clusters.cores import Cores
from diloco._launcher.clusters.placement import Placement, variables_of_learner
from diloco._launcher.core.hang import budget_is_spent
from diloco._launcher.node import island
from diloco._launcher.options import LaunchOptions
from diloco._launcher.shell.child import Child, State, is_in_use
from diloco._launcher.shell.display import Display, Row
from diloco._launcher.shell.hosting import HostSupervisor
from diloco._launcher.shell.line import timeline_of
from diloco._launcher.shell.shards import Shards, event_log
from diloco._launcher.shell.signals import counted_signals
from diloco._launcher.shell.strays import no_process_left
from diloco._launcher.shell.supervisor import Supervisor
from diloco._launcher.shell.with_syncer import SyncerSupervisor
from diloco._launcher.sites.admission import record_address
from diloco._launcher.sites.keys import make_keys
from diloco._launcher.state.changes import changes, settings_at_last
from diloco._launcher.state.event_logs import EventLog, tended
from diloco._launcher.state.going_back import starting_state
from diloco._launcher.state.rescue import secure_weights, spare_places
from diloco._launcher.state.result import save_model
from diloco._shards import Status
from diloco._tools import units
from diloco._tools.command import CommandError

_EARLIER_S = 45.0  # torchrun gives its ranks 30 s
_FIRST_ANSWER_S, _SHARD_PODS_S = 60.0, 3600.0
_NO_PRESET = (
    "This run has no preset. With the default settings, four to eight learners ended with a loss 8 to 11 % above that "
    "of data-parallel training (docs/results/quality.md). Begin a run with --preset pretrain, or with --preset "
    "finetune for trained weights."
)


def run(options: LaunchOptions, placement: Placement) -> int:
    """The exit status: 0, 1 for a failure, or 128 plus the signal that stopped the run. CommandError before a start."""
    options.make_directory()
    began = time.monotonic()
    with alone_in(Path(options.out)), counted_signals() as signals, closing(Display()) as display:
        fresh = not options.state.exists() and options.from_snapshot is None
        before = {} if fresh else settings_at_last("merge", options)
        if placement.keys:
            make_keys(placement.keys)
        logs = [EventLog(event_log(options, index)) for index in range(options.shards)]
        with no_process_left():
            with starting_state(options) as texts, no_process_left(only_after_error=True):
                shards = Shards(options, placement, lambda: bool(signals))
                first = _first_status(options, shards, signals)
            for text in texts:
                display.say(text)
            if options.listen and not placement.in_pod:
                record_address(options.keys, shards.public_address)
            Path(options.out, "address").write_text(f"{shards.public_address}\n")
            finished = budget_is_spent(first)
            display.say(_opening(options, shards.public_address, first["run_tokens"], finished))
            if not finished:
                if first["settings"]["preset"] == "none":
                    display.say(_NO_PRESET)
                for change in changes(options, before, first["trained"]):
                    display.say(change)
                display.say(_where_it_merges(options, placement.cores))
                display.say(_where_to_watch(shards.urls, options.http_public, placement))
                if options.listen and not placement.in_pod:
                    display.say(f"`diloco invite {shlex.quote(options.out)} SITE` lets another site join.")
            learners = [] if finished else start_learners(options, placement, shards.address)
            places = spare_places(options, lasting_host=not placement.in_pod)
            kind = HostSupervisor if options.listen else SyncerSupervisor
            supervisor = kind(options, placement, shards, learners, first, display, signals, places)
            if not finished or options.listen:
                with tended(logs):
                    supervisor.run()
            display.close()
            insisted = max(1, len(signals))
            last = supervisor.last_status
            rescued = secure_weights(options, shards, last, places, display.say, lambda: len(signals) > insisted)
            host = (
                supervisor
                if isinstance(supervisor, HostSupervisor) and supervisor.is_final and (supervisor.merged or not fresh)
                else None
            )
            if not host:
                shards.stop(lambda: len(signals) > insisted)
            failure = supervisor.failure or ("" if signals or finished else unfinished(options, supervisor, learners))
            if fresh and not supervisor.merged:
                _forget_first_weights(options)
            else:
                # Pods and the learners of other sites outlive the syncer of an earlier launch.
                outlived = bool(placement.in_pod or options.listen) and not fresh
                restarted = any(child.restarts for child in shards.children) or outlived
                display.say(
                    summary(first, last, supervisor.rows(), time.monotonic() - began, logs if restarted else None)
                )
                supervisor.repeat_warnings()
                if (report := Path(options.out, "report.html")).exists():
                    display.say(f"{report} shows how the run went.")
                failure = "\n".join(filter(None, [failure, save_model(options, last, rescued, places, display.say)]))
            if host:
                host.serve_model()
                shards.stop(lambda: len(signals) > insisted)
        for place in shards.moved_to.values() if rescued else ():
            shutil.rmtree(place / "state", ignore_errors=True)
        if failure:
            raise CommandError(failure, 1)
        if signals and not supervisor.spent:
            display.say("The same command continues the run.")
            return 128 + signals[0]
    return 0


@contextmanager
def alone_in(directory: Path) -> Iterator[None]:
    with (directory / ".lock").open("a") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:  # some cluster file systems have no locks
            if error.errno == errno.EWOULDBLOCK:
                raise CommandError(
                    f"another launch is running in {directory}; stop it, or choose another --out", 1
                ) from None
        _outwait_earlier_launch(list(directory.glob("logs/*.log")))
        yield


def _outwait_earlier_launch(logs: list[Path]) -> None:
    """After a launcher is killed, its processes hold the port, the state and the ids while they deliver their work."""
    deadline = time.monotonic() + _EARLIER_S
    if any(map(is_in_use, logs)):
        print("Waiting for the processes of an earlier launch to end.", flush=True)
    while any(map(is_in_use, logs)) and time.monotonic() < deadline:
        time.sleep(0.1)


def _first_status(options: LaunchOptions, shards: Shards, signals: list[int]) -> Status:
    try:
        status = shards.status(_FIRST_ANSWER_S)
        deadline = time.monotonic() + _SHARD_PODS_S
        while errors := [one["error"] for one in status.get("shards", [])[len(shards.children) :] if one["error"]]:
            if signals or time.monotonic() > deadline:
                raise ConnectionError(errors[0])
            time.sleep(0.5)
            status = shards.status()
    except (ConnectionError, ValueError) as error:
        raise CommandError(f"the syncer does not answer: {error}", 1) from None
    least, most = status["quorum"], int(status["settings"]["max_learners"])
    if not (0 if options.listen else least) <= options.learners <= most:
        raise CommandError(
            f"--learners: expected from min_quorum = {least} to max_learners = {most}, got {options.learners}; change "
            "it, or that setting"
        )
    return status


def _opening(options: LaunchOptions, address: str, tokens: int, finished: bool) -> str:
    if finished:
        return (
            f"The run in {options.out} has spent its budget already, so the script is not started. A larger "
            "--max-tokens trains it further, and another --out begins a new run."
        )
    verb = f"Continuing the run after {tokens:,} tokens" if tokens else "Starting a run"
    ranks = f" of {options.ranks * options.nodes} ranks" if options.ranks * options.nodes > 1 else ""
    return (
        f"{verb} with {counted(options.learners, 'learner')}{ranks}. The syncer is at {address}, and the logs are in "
        f"{options.log('').parent}."
    )


def _where_it_merges(options: LaunchOptions, cores: Cores) -> str:
    who = "The syncer" if options.shards == 1 else f"Each of the {options.shards} shards"
    device = f"torch's device {options.merge_device}" if options.merge_device else "the CPU"
    where = f"on {device} with {counted(cores.of_shard, 'thread')}"
    return f"{who} merges {where}. The sync interval to expect follows in the first sync. {cores.warning}".strip()


def _where_to_watch(urls: list[str], public: bool, placement: Placement) -> str:
    metrics = ", ".join(f"{url}metrics" for url in urls)
    if public:
        return f"Watch it at {urls[0]} in a browser. Prometheus can scrape {metrics}"
    host = f"the launcher's machine (host name '{socket.gethostname()}')"
    if placement.shard_hosts:
        host = placement.shard_hosts[0].host if 0 in placement.shard_hosts else host
        return f"Watch shard 0 at {urls[0]} in a browser on {host}. Other hosts need --http and --http-public."
    return f"Watch it at {urls[0]} in a browser on {host}. Only there can Prometheus scrape {metrics} (see --http)."


def start_learners(options: LaunchOptions, placement: Placement, address: str) -> list[Child]:
    # A learner whose variables disagree with the syncer's settings or keys would be refused.
    replaced = {f"DILOCO_{name.upper()}" for name in [*options.settings, "key_file", "syncer_key_file", "site"]}
    inherited = {name: value for name, value in os.environ.items() if name not in replaced}
    command = island.command(sys.executable, options)
    learners = []
    for index, (name, seat) in enumerate(zip(options.names, placement.seats, strict=False)):
        own = variables_of_learner(options, index, address, placement.keys, Path(options.out).absolute())
        variables = inherited | seat.variables | own
        learners.append(Child(name, [*seat.prefix, *command], variables, options.log(name)))
    return learners


def unfinished(options: LaunchOptions, supervisor: Supervisor, learners: list[Child]) -> str:
    """Why a run whose learners have all ended is no success, or ""."""
    failed = [child for child in learners if child.state is State.FAILED]
    if failed and not supervisor.spent:
        return failed[0].report(f"{failed[0].name} did not finish")
    joined = [row for row in supervisor.status["learners"] if row["id"] in options.names]
    kept = options.directory.of_timeline(timeline_of(supervisor.status)) if options.join else options.directory
    if joined and not any(row["step"] for row in joined) and kept.parting_states.exists():
        return ""  # recover() has taken the scripts to the end of their loops
    if learners and not supervisor.merged:
        return learners[0].report(
            "the script ended, and none of its updates were merged; expected steps of a diloco.DiLoCoOptimizer, and "
            "close(finish=True) where the script closes it"
        )
    return ""


def summary(first: Status, last: Status, rows: list[Row], seconds: float, logs: list[EventLog] | None) -> str:
    """`logs` are given if the syncer was restarted, since its ledger then lacks the earlier merges."""
    tokens, ledger, budget = last["run_tokens"], last["ledger"], int(last["settings"]["max_tokens"])
    lines = [f"The run has trained on {tokens:,} tokens" + (f" of a budget of {budget:,}." if budget else ".")]
    if ledger["processed"]:
        added = f" added {tokens - first['run_tokens']:,} tokens and" if first["run_tokens"] else ""
        restarts = counted(sum(row.restarts for row in rows), "learner restart")
        lines.append(f"This launch{added} took {units.duration(seconds)}, with {restarts}.")
        rounds, merged, processed = last["rounds_merged"], ledger["merged"], ledger["processed"]
        if logs is not None:
            rounds, merged = sum(log.rounds for log in logs), sum(log.merged_tokens for log in logs)
            processed = max(1, merged, (tokens - first["run_tokens"]) * len(last["fragments"]))
        who, share = "The syncer" if logs is None else "The syncer was restarted, and", 1000 * merged // processed / 10
        if logs is None or all(log.rounds for log in logs):
            lines.append(
                f"{who} merged {share:g}% of the new tokens into the global weights, in {counted(rounds, 'round')}."
            )
        else:  # a shard keeps its log elsewhere
            lines.append(f"{who} has merged {counted(last['rounds_merged'], 'round')} since.")
    elif last.get("learners"):
        lines.append("The script made no step in this launch.")
    if named := [
        f"{row['id']} ({counted(row['outliers'], 'time')})" for row in last.get("learners", ()) if row["outliers"]
    ]:
        lines.append(f"Learners that were named as outliers: {', '.join(named)}. The syncer's log has the details.")
    if device := last.get("merge_device"):
        lines.append(f"Merges: {units.device_merges(device)}.")
    if failed := [row.name for row in rows if row.state == State.FAILED]:
        lines.append(f"Learners that did not finish: {', '.join(failed)}.")
    return "\n".join(lines)


def _forget_first_weights(options: LaunchOptions) -> None:
    """Nothing was trained, and the corrected script may have another model or other weights to start from."""
    from diloco._native import _C

    with suppress(OSError):
        if not any(outer_steps for _, outer_steps in _C.read_stored_weights(str(options.state))[1]):
            shutil.rmtree(options.state)
