"""What happens to the sites of sites_world.py. A scenario has several acts. Each has some BLOWS in quick succession,
one of the TURNS follows before the run has recovered, and then the faults stop until all sites train again.

An event is a function of the world and of its own dice. A new one goes into one of the tables.
"""

from __future__ import annotations

import json
import math
import os
import shutil
import signal
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random

from sites_rules import Evidence, violations
from sites_world import HANG_S, BrokenOff, Site, World

from diloco import audit

Event = Callable[[World, Random], None]
SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def any_learner(world: World, dice: Random) -> tuple[Site, str]:
    return dice.choice([(site, name) for site in world.sites for name in site.learners if name not in world.retired])


def kill(world: World, what: str, find: Callable[[], int | None]) -> None:
    """A process that an earlier blow has ended is killed as soon as it is back."""
    pid = world.until(find, f"{what} to run")
    world.tell(f"{what} is killed")
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
    world.until(lambda: find() != pid, f"{what} to die")


def kill_rank(world: World, dice: Random) -> None:
    site = next(site for site in world.sites if site.ranks > 1)
    name, rank = site.learners[0], dice.randrange(site.ranks)
    kill(world, f"rank {rank} of {name}", lambda: world.rank(name, rank))


def kill_learner(world: World, dice: Random) -> None:
    site, name = any_learner(world, dice)
    kill(world, name, lambda: site.learner(name))


def kill_shard(world: World, dice: Random) -> None:
    """It stores in the background, so a version that no learner has adopted yet may go down with it."""
    shard = dice.randrange(world.shards)
    world.note_outage(of_one_shard=True)
    kill(world, f"shard {shard}", lambda: world.first.shard(shard))
    world.look()
    for fragment in world.published:
        world.published[fragment] -= world.shard_of[fragment] == shard


def fail_script(world: World, dice: Random) -> None:
    site, name = any_learner(world, dice)
    rank = dice.randrange(site.ranks)
    pid, learner = world.until(lambda: world.rank(name, rank), f"{name} to train"), site.learner(name)
    world.tell(f"rank {rank} of {name} raises an error")
    world.order(f"fail-{pid}")
    world.until(lambda: not learner or site.learner(name) != learner, f"{name} to fail")


def fail_all_scripts(world: World, dice: Random) -> None:
    """No learner is left that could give its state to another."""
    names = [name for site in world.sites for name in site.learners if name not in world.retired]
    pids = {world.until(lambda name=name: world.rank(name), f"{name} to train") for name in names}
    for pid in pids:
        world.order(f"fail-{pid}")
    world.until(lambda: pids.isdisjoint(map(world.rank, names)), "all scripts to fail")


def cut_for_long(world: World, dice: Random) -> None:
    """It outlasts max_carry_steps and the site's leases."""
    unplug(world, dice.choice(world.joined), dice.uniform(12, 20))


def cut(world: World, dice: Random) -> None:
    """It lasts less or more than the heartbeat's timeout."""
    unplug(world, dice.choice(world.joined), dice.uniform(1, 8))


def unplug(world: World, site: Site, seconds: float) -> None:
    world.tell(f"{site.name} is cut off for {seconds:.1f} s")
    world.note_outage()
    site.cable.unplug()
    site.cut_until = time.monotonic() + seconds


def send(world: World, site: Site, number: signal.Signals, *also: int) -> None:
    world.tell(f"the launcher of {site.name} gets {number.name}")
    site.expected = {-number if number == signal.SIGKILL else 128 + number, *also}
    if site is world.first:
        world.note_outage()
    site.launcher.send_signal(number)
    world.await_end(site)


def carry_on(world: World, dice: Random) -> None:
    """The launchers deal with the blows alone."""


def kill_launcher(world: World, dice: Random) -> None:
    send(world, dice.choice(world.sites), signal.SIGKILL)


def power_off(world: World, *sites: Site) -> None:
    """Kills all their processes at once. The first site is among them, and may lose the versions that it is storing."""
    world.note_outage()
    pids = [site.launcher.pid for site in sites] + [pid for site in sites for pid in site.processes()]
    while pids:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        pids = [pid for site in sites for pid in site.processes()]
    for site in sites:
        site.expected = {-signal.SIGKILL}
    for site in sites:
        world.await_end(site)
    world.published = {fragment: steps - 1 for fragment, steps in world.published.items()}


def kill_everything(world: World, dice: Random) -> None:
    """A large run continues from its last cut."""
    cut = world.stored()[0]
    power_off(world, *world.sites)
    if world.is_large:
        world.published = cut


def reboot_first_site(world: World, dice: Random) -> None:
    """The learners of the other sites may have newer weights than its disk."""
    world.heal()
    power_off(world, world.first)


def lose_the_state(world: World, dice: Random) -> None:
    """The learners of the other sites bring the weights back."""
    reboot_first_site(world, dice)
    shutil.rmtree(world.first.out / "state")
    world.first.options.pop("from-snapshot", None)
    world.seen.forgotten_before = len(world.seen.batches)


def take_over(world: World, dice: Random) -> None:
    """The first site is lost, and the others give up on it. It later joins its successor."""
    world.heal()
    power_off(world, world.first)
    for site in world.joined:
        site.expected = {1}
        site.launcher.terminate()
    world.await_end(*world.joined)
    continue_at(world, dice.choice(world.joined))


def move_the_syncer(world: World, dice: Random) -> None:
    stop_run(world, dice)
    continue_at(world, dice.choice(world.joined))


def continue_at(world: World, heir: Site) -> None:
    world.until(lambda: all(site.cut_until is None for site in world.sites), "the cuts to end")
    earlier = len(world.seen.beginnings)
    world.hand_over(heir)
    world.heal()
    world.seen.inherited_steps = sum(steps for _, steps, _ in world.seen.beginnings[earlier:])


def signal_launcher(world: World, dice: Random) -> None:
    send(world, dice.choice(world.sites), dice.choice(SIGNALS))


def preempt(world: World, dice: Random) -> None:
    """Every process of a site gets SIGTERM at once. That excuses no lost version."""
    site = dice.choice(world.sites)
    world.tell(f"{site.name} is preempted")
    site.expected = {128 + signal.SIGTERM}
    if site is world.first:
        world.note_outage()
    for pid in [site.launcher.pid, *site.processes()]:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
    world.await_end(site)


def interrupt_a_start(world: World, dice: Random) -> None:
    """The signal may come before the launcher has a handler for it."""
    site, number = dice.choice(world.sites), dice.choice([signal.SIGTERM, signal.SIGKILL])
    send(world, site, dice.choice([signal.SIGTERM, signal.SIGKILL]))
    world.launch(site)
    world.pass_time(dice.uniform(0, 3))
    send(world, site, number, -number)


def stop_site(world: World, dice: Random) -> None:
    site = dice.choice(world.joined)
    site.expected = {0}
    stop(world, site)


def stop(world: World, site: Site) -> None:
    world.command(site, "stop")
    assert site.has_written("result.json"), f"`diloco stop` has returned before the launch of {site.name} ended"
    world.await_end(site)


def stop_run(world: World, dice: Random) -> None:
    for site in world.sites:
        site.expected = {0}
    stop(world, world.first)
    world.await_end(*world.sites)


def stop_run_without_a_site(world: World, dice: Random) -> None:
    """That site is cut off until the end, and its own user gives up on it."""
    lost = dice.choice(world.joined)
    unplug(world, lost, math.inf)
    for site in world.sites:
        site.expected = {1 if site is lost else 0}
    lost.launcher.terminate()
    stop(world, world.first)
    world.await_end(*world.sites)
    lost.cut_until = 0.0


def signal_while_storage_fails(world: World, dice: Random) -> None:
    """As in `diloco chaos` without a mount, a directory is in the way of each shard's next manifest.

    That stands for a full disk only while a shard runs. So it spares the shards that may return from a host.
    """
    world.heal()
    obstacles = [shard / "manifest.next.json" for shard in world.state_folders()[: 1 if world.has_host else None]]
    for obstacle in obstacles:
        while not obstacle.is_dir():
            with suppress(FileExistsError):
                obstacle.mkdir()
    world.heal()
    assert world.stored()[0] != world.published, "the syncer still stores its versions"
    send(world, world.first, dice.choice(SIGNALS), 1)
    for obstacle in obstacles:
        obstacle.rmdir()


def go_back(world: World, dice: Random) -> None:
    """It takes a snapshot, trains on, and returns to it. The other sites are left running."""
    world.heal()
    snapshot = world.folder / f"snapshot-{len(world.seen.endings)}"
    world.command(world.first, "snapshot", snapshot)
    world.heal()
    send(world, world.first, signal.SIGTERM)
    world.first.options["from-snapshot"] = snapshot
    world.published = dict(enumerate(n for _, n in json.loads((snapshot / "snapshot.json").read_text())["versions"]))
    world.seen.went_back = True
    world.seen.notes.append({"event": "renewed"})


def finish_learner(world: World, dice: Random) -> None:
    """Its loop ends before the budget. Then it is idle for longer than --hang-s, or fails."""
    site = next(site for site in world.sites if len(site.learners) > 1)
    if (name := site.learners[-1]) in world.retired:
        return
    world.heal()
    pid, learner = world.rank(name), site.learner(name)
    world.order("afterwork", 2 * HANG_S)
    world.order(f"finish-{pid}")
    world.retired.add(name)
    finished = {"event": "finished", "learner": name, "rank": 0, "pid": pid}
    world.until(lambda: finished in world.seen.notes, f"{name} to finish")
    if dice.random() < 0.5:
        world.tell(f"{name} raises an error after its training")
        world.order(f"fail-{pid}")
        site.script_failed_late = True
    world.until(lambda: site.learner(name) != learner, f"{name} to end")


def spend_budget(world: World, dice: Random) -> None:
    """Steps count for more tokens from now on, so a scenario does not depend on the machine's speed."""
    for site in world.sites:
        site.expected = {0}
    world.order("afterwork", dice.choice([0, 1, 3]))
    world.order("tokens", world.first.options["max-tokens"] // 100)
    world.await_end(*world.sites)
    world.order("tokens", 0)
    world.seen.spent.append((world.first.options["max-tokens"], world.counted, world.batches_in_model()))


def spend_and_raise_budget(world: World, dice: Random) -> None:
    spend_budget(world, dice)
    world.first.options["max-tokens"] *= 10
    world.seen.notes.append({"event": "renewed"})


def false_start(world: World) -> None:
    """The script has another model, and fails before its first step."""
    world.order("mistake")
    world.launch(world.first)
    world.first.expected = {1}
    world.await_end(world.first)
    left = (file for pattern in ("*.safetensors", "manifest.json") for file in world.first.out.rglob(pattern))
    world.seen.after_false_start = [file.name for file in left]
    world.order("mistake", 0)
    world.follow_new_logs()


# The numbers are the relative frequencies.
BLOWS: dict[Event, int] = {
    kill_rank: 2,
    kill_learner: 2,
    kill_shard: 3,
    fail_script: 1,
    fail_all_scripts: 1,
    cut: 2,
    cut_for_long: 2,
}
TURNS: dict[Event, int] = {
    carry_on: 3,
    kill_launcher: 4,
    kill_everything: 3,
    lose_the_state: 2,
    take_over: 2,
    move_the_syncer: 1,
    signal_launcher: 3,
    interrupt_a_start: 2,
    stop_site: 2,
    stop_run: 2,
    stop_run_without_a_site: 1,
    signal_while_storage_fails: 2,
    go_back: 2,
    finish_learner: 2,
    spend_and_raise_budget: 1,
    reboot_first_site: 2,
    preempt: 3,
}
LAST_TURNS: dict[Event, int] = {spend_budget: 2, stop_run: 1}


# Scenarios that have shown a fault keep their acts when the tables change.
KEPT: dict[int, list[list[Event]]] = {
    11: [
        [kill_rank, cut, kill_launcher],
        [signal_while_storage_fails],
        [kill_shard, cut, finish_learner],
        [kill_rank, stop_run],
    ],
}


def has_trainer(seed: int) -> bool:
    return seed % 4 == 2


def is_large(seed: int) -> bool:
    return seed % 5 in (0, 2)


def has_host(seed: int) -> bool:
    return seed % 5 == 3 or seed % 10 == 4


def draw(seed: int, acts: int = 4) -> list[list[Event]]:
    if seed in KEPT:
        return KEPT[seed]
    dice = Random(f"acts {seed}")

    def some(table: dict[Event, int], count: int) -> list[Event]:
        return dice.choices(list(table), list(table.values()), k=count)

    due = list(TURNS)[seed % len(TURNS)]  # so that a row of seeds has the rare ones too
    tables = [TURNS] * (acts - 2) + [{due: 1}, LAST_TURNS]
    return [some(BLOWS, dice.randint(0, 2)) + some(turns, 1) for turns in tables]


def run_scenario(seed: int, folder: Path) -> Evidence:
    """The seed decides the sites, the events and their victims, but not how the processes interleave. The scenario ends
    with the first act that breaks a rule. What the launchers said is kept in SITE.txt."""
    dice, acts = Random(seed), draw(seed)
    shapes = [(1, 2), (2, 1), (1, 1)][: dice.choice([2, 3])]
    with ExitStack() as stack, suppress(BrokenOff):
        shapes = shapes[:2] if has_host(seed) else dice.sample(shapes, len(shapes))  # A host has the most learners.
        world = World(folder, shapes, stack, has_trainer(seed), is_large(seed), has_host(seed))
        stack.callback(world.close)
        if any(stop_run_without_a_site in act for act in acts):
            world.first.options["stop-s"] = 8  # It waits five times as long for that site.
        if dice.random() < 0.3:
            false_start(world)
        for act in acts:
            world.heal()
            if violations(world.seen):
                raise BrokenOff
            if world.is_large:
                world.await_pacing()
            if world.has_host:
                world.await_host()
            if act is acts[-1]:
                world.read_lost_samples()
            world.command(dice.choice(world.sites), "status")
            for event in act:
                world.pass_time(dice.choice([0, dice.random()]))
                world.tell(f"-- {event.__name__}")
                event(world, Random(dice.random()))
        world.end_outages()
        world.seen.parts = world.batches_in_model()
        world.seen.audit = audit.audit_files([site.out for site in world.sites])
    return world.seen
